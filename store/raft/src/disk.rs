//! The storage interface. A store node implements it with RocksDB and segment files, the simulation
//! with maps that lose unsynced writes in a crash.
//!
//! An implementation must guarantee:
//! - A batch is atomic. Batches become durable in the order in which they were written; one with
//!   `sync` makes all earlier ones durable.
//! - Reads see a batch as soon as it is written.
//! - [`Disk::has_body`] is true only for a complete body that is durable no later than the next
//!   batch with log entries. A body that is still being written does not count.
//! - A deletion of bodies never becomes durable before the batches written before it;
//!   `docs/design/11-bodies-of-log-entries.md` explains why.
//! - After [`DiskError::Full`] nothing of the batch is written, and the same batch may be tried
//!   again.
//! - After [`DiskError::Failed`] the state of the disk is unknown, and the core stops.

use raft::eraftpb::{ConfState, Entry, HardState};
use tidepool_proto::{ChunkName, GroupId};
use tidepool_store_state_machine::Write;

use crate::ids::{LogIndex, LogPosition};

/// The log of a group, as read from disk.
#[derive(Debug, Clone, Default)]
pub struct LoadedLog {
    pub hard: HardState,
    pub conf: ConfState,
    /// The last compacted entry.
    pub compacted: LogPosition,
    /// All entries after `compacted`, without a gap.
    pub entries: Vec<Entry>,
    /// The last index that is applied to the state.
    pub applied: LogIndex,
}

/// A failed read or write.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DiskError {
    /// There was no space; nothing was written.
    #[error("the disk is full: {0}")]
    Full(String),
    /// A stored record is damaged.
    #[error("{0}")]
    Corruption(String),
    /// The disk failed; the last write may or may not be stored.
    #[error("{0}")]
    Failed(String),
}

/// One operation of a batch. Later ones win over earlier ones.
#[derive(Debug, Clone)]
pub enum DiskOp {
    /// Stores a log entry.
    Entry { group: GroupId, entry: Entry },
    /// Deletes the log entries `from..to`.
    DropEntries {
        group: GroupId,
        from: LogIndex,
        to: LogIndex,
    },
    /// Stores term, vote and commit index. They survive [`DiskOp::Destroy`].
    Hard { group: GroupId, hard: HardState },
    /// Stores the members, and creates the group if it does not exist.
    Conf { group: GroupId, conf: ConfState },
    /// Stores the position of the last compacted entry. The log starts after it.
    Compacted { group: GroupId, last: LogPosition },
    /// Stores the last index that is applied to the state.
    Applied { group: GroupId, index: LogIndex },
    /// Changes a row of the state.
    State { group: GroupId, write: Write },
    /// Empties the staging area, which collects the rows of a raft snapshot beside the state.
    ClearStage { group: GroupId },
    /// Stores a row in the staging area.
    Stage {
        group: GroupId,
        key: Vec<u8>,
        value: Vec<u8>,
    },
    /// Replaces the state with the staging area.
    Install { group: GroupId },
    /// Deletes everything of the group except its [`DiskOp::Hard`].
    Destroy { group: GroupId },
}

/// Key and value of a row in the staging area.
pub type StagedRow = (Vec<u8>, Vec<u8>);

/// The storage of a node. See the module documentation for its guarantees.
pub trait Disk {
    /// Writes a batch. With `sync`, it and all earlier ones are durable on return.
    fn write(&mut self, batch: &[DiskOp], sync: bool) -> Result<(), DiskError>;

    /// Lists the groups of this node. A group exists once its members are stored.
    fn groups(&self) -> Result<Vec<GroupId>, DiskError>;

    /// Loads the log of a group. If the group does not exist, only the hard state may be set.
    fn load(&self, group: GroupId) -> Result<LoadedLog, DiskError>;

    /// Reads a value from the state of a group.
    fn get(&self, group: GroupId, key: &[u8]) -> Result<Option<Vec<u8>>, DiskError>;

    /// Lists up to `limit` rows of the staging area in order: keys that start with `prefix` and
    /// come after `after`. An empty `after` starts at the first row.
    fn staged(
        &self,
        group: GroupId,
        prefix: &[u8],
        after: &[u8],
        limit: usize,
    ) -> Result<Vec<StagedRow>, DiskError>;

    /// Returns whether a body is stored, as defined in the module documentation.
    fn has_body(&self, name: &ChunkName) -> Result<bool, DiskError>;

    /// Deletes the bodies of swept chunks, except those that have a chunk row in any group or
    /// belong to an upload under way.
    fn delete_bodies(&mut self, group: GroupId, names: &[ChunkName]) -> Result<(), DiskError>;
}
