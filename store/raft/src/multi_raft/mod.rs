//! All group replicas of a node as one state machine.
//!
//! The caller repeats three steps: [`MultiRaft::handle`] for each input,
//! [`MultiRaft::process_ready`] to persist and apply, and [`MultiRaft::poll_action`] until no
//! action is left. Time, ids and randomness come from the caller.
//!
//! `batch`, `outputs`, `pending_calls`, `pending_fetches` and `write_capacity` own parts of the
//! node's state. The other files contain its steps: `messages` from members, `membership` of this
//! node, `calls` from clients, `fetches` of bodies and pages, `ready` to persist, `apply` for
//! committed entries, and `status` for reports.

mod apply;
mod batch;
mod calls;
mod fetches;
mod leader_contact;
mod membership;
mod messages;
mod outputs;
mod pending_calls;
mod pending_fetches;
mod ready;
mod status;
mod write_capacity;

use std::collections::BTreeMap;
use std::time::Duration;

use raft::eraftpb::{ConfState, HardState};
use tidepool_proto::{GroupId, NodeId};

use crate::api::{Action, Input, MultiRaftError, Order, Target};
use crate::disk::{Disk, DiskOp};
use crate::ids::{BatchNo, LogIndex, LogPosition};
use crate::members::Members as _;
use crate::replica::{GroupConfig, LogBounds, Replica};
use batch::Batch;
use leader_contact::LeaderContact;
use outputs::Outputs;
use pending_calls::PendingCalls;
use pending_fetches::PendingFetches;
use write_capacity::{ANNOUNCE_TICKS, WriteCapacity};

/// Milliseconds between two [`Input::Tick`]s.
pub const TICK_MS: u64 = 100;
/// The position after which the log of a new group starts. An empty replica can therefore never
/// follow the log alone: it always begins with a raft snapshot, which names the members.
pub const INITIAL_LOG_POSITION: LogPosition = LogPosition {
    index: LogIndex(5),
    term: 1,
};
/// Ticks between two checks of a group's members.
const MEMBERSHIP_TICKS: u64 = 5;
/// A member that lacks at most this many entries has caught up.
const MAX_LAG: u64 = 64;

/// Returns the writes that create a group on the first node of a new cluster, before
/// [`MultiRaft::open`]. On all other nodes the first message of a leader creates the replica.
pub fn bootstrap(group: GroupId, voters: &[NodeId]) -> [DiskOp; 4] {
    let last = INITIAL_LOG_POSITION;
    let conf = ConfState {
        voters: voters.iter().map(|node| node.0).collect(),
        ..ConfState::default()
    };
    let hard = HardState {
        term: last.term,
        commit: last.index.0,
        ..HardState::default()
    };
    [
        DiskOp::Compacted { group, last },
        DiskOp::Applied {
            group,
            index: last.index,
        },
        DiskOp::Hard { group, hard },
        DiskOp::Conf { group, conf },
    ]
}

#[derive(Debug, Clone)]
pub struct MultiRaftConfig {
    /// The id of this node, never 0.
    pub node: NodeId,
    /// A random number that tells the proposals of this run from those of earlier runs.
    pub run: u64,
    /// Ticks without a leader after which the node stands for election. By default the number is
    /// random for each election. A simulation sets a different fixed number on each node.
    pub election_ticks: Option<usize>,
}

/// The raft core of a node. See the module documentation for its use.
pub struct MultiRaft<D> {
    config: MultiRaftConfig,
    log_bounds: LogBounds,
    logger: slog::Logger,
    disk: D,
    replicas: BTreeMap<GroupId, Replica>,
    /// The members that each group should have.
    targets: BTreeMap<GroupId, Target>,
    calls: PendingCalls,
    fetches: PendingFetches,
    outputs: Outputs,
    capacity: WriteCapacity,
    meta_contact: LeaderContact,
    /// The next batch, if it is collected already or waits for disk space.
    batch: Option<Batch>,
    /// The last batch that needs a sync, and the last that has had one.
    written: BatchNo,
    durable: BatchNo,
    ticks: u64,
    /// The latest time of any input. It never goes back, even if the clock does.
    now_ms: u64,
}

impl<D: Disk> MultiRaft<D> {
    /// Opens all groups on the disk. raft-rs logs to `logger`.
    pub fn open(
        config: MultiRaftConfig,
        disk: D,
        logger: slog::Logger,
    ) -> Result<Self, MultiRaftError> {
        let mut core = Self {
            capacity: WriteCapacity::new(config.node),
            config,
            log_bounds: LogBounds::default(),
            logger,
            disk,
            replicas: BTreeMap::new(),
            targets: BTreeMap::new(),
            calls: PendingCalls::default(),
            fetches: PendingFetches::default(),
            outputs: Outputs::default(),
            meta_contact: LeaderContact::default(),
            batch: None,
            written: BatchNo(0),
            durable: BatchNo(0),
            ticks: 0,
            now_ms: 0,
        };
        for group in core.disk.groups()? {
            core.open_replica(group)?;
        }
        Ok(core)
    }

