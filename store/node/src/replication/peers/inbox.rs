//! Handles everything that other nodes send: raft messages, requests and pushed bodies.
//!
//! `stream` reads them from the network and calls the [`Inbox`] methods.

use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use tidepool_basics::tasks;
use tidepool_proto::body::check;
use tidepool_proto::release::VERSION;
use tidepool_proto::wire::split_bodies;
use tidepool_proto::{ChunkName, GroupId, NodeId};
use tidepool_store_raft::Envelope;

use super::messages::{PeerQuery, PeerRequest};
use super::push::{IncomingPush, IncomingPushes};
use super::requests::answer_bodies;
use super::stream::Inbox;
use crate::membership::releases::ReleaseGate;
use crate::replication::driver::DriverHandle;
use crate::stats::Counters;
use crate::storage::bodies::LocalBodies;
use crate::storage::db::Db;
use crate::storage::shard_map::SharedShardMap;

/// Size above which bodies are checked in a blocking section, in bytes.
const MAX_INLINE_CHECK: usize = 256 << 10;

/// The [`Inbox`] of a running node.
pub(crate) struct PeerInbox {
    pub(crate) release_gate: Arc<ReleaseGate>,
    pub(crate) db: Db,
    pub(crate) shard_map: SharedShardMap,
    pub(crate) bodies: LocalBodies,
    pub(crate) driver: DriverHandle,
    pub(crate) pushes: Arc<IncomingPushes>,
    pub(crate) counters: Arc<Counters>,
}

impl PeerInbox {
    /// Selects the pushed bodies that belong to this node's groups and are not stored yet.
    fn select_wanted(
        &self,
        push: &IncomingPush,
        bodies: Bytes,
    ) -> Result<Vec<(ChunkName, Bytes)>, String> {
        let bodies = split_bodies(&push.lens, bodies).map_err(|e| e.to_string())?;
        let intact = self.bodies.are_intact(&push.names);
        let intact = intact.map_err(|e| e.to_string())?;
        let mut wanted = Vec::with_capacity(bodies.len());
        for ((name, body), is_intact) in push.names.iter().zip(bodies).zip(intact) {
            if is_intact || !self.driver.has_replica(self.shard_map.of_chunk(name)) {
                continue;
            }
            check(&body).map_err(|e| format!("chunk {name} arrived damaged: {e}"))?;
            wanted.push((*name, body));
        }
        Ok(wanted)
    }

    async fn store_wanted(&self, push: &IncomingPush, bodies: Bytes) -> Result<(), String> {
        let wanted = if bodies.len() <= MAX_INLINE_CHECK {
            self.select_wanted(push, bodies)?
        } else {
            tokio::task::block_in_place(|| self.select_wanted(push, bodies))?
        };
        if wanted.is_empty() {
            return Ok(());
        }
        let count = wanted.len();
        let stored = self.bodies.writer.put(wanted).await;
        stored.map_err(|e| e.to_string())?;
        self.counters.add_pushed_bodies(count);
        Ok(())
    }

    fn decode_envelope(&self, bytes: &[u8]) -> Result<Envelope, String> {
        let envelope = Envelope::decode(bytes).map_err(|e| e.to_string())?;
        if !self.shard_map.has_group(GroupId(envelope.group)) {
            return Err(format!("group {} does not exist", envelope.group));
        }
        Ok(envelope)
    }

    async fn answer_request(&self, request: Bytes) -> Result<Bytes, String> {
        let request = PeerRequest::decode(request).map_err(|e| {
            self.counters.add_refused();
            format!("invalid request: {e}")
        })?;
        match request.query {
            Some(PeerQuery::Bodies(request)) => {
                let (db, local) = (self.db.clone(), self.bodies.clone());
                let answer = tasks::spawn_blocking(move || answer_bodies(&db, &local, &request))
                    .await
                    .map_err(|e| e.to_string())??;
                Ok(answer.encode_to_vec().into())
            }
            Some(PeerQuery::SnapshotPage(request)) => {
                let page = self.driver.read_snapshot_page(request).await?;
                Ok(page.encode_to_vec().into())
            }
            Some(PeerQuery::Version(_)) => Ok(Bytes::from_static(VERSION.as_bytes())),
            None => {
                self.counters.add_refused();
                Err(format!(
                    "store node {VERSION} does not know this query; upgrade the node"
                ))
            }
        }
    }
}

impl Inbox for PeerInbox {
    fn admit(&self, peer: NodeId, version: &str) -> Result<(), String> {
        self.release_gate.admit(peer, version)
    }

    fn deliver(&self, from: NodeId, messages: Vec<Bytes>) {
        let mut envelopes = Vec::with_capacity(messages.len());
        for message in messages {
            match self.decode_envelope(&message) {
                Ok(envelope) => envelopes.push(envelope),
                Err(why) => {
                    self.counters.add_refused();
                    tracing::warn!(peer = from.0, %why, "refused a raft message");
                }
            }
        }
        self.driver.deliver(from, envelopes);
    }

    fn answer(
        &self,
        _from: NodeId,
        request: Bytes,
    ) -> Pin<Box<dyn Future<Output = Result<Bytes, String>> + Send + '_>> {
        Box::pin(self.answer_request(request))
    }

    fn accept_push(&self, from: NodeId, head: Bytes) -> Result<Option<IncomingPush>, String> {
        let push = self.pushes.accept(head)?;
        if push.is_none() {
            tracing::debug!(peer = from.0, "refused a push, too many are arriving");
        }
        Ok(push)
    }

    fn store_push(
        &self,
        from: NodeId,
        push: IncomingPush,
        bodies: Bytes,
    ) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(async move {
            if let Err(why) = self.store_wanted(&push, bodies).await {
                tracing::debug!(peer = from.0, %why, "cannot store pushed bodies");
            }
        })
    }

    fn count_refused(&self) {
        self.counters.add_refused();
    }
}
