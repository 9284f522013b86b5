//! Carries out the driver's actions on other nodes, and fetches copies of damaged bodies.
//!
//! The driver uses [`PeerTransport`], the scrubber [`ClusterBodies`].

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use tidepool_proto::wire::MAX_NAMES;
use tidepool_proto::{ChunkName, GroupId, NodeId};
use tidepool_store_raft::{
    BodyFetch, Envelope, FetchId, GroupStatus, LogIndex, Members as _, Page, PageRequest,
};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::hand_over::HandOver;
use super::messages::{PeerQuery, PeerRequest};
use super::requests::request_bodies;
use super::{IncomingPushes, Peers};
use crate::replication::driver::{DriverHandle, Transport};
use crate::stats::Counters;
use crate::storage::bodies::{LocalBodies, PeerBodies};
use crate::storage::db::Db;
use crate::storage::shard_map::SharedShardMap;

/// Limit of concurrent fetches. Each one holds a little more than
/// [`tidepool_proto::wire::ANSWER_BYTES`].
const MAX_FETCHES: usize = 16;
/// Time that a fetch waits for a push of the same bodies.
const PUSH_WAIT: Duration = Duration::from_secs(2);

/// The driver's [`Transport`]. Clones share it.
#[derive(Clone)]
pub(crate) struct PeerTransport {
    db: Db,
    peers: Peers,
    bodies: LocalBodies,
    driver: DriverHandle,
    pushes: Arc<IncomingPushes>,
    counters: Arc<Counters>,
    fetch_permits: Arc<Semaphore>,
    runtime: tokio::runtime::Handle,
}

impl PeerTransport {
    /// Spawns its tasks on the current runtime, which must outlive it.
    pub(crate) fn new(
        db: Db,
        peers: Peers,
        bodies: LocalBodies,
        driver: DriverHandle,
        pushes: Arc<IncomingPushes>,
        counters: Arc<Counters>,
    ) -> Self {
        Self {
            db,
            peers,
            bodies,
            driver,
            pushes,
            counters,
            fetch_permits: Arc::new(Semaphore::new(MAX_FETCHES)),
            runtime: tokio::runtime::Handle::current(),
        }
    }

    fn find_missing(&self, names: &[ChunkName]) -> Result<Vec<ChunkName>, String> {
        let intact = self.bodies.are_intact(names).map_err(|e| e.to_string())?;
        let missing = names.iter().zip(intact).filter(|(_, intact)| !intact);
        Ok(missing.map(|(name, _)| *name).collect())
    }

    /// Fetches and stores bodies. Returns the names that the source has garbage-collected.
    async fn fetch_and_store(&self, fetch: &BodyFetch) -> Result<Vec<ChunkName>, String> {
        // The leader may be pushing these bodies, or may have done so since the driver looked.
        let _ = timeout(PUSH_WAIT, self.pushes.wait_for(&fetch.names)).await;
        let names = self.find_missing(&fetch.names)?;
        if names.is_empty() {
            return Ok(Vec::new());
        }
        let _permit = self
            .fetch_permits
            .acquire()
            .await
            .map_err(|e| e.to_string())?;
        let mut gone = Vec::new();
        let mut at = 0;
        while at < names.len() {
            let part = &names[at..names.len().min(at + MAX_NAMES)];
            let (source, group, up_to) = (fetch.source.0, fetch.group.0, fetch.up_to.0);
            let answer = request_bodies(&self.peers, source, group, up_to, part).await?;
            gone.extend(answer.gone);
            if !answer.found.is_empty() {
                let count = answer.found.len();
                let stored = self.bodies.writer.put(answer.found).await;
                stored.map_err(|e| e.to_string())?;
                self.counters.add_fetched_bodies(count);
            }
            at += answer.covered;
        }
        Ok(gone)
    }
}

impl Transport for PeerTransport {
    fn send(&self, to: NodeId, envelopes: Vec<Envelope>) {
        for envelope in envelopes {
            self.peers.send(to, envelope.encode().into());
        }
    }

    fn fetch_bodies(&self, fetch: BodyFetch) {
        let transport = self.clone();
        self.runtime.spawn(async move {
            match transport.fetch_and_store(&fetch).await {
                Ok(gone) => transport.driver.report_bodies(fetch.fetch, gone),
                Err(why) => {
                    let (source, group) = (fetch.source.0, fetch.group.0);
                    tracing::debug!(source, group, %why, "cannot fetch bodies");
                    transport.driver.report_failed_fetch(fetch.fetch);
                }
            }
        });
    }

    fn fetch_page(&self, fetch: FetchId, source: NodeId, request: PageRequest) {
        let transport = self.clone();
        self.runtime.spawn(async move {
            let group = request.group;
            let request = PeerRequest {
                query: Some(PeerQuery::SnapshotPage(request)),
            };
            let answer = transport
                .peers
                .request(source, request.encode_to_vec().into())
                .await;
            let page = answer
                .map_err(|e| e.to_string())
                .and_then(|bytes| Page::decode(bytes).map_err(|e| e.to_string()));
            match page {
                Ok(page) => transport.driver.report_page(fetch, page),
                Err(why) => {
                    let source = source.0;
                    tracing::debug!(source, group, %why, "cannot fetch a raft snapshot page");
                    transport.driver.report_failed_fetch(fetch);
                }
            }
        });
    }

    fn hand_over(&self, fetch: FetchId, to: NodeId, group: GroupId, up_to: LogIndex) {
        let driver = self.driver.clone();
        let hand_over = HandOver {
            peers: self.peers.clone(),
            db: self.db.clone(),
            bodies: self.bodies.clone(),
            leader: to,
            group,
            up_to,
        };
        self.runtime.spawn(async move {
            match hand_over.run().await {
                Ok(()) => driver.report_hand_over(fetch),
                Err(why) => {
                    tracing::warn!(%to, %group, %why, "cannot hand bodies over, keeping them");
                    driver.report_failed_fetch(fetch);
                }
            }
        });
    }
}

/// The bodies of the other members of each group, for repairs.
pub(crate) struct ClusterBodies {
    pub(crate) peers: Peers,
    pub(crate) shard_map: SharedShardMap,
    pub(crate) driver: DriverHandle,
}

impl PeerBodies for ClusterBodies {
    fn any(&self) -> bool {
        let has_others = |s: &GroupStatus| {
            s.conf.voters.len() + s.conf.learners.len() > 1 || !s.conf.voters_outgoing.is_empty()
        };
        self.driver.statuses().iter().any(has_others) || !self.peers.connected().is_empty()
    }

    fn fetch<'a>(
        &'a self,
        name: &'a ChunkName,
    ) -> Pin<Box<dyn Future<Output = Result<Option<Bytes>, String>> + Send + 'a>> {
        Box::pin(async move {
            let group = self.shard_map.of_chunk(name);
            let statuses = self.driver.statuses();
            let homes = self.shard_map.get().homes_of_chunk(name);
            let mut members = BTreeSet::new();
            for status in statuses.iter().filter(|s| homes.contains(&s.group)) {
                members.extend(status.conf.voters().chain(status.conf.learners()));
            }
            members.remove(&self.peers.node_id());
            let mut failure = None;
            for node in members {
                // No node has applied index `u64::MAX`, so none reports the chunk as gone.
                match request_bodies(&self.peers, node.0, group.0, u64::MAX, &[*name]).await {
                    Ok(answer) => {
                        if let Some((_, body)) = answer.found.into_iter().next() {
                            return Ok(Some(body));
                        }
                    }
                    Err(why) => failure = Some(why),
                }
            }
            failure.map_or(Ok(None), Err)
        })
    }
}
