//! Inputs and outputs of [`crate::MultiRaft`], as plain data.
//!
//! The core chooses each [`FetchId`], the caller each [`CallToken`].

use std::collections::BTreeSet;

use raft::eraftpb::ConfState;
use tidepool_proto::cluster::GroupInfo;
use tidepool_proto::{ChunkName, GroupId, NodeId};
use tidepool_store_state_machine::{Command, Refusal, Reply};

use crate::disk::DiskError;
use crate::envelope::Envelope;
use crate::ids::{BatchNo, CallToken, FetchId, LogIndex, LogPosition};
use crate::page::{Page, PageRequest};

/// An event for the core.
#[derive(Debug)]
pub enum Input {
    /// An envelope from another node. The transport has authenticated the sender.
    Message { from: NodeId, envelope: Envelope },
    /// [`crate::TICK_MS`] milliseconds have passed.
    Tick,
    /// Proposes a command. The core sets its time. [`Action::Answer`] answers it once.
    Propose {
        group: GroupId,
        token: CallToken,
        command: Box<Command>,
    },
    /// Starts a linearizable read. [`Action::ReadReady`] answers it once.
    Read { group: GroupId, token: CallToken },
    /// The answer to [`Action::FetchBodies`], once [`crate::Disk::has_body`] sees received bodies.
    /// `gone` lists garbage-collected bodies. The core fetches other missing ones again.
    BodiesFetched {
        fetch: FetchId,
        gone: Vec<ChunkName>,
    },
    /// The answer to [`Action::FetchPage`].
    PageFetched { fetch: FetchId, page: Page },
    /// The answer to [`Action::HandOver`].
    HandedOver { fetch: FetchId },
    /// A fetch failed. The core tries another source.
    FetchFailed { fetch: FetchId },
    /// The answer to [`Action::Sync`]: this batch and all earlier ones are durable.
    Synced(BatchNo),
    /// Whether the disk of this node has space for new writes. The core assumes so at first. A node
    /// without space hands its leadership to members that have some.
    Room(bool),
    /// An instruction for one group.
    Order(Order),
}

/// An instruction for one group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Order {
    /// Sets the members that the group should have. Send it to all nodes that have or should have
    /// the group, at each change and periodically; it is idempotent. The leader changes members
    /// step by step.
    Target(Target),
    /// Starts the group of a new shard, if this node is one of its first voters and has never had a
    /// replica of it. All of them must get the same list. It is idempotent.
    Found { group: GroupId, voters: Vec<NodeId> },
    /// Hands leadership to this voter, if this node leads.
    Transfer { group: GroupId, to: NodeId },
}

/// The members a group should have.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Target {
    pub group: GroupId,
    /// The first one is the preferred leader. If empty, the members stay as they are.
    pub voters: Vec<NodeId>,
    pub learners: Vec<NodeId>,
}

impl Target {
    /// Returns whether the node is a voter or a learner.
    pub fn has(&self, node: NodeId) -> bool {
        self.voters.contains(&node) || self.learners.contains(&node)
    }
}

/// A task for the caller. Execute it only after the call that queued it has returned. Only `Sync`,
/// `Answer` and `ReadReady` must not get lost.
#[derive(Debug)]
pub enum Action {
    /// Send these to a node, preferably in order. Loss, duplication and reordering are harmless.
    Send {
        to: NodeId,
        envelopes: Vec<Envelope>,
    },
    /// Make all written batches durable, while the core goes on. Then answer with
    /// [`Input::Synced`]. One sync may serve several of these actions.
    Sync(BatchNo),
    /// The result of a proposal.
    Answer {
        token: CallToken,
        result: Result<Reply, Rejection>,
    },
    /// The result of a read. On `Ok`, the caller may read this node's state, now or later.
    ReadReady {
        token: CallToken,
        result: Result<(), Rejection>,
    },
    /// Fetch these bodies and store them durably. Then answer with [`Input::BodiesFetched`] or
    /// [`Input::FetchFailed`].
    FetchBodies(BodyFetch),
    /// Fetch one page of a raft snapshot. Then answer with [`Input::PageFetched`] or
    /// [`Input::FetchFailed`].
    FetchPage {
        fetch: FetchId,
        source: NodeId,
        request: PageRequest,
    },
    /// This node's replica is about to be deleted. Make sure that the leader `to` can read each body
    /// of the group that is whole here, unless the leader has collected that chunk by `up_to` or
    /// later. Then answer with [`Input::HandedOver`] or [`Input::FetchFailed`].
    HandOver {
        fetch: FetchId,
        to: NodeId,
        group: GroupId,
        up_to: LogIndex,
    },
    /// The replica was created or deleted, or its leader, members or ability to serve changed.
    /// Read the new status with [`crate::MultiRaft::status`].
    Changed { group: GroupId },
}