    /// Sets a clock that never jumps. Call it before handling inputs that have arrived by `now`.
    /// It serves only [`GroupStatus::earlier_leaders_end`](crate::GroupStatus).
    pub fn set_uptime(&mut self, now: Duration) {
        let meta = self.replicas.get(&GroupId::META).map(|r| &r.raft);
        let leading = meta.filter(|raft| raft.is_leader()).map(|raft| raft.term());
        self.meta_contact.advance(now, leading);
    }

    fn open_replica(&mut self, group: GroupId) -> Result<(), MultiRaftError> {
        let config = GroupConfig {
            group,
            node: self.config.node,
            run: self.config.run,
            election_ticks: self.config.election_ticks,
            log_bounds: self.log_bounds,
        };
        let replica = Replica::open(config, self.disk.load(group)?, &self.logger)?;
        self.replicas.insert(group, replica);
        Ok(())
    }

    /// Limits the length of all logs. A simulation uses short logs, to compact them often.
    pub fn set_log_bounds(&mut self, bounds: LogBounds) {
        self.log_bounds = bounds;
        for replica in self.replicas.values_mut() {
            replica.raft.set_log_bounds(bounds);
        }
    }

    pub fn disk(&self) -> &D {
        &self.disk
    }

    /// Returns the storage, for example to delete bodies. Do not write the core's records with it.
    pub fn disk_mut(&mut self) -> &mut D {
        &mut self.disk
    }

    pub fn into_disk(self) -> D {
        self.disk
    }

    /// Whether a batch waits for disk space.
    pub fn stalled(&self) -> bool {
        self.capacity.is_stalled()
    }

    /// Returns the next task for the caller.
    pub fn poll_action(&mut self) -> Option<Action> {
        self.outputs.pop()
    }

    /// Lists the groups on this node.
    pub fn groups(&self) -> impl Iterator<Item = GroupId> + '_ {
        self.replicas.keys().copied()
    }

    /// Whether this node has groups and is the only voter of each.
    pub fn is_alone(&self) -> bool {
        !self.replicas.is_empty() && self.replicas.values().all(|r| r.raft.is_only_voter())
    }

    /// Takes an input. `now_ms` counts milliseconds since the Unix epoch. Call
    /// [`MultiRaft::process_ready`] after one or several inputs.
    pub fn handle(&mut self, now_ms: u64, input: Input) -> Result<(), MultiRaftError> {
        self.now_ms = self.now_ms.max(now_ms);
        match input {
            Input::Message { from, envelope } => self.handle_envelope(from, envelope)?,
            Input::Tick => self.tick()?,
            Input::Propose {
                group,
                token,
                command,
            } => self.propose(group, token, *command),
            Input::Read { group, token } => self.start_read(group, token),
            Input::BodiesFetched { fetch, gone } => self.handle_bodies(fetch, gone)?,
            Input::PageFetched { fetch, page } => self.handle_page(fetch, page)?,
            Input::HandedOver { fetch } => self.finish_hand_over(fetch),
            Input::FetchFailed { fetch } => self.handle_failed_fetch(fetch),
            Input::Synced(batch) => self.durable = self.durable.max(batch),
            Input::Room(has_space) => {
                // Announce a full disk at once, so that no member hands the leadership back.
                if self.capacity.set_space(has_space) {
                    self.announce_full_disk();
                }
            }
            Input::Order(Order::Target(target)) => {
                self.targets.insert(target.group, target);
            }
            Input::Order(Order::Found { group, voters }) => {
                if voters.contains(&self.config.node) {
                    self.found_replica(group, &voters)?;
                }
            }
            Input::Order(Order::Transfer { group, to }) => {
                if let Some(replica) = self.replicas.get_mut(&group)
                    && replica.raft.members().has_voter(to)
                {
                    replica.raft.transfer_leadership(to);
                }
            }
        }
        Ok(())
    }

    fn tick(&mut self) -> Result<(), MultiRaftError> {
        self.ticks += 1;
        self.capacity.expire_announcements(self.ticks);
        let can_write = self.capacity.can_write(self.config.node);
        if !can_write && self.ticks.is_multiple_of(ANNOUNCE_TICKS) {
            self.announce_full_disk();
        }
        if self.stalled() {
            return Ok(());
        }
        let groups: Vec<GroupId> = self.replicas.keys().copied().collect();
        for group in groups {
            if let Some(replica) = self.replicas.get_mut(&group) {
                replica.tick();
            }
            // The group number spreads the checks over several ticks.
            if (self.ticks + u64::from(group.0)).is_multiple_of(MEMBERSHIP_TICKS) {
                self.change_members(group);
            }
            self.check_membership(group);
            self.resume_fetches(group)?;
        }
        Ok(())
    }
}
