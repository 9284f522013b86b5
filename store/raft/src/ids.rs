//! Ids of the raft core, and positions in the log of a group.

use tidepool_proto::number_id;

number_id!(
    /// The index of an entry in the log of a group. New logs start after
    /// [`INITIAL_LOG_POSITION`](crate::INITIAL_LOG_POSITION).
    LogIndex,
    u64
);
number_id!(
    /// Identifies a fetch of bodies or of a snapshot's page. The core chooses it.
    FetchId,
    u64
);
number_id!(
    /// Identifies a proposal or a read. The caller chooses a new one for each.
    CallToken,
    u64
);
number_id!(
    /// Counts the batches that need a sync, from 1 in each run of the core.
    BatchNo,
    u64
);

impl LogIndex {
    /// Below every entry; stands for no entry.
    pub const ZERO: Self = Self(0);

    /// Lists the indexes after this one, up to `last`.
    pub fn indexes_to(self, last: Self) -> impl Iterator<Item = Self> {
        (self.0 + 1..=last.0).map(Self)
    }
}

/// An entry's place in the log of a group.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LogPosition {
    pub index: LogIndex,
    pub term: u64,
}
