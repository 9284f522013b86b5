//! The raft core of a store node: all its group replicas as one state machine. Its only IO is
//! through [`Disk`].
//!
//! The caller feeds [`Input`]s to [`MultiRaft`], lets it write through [`Disk`], and executes the
//! [`Action`]s that it returns. A store node runs this code over RocksDB and QUIC, the simulation
//! over an in-memory disk and network.
//!
//! Layers, from top to bottom:
//! - `multi_raft`: the node. Routes inputs, persists and applies all groups together;
//! - `replica`: one group's replica: raft itself, its log, waiting appends, a snapshot being
//!   installed;
//! - `membership`: decides the next change of a group's members. Pure;
//! - `state_view`: the state of a group while commands are applied;
//! - [`Disk`], [`Envelope`], [`Page`], [`Input`] and [`Action`]: the interface;
//! - [`Members`], [`LogPosition`] and ids: the vocabulary.
//!
//! Invariants:
//! - Nothing is sent, answered or applied before the log entries and votes that it depends on are
//!   durable. Appends of a leader and responses to heartbeats do not wait for the sync of new
//!   entries (`docs/design/14-write-batches.md`).
//! - A follower acknowledges an entry only when every body that the entry brings is durable there,
//!   or was reported as collected. The log contains names, never bodies
//!   (`docs/design/11-bodies-of-log-entries.md`).
//! - State, applied index and members change in one batch. A raft snapshot replaces them in one
//!   batch, once all its bodies are stored (`docs/design/12-raft-snapshots.md`).
//! - Members change step by step: add a learner, wait until it has caught up, use joint consensus
//!   (`docs/design/13-group-membership.md`).
//! - A vote outlives the replica that gave it.

mod api;
mod disk;
mod envelope;
mod ids;
mod members;
mod membership;
mod messages;
mod multi_raft;
mod page;
mod replica;
mod state_view;

pub use api::{
    Action, BodyFetch, GroupStatus, Input, MemberLag, MultiRaftError, Order, Rejection, Target,
    ViewPoint,
};
pub use disk::{Disk, DiskError, DiskOp, LoadedLog, StagedRow};
pub use envelope::{Body, Envelope, EnvelopeError, MAX_ENVELOPE};
pub use ids::{BatchNo, CallToken, FetchId, LogIndex, LogPosition};
pub use members::Members;
pub use multi_raft::{INITIAL_LOG_POSITION, MultiRaft, MultiRaftConfig, TICK_MS, bootstrap};
pub use page::{MAX_PAGE, PAGE_BYTES, Page, PageRequest, Row};
pub use replica::LogBounds;