/// Bodies that a group needs from another node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BodyFetch {
    pub fetch: FetchId,
    pub source: NodeId,
    pub group: GroupId,
    /// The source may report a chunk as gone only if it has neither body nor row and has applied
    /// the log up to this index.
    pub up_to: LogIndex,
    pub names: Vec<ChunkName>,
}

/// The point in a group's log at which the caller opens a *view*: a fixed version of the state,
/// from which another member reads a raft snapshot.
#[derive(Debug, Clone, PartialEq)]
pub struct ViewPoint {
    pub applied: LogPosition,
    pub members: ConfState,
}

impl ViewPoint {
    /// Returns the part that all pages of the view have in common.
    pub fn page_head(&self) -> Page {
        Page {
            index: self.applied.index.0,
            term: self.applied.term,
            conf: Page::encode_members(&self.members),
            ..Page::default()
        }
    }
}

/// The reason why a proposal or a read failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    /// The command was applied and refused.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// This node does not lead the group. Nothing was proposed.
    #[error("this node does not lead group {group}")]
    NotLeader {
        group: GroupId,
        leader: Option<NodeId>,
    },
    /// The outcome is unknown: the command may or may not be applied. Retry.
    #[error("{0}")]
    Again(&'static str),
    /// The disk is full, and no other node can take the write.
    #[error("the disk of the store is full; free space, then retry")]
    Full,
}

/// A failure that stops the node.
#[derive(Debug, thiserror::Error)]
pub enum MultiRaftError {
    /// A read or write failed. The state of the disk is unknown until a restart.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// Stored records contradict each other.
    #[error("group {group}: {what}")]
    Damaged { group: GroupId, what: String },
    /// The node lacks entries that it once had. It may also have forgotten its votes.
    #[error(
        "this node's data is older than the cluster knows it, as after a return to a snapshot of \
         its disk: its log of group {group} ends at entry {last}, but it has acknowledged entry \
         {acknowledged}"
    )]
    Outdated {
        group: GroupId,
        last: LogIndex,
        acknowledged: LogIndex,
    },
    #[error("raft failed in group {group}: {source}")]
    Raft { group: GroupId, source: raft::Error },
}

/// A member that is behind, and the number of committed entries that it lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemberLag {
    pub node: NodeId,
    /// `u64::MAX` if the member is silent or has an empty log.
    pub entries: u64,
}

/// The status of a group's replica on this node.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct GroupStatus {
    pub group: GroupId,
    pub term: u64,
    /// The leader, if it is known.
    pub leader: Option<NodeId>,
    /// This node leads and can answer reads and writes.
    pub leads: bool,
    /// On the leader of the meta group, if it is known: every read that an earlier leader confirmed
    /// began before this uptime.
    pub earlier_leaders_end: Option<std::time::Duration>,
    /// In the meta group: the uptime at which this node helped to elect the first leader since its
    /// start. `None` if it found a leader at work.
    pub cold_start: Option<std::time::Duration>,
    pub conf: ConfState,
    pub applied: LogIndex,
    pub commit: LogIndex,
    /// The number of entries in the log.
    pub log_entries: u64,
    /// The replica is fetching a raft snapshot.
    pub installing: bool,
    /// On a leader: members that lack more than a few entries.
    pub behind: Vec<MemberLag>,
    /// This node is raft's leader, but its disk is full and another voter should take over soon.
    pub yields: bool,
}

impl GroupStatus {
    /// Describes the replica for clients and other nodes, without the group's targets.
    pub fn describe(&self) -> GroupInfo {
        let join = |one: &[u64], other: &[u64]| {
            Vec::from_iter(BTreeSet::from_iter(one.iter().chain(other).copied()))
        };
        GroupInfo {
            group: self.group.0,
            leader: NodeId::write_optional(self.leader),
            term: self.term,
            voters: join(&self.conf.voters, &self.conf.voters_outgoing),
            learners: join(&self.conf.learners, &self.conf.learners_next),
            targets: Vec::new(),
            here: true,
            applied: self.applied.0,
            committed: self.commit.0,
            changing: !self.conf.voters_outgoing.is_empty(),
        }
    }
}
