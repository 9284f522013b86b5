//! The parts of a running node that requests and background tasks work with.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use parking_lot::Mutex;
use prost::Message as _;
use tidepool_basics::tasks;
use tidepool_proto::cluster::NodeInfo;
use tidepool_proto::wire::{request, response};
use tidepool_proto::{DomainId, ErrorKind, GcRound, GroupId, NodeId};
use tidepool_store_client::Client;
use tidepool_store_client::event_queue::{EventQueue, NewEvent};
use tidepool_store_raft::Members as _;
use tidepool_store_state_machine::leases::Leases;
use tidepool_store_state_machine::{Command, GcState, KvRead, ReadError, Reply, ShardStats, keys};
use tidepool_thread_safe::ThreadSafe;

use crate::clock::Clock;
use crate::cluster_time::ClusterTime;
use crate::maintenance::free_space::FreeSpace;
use crate::membership::host_news::HostNews;
use crate::membership::moved_nodes::MovedNodes;
use crate::membership::pki::Pki;
use crate::membership::releases::ReleaseGate;
use crate::named_images::NamedImages;
use crate::replication::driver::{DriverError, DriverHandle, await_reply};
use crate::replication::peers::Peers;
use crate::request_error::RequestError;
use crate::stats::{Counters, NodeStats};
use crate::storage::agreed_features::AgreedFeatures;
use crate::storage::bodies::LocalBodies;
use crate::storage::body_guard::Holds;
use crate::storage::db::Db;
use crate::storage::revocations::Revocations;
use crate::storage::sandbox_changes::SandboxChanges;
use crate::storage::sandbox_counts::SandboxCounts;
use crate::storage::shard_map::SharedShardMap;

#[derive(ThreadSafe)]
pub(crate) struct NodeContext {
    pub(crate) cluster_id: String,
    pub(crate) node_id: NodeId,
    pub(crate) shard_map: SharedShardMap,
    /// The members at the time when this node joined.
    pub(crate) seeds: Vec<NodeInfo>,
    pub(crate) pki: Pki,
    pub(crate) features: Arc<AgreedFeatures>,
    pub(crate) release_gate: Arc<ReleaseGate>,
    pub(crate) revocations: Revocations,
    pub(crate) db: Db,
    pub(crate) bodies: LocalBodies,
    /// Chunk names whose bodies must not be deleted now.
    pub(crate) holds: Holds,
    pub(crate) space: Arc<FreeSpace>,
    pub(crate) driver: DriverHandle,
    pub(crate) peers: Peers,
    pub(crate) moved_nodes: MovedNodes,
    /// This node knows that it was removed from its cluster.
    pub(crate) is_removed: AtomicBool,
    /// Reaches groups that other nodes lead.
    pub(crate) client: Client,
    pub(crate) counters: Arc<Counters>,
    /// The leases of hosts, while this node leads the meta group.
    pub(crate) leases: Mutex<Leases>,
    /// Held from the check of a host's registration until its commit.
    pub(crate) registering: tokio::sync::Mutex<()>,
    pub(crate) host_news: HostNews,
    pub(crate) named_images: NamedImages,
    pub(crate) sandbox_changes: SandboxChanges,
    pub(crate) sandbox_counts: SandboxCounts,
    /// The events of this node, until they are in the log.
    pub(crate) events: EventQueue,
    pub(crate) clock: Clock,
    pub(crate) time: ClusterTime,
}

/// The state of a group on this node.
pub(crate) struct GroupState<'a>(&'a Db, GroupId);

impl KvRead for GroupState<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ReadError> {
        let row = self.0.get_state(self.1, key);
        row.map_err(|e| ReadError(e.to_string()))
    }
}

