//! A batch of writes, and the work that follows once it is written.
//!
//! `ready` and `apply` build batches; `MultiRaft::process_ready` writes them.

use tidepool_proto::{ChunkName, GroupId};
use tidepool_store_state_machine::{Refusal, Reply};

use crate::disk::DiskOp;
use crate::ids::{CallToken, LogIndex};
use crate::replica::SyncNeed;

pub(super) struct Batch {
    pub(super) ops: Vec<DiskOp>,
    pub(super) sync: SyncNeed,
    pub(super) next: AfterWrite,
}

/// The work that follows a batch.
pub(super) enum AfterWrite {
    /// The batch contains the changes of logs. Apply committed entries.
    Apply,
    /// The batch contains the effects of committed entries.
    FinishApplied(AppliedEntries),
    Nothing,
}

/// The results of entries that were applied together.
#[derive(Default)]
pub(super) struct AppliedEntries {
    /// The last applied index of each group.
    pub(super) indexes: Vec<(GroupId, LogIndex)>,
    /// Results of the proposals that this node made since its start, by token.
    pub(super) answers: Vec<(CallToken, Result<Reply, Refusal>)>,
    /// Chunks that a collection deleted from each group. Their bodies are deleted next.
    pub(super) swept: Vec<(GroupId, Vec<ChunkName>)>,
}