impl NodeContext {
    pub(crate) fn meta(&self) -> GroupState<'_> {
        self.state_of(GroupId::META)
    }

    pub(crate) fn state_of(&self, group: GroupId) -> GroupState<'_> {
        GroupState(&self.db, group)
    }

    /// Adds an event to the log of a domain, without waiting for that.
    pub(crate) fn log_event(&self, domain: &DomainId, event: NewEvent) {
        self.events.push(domain, event.into_plain());
    }

    pub(crate) fn stats(&self) -> NodeStats {
        let mut stats = NodeStats {
            ready: self.counters.is_ready(),
            full: self.counters.is_stalled() || self.space.is_full(),
            free_bytes: self.space.free_bytes(),
            corruptions: self.counters.corruptions(),
            refused: self.counters.refused(),
            requests: self.counters.requests(),
            messages_dropped: self.peers.dropped_messages(),
            bodies_pushed: self.counters.pushed_bodies(),
            bodies_fetched: self.counters.fetched_bodies(),
            ..NodeStats::default()
        };
        for shard in self.read_local_shards() {
            stats.chunks = stats.chunks.saturating_add(shard.chunks);
            stats.chunk_bytes = stats.chunk_bytes.saturating_add(shard.chunk_bytes);
        }
        stats
    }

    /// Estimates the chunks of the whole cluster. Their names spread evenly over the shards.
    /// Returns `None` if this node holds no shard.
    pub(crate) fn estimate_all_chunks(&self) -> Option<u64> {
        let largest = self.read_local_shards().map(|shard| shard.chunks).max();
        let shards = self.shard_map.shard_groups().count() as u64;
        Some(largest?.saturating_mul(shards))
    }

    /// Reads the statistics of this node's shards. Skips damaged ones: the others still help.
    fn read_local_shards(&self) -> impl Iterator<Item = ShardStats> {
        self.shard_map.shard_groups().filter_map(|group| {
            let bytes = self.db.get_state(group, &keys::stats()).ok()??;
            ShardStats::decode(&bytes).ok()
        })
    }

    /// Drops a damaged item from a list, counts it and logs it. One damaged record must not hide
    /// the others; a request for its own key returns the error.
    pub(crate) fn skip_damaged<T, E: Into<RequestError>>(
        &self,
        item: Result<T, E>,
        damaged: &mut u32,
    ) -> Option<T> {
        item.map_err(|e| {
            let error: RequestError = e.into();
            *damaged += 1;
            self.counters.add_corruption();
            tracing::error!(%error, "skipped a damaged record in a list");
        })
        .ok()
    }

    /// Returns a group's GC round. Read it before any record that a later commit may rely on: if a
    /// round begins in between, the commit only looks older, which is safe.
    pub(crate) fn gc_round(&self, group: GroupId) -> Result<GcRound, RequestError> {
        Ok(match self.db.get_state(group, &keys::gc())? {
            Some(value) => GcState::decode(&value)?.round,
            None => GcState::default().round,
        })
    }

    /// Runs a function that reads the disk on a blocking thread.
    pub(crate) async fn run_blocking<T: Send + 'static>(
        self: &Arc<Self>,
        f: impl FnOnce(&Self) -> Result<T, RequestError> + Send + 'static,
    ) -> Result<T, RequestError> {
        let context = self.clone();
        tasks::spawn_blocking(move || f(&context))
            .await
            .unwrap_or_else(|e| {
                let text = format!("a read of the store failed: {e}");
                Err(RequestError::new(ErrorKind::Failed, text))
            })
    }

    /// Reads a group's state once it shows all writes acknowledged so far. Fails unless this node
    /// leads the group. The view is not fixed: commands may be applied between two reads.
    pub(crate) async fn read_group<T: Send + 'static>(
        self: &Arc<Self>,
        group: GroupId,
        f: impl FnOnce(&Self) -> Result<T, RequestError> + Send + 'static,
    ) -> Result<T, RequestError> {
        self.driver.sync_read(group).await?;
        self.run_blocking(f).await
    }

    /// Proposes a command that stores something. Needs free disk space if this node leads the
    /// group.
    pub(crate) async fn propose_adding(
        &self,
        group: GroupId,
        command: impl Into<Command>,
    ) -> Result<Reply, RequestError> {
        if self.space.is_full() {
            self.require_other_leader(group)?;
        }
        self.propose(group, command).await
    }

    /// Proposes a command that deletes something. Needs space for its log entry only.
    pub(crate) async fn propose_deleting(
        &self,
        group: GroupId,
        command: impl Into<Command>,
    ) -> Result<Reply, RequestError> {
        if !self.space.may_delete() {
            self.require_other_leader(group)?;
        }
        self.propose(group, command).await
    }

    /// Proposes a command to a group, on whatever node leads it.
    pub(crate) async fn propose(
        &self,
        group: GroupId,
        command: impl Into<Command>,
    ) -> Result<Reply, RequestError> {
        let command = command.into();
        match self.propose_here(group, command.clone()).await {
            Err(e) if e.is_not_leader() => {}
            result => return result,
        }
        let op = request::Op::Propose(request::Propose {
            group: group.0,
            command: command.encode_to_vec().into(),
        });
        match self.client.call_group(group, op).await? {
            response::Op::Reply(bytes) => Reply::decode(&bytes)
                .map_err(|e| RequestError::new(ErrorKind::Failed, format!("group {group}: {e}"))),
            _ => Err(RequestError::unexpected_answer(format!("group {group}"))),
        }
    }

    /// Proposes a command to a group that this node leads. The driver sets the command's time, but
    /// ages take the agreed time.
    pub(crate) async fn propose_here(
        &self,
        group: GroupId,
        mut command: Command,
    ) -> Result<Reply, RequestError> {
        if command.writes_age() {
            command = command.stamp(self.time.read_stamp_ms());
        }
        Ok(await_reply(self.driver.propose(group, command)).await?)
    }

    /// For a node with a full disk: succeeds only if the command can go to another node.
    fn require_other_leader(&self, group: GroupId) -> Result<(), RequestError> {
        let error = self.full_disk_error([group]);
        if error.is_not_leader() {
            Ok(())
        } else {
            Err(error)
        }
    }

    /// Returns the error for a write that finds this node's disk full: ask the leader, retry after
    /// another node has taken over, or give up because no node can take over.
    pub(crate) fn full_disk_error(
        &self,
        groups: impl IntoIterator<Item = GroupId>,
    ) -> RequestError {
        let statuses = self.driver.statuses();
        for group in groups {
            let Some(status) = statuses.iter().find(|s| s.group == group) else {
                let leader = None;
                return DriverError::NotLeader { group, leader }.into();
            };
            if status.conf.has_only_voter(self.node_id) {
                continue;
            }
            if !status.leads && status.leader != Some(self.node_id) {
                let leader = status.leader;
                return DriverError::NotLeader { group, leader }.into();
            }
            // This node is handing leadership over, or will once the driver notices the full disk.
            if status.yields || !status.leads || !self.counters.has_low_space() {
                return RequestError::retry(format!(
                    "the store's disk is full, another node takes over group {group}; retry"
                ));
            }
        }
        RequestError::disk_full()
    }
}
