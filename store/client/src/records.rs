//! Parameters and results of calls.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tidepool_proto::wire::{self, WireError, response};
use tidepool_proto::{CheckpointId, ChunkName, Epoch, GcRound, SandboxId, SessionId, TurnNo};
use tidepool_store_state_machine::agreed_time::AgreedTime;
use tidepool_store_state_machine::rule_changes::RuleChanges;

use crate::error::ClientError;

/// A turn to commit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Commit {
    pub sandbox: SandboxId,
    /// The epoch in which the caller holds the sandbox.
    pub epoch: Epoch,
    /// The number after the last turn; the first turn may be 0 or 1.
    pub turn: TurnNo,
    /// The idempotency key of the turn, as in the record; empty for none.
    pub key: String,
    /// An encoded [`tidepool_proto::turn::TurnRecord`]. It names the checkpoint in `manifest` or an
    /// earlier one of this sandbox.
    pub record: Vec<u8>,
    /// The new checkpoint and its encoded manifest, if the turn made one.
    pub manifest: Option<(CheckpointId, Vec<u8>)>,
    /// The session that uploaded the chunks.
    pub session: Option<SessionId>,
    /// The lowest GC round in all replies that this commit relies on: to pins and puts, and to
    /// reads of images and of other sandboxes. [`GcRound::NONE`] if it relies on none.
    pub round: GcRound,
    /// The checkpoint of this sandbox whose chunks the commit reuses without pinning them. The
    /// commit fails if it has been removed.
    pub base: Option<CheckpointId>,
}

/// The result of a pin.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pinned {
    /// Chunks that the store lacks.
    pub missing: Vec<ChunkName>,
    /// The lowest current GC round of the shards asked; a commit that needs the chunks names it.
    /// [`GcRound::NONE`] if the pin had no names.
    pub round: GcRound,
}

/// The result of a put.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PutStats {
    /// Newly stored bodies, and their bytes.
    pub stored: u64,
    pub stored_bytes: u64,
    /// Bodies that the store already had.
    pub present: u64,
    /// The lowest GC round of all these chunks, as in [`Pinned`].
    pub round: GcRound,
}

/// The store's record of a sandbox.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SandboxRecord {
    pub id: SandboxId,
    pub name: String,
    pub epoch: Epoch,
    /// The number of committed turns.
    pub turns: u64,
    /// The number of the last turn; 0 also if there is none.
    pub last_turn: TurnNo,
    /// The checkpoint of the last turn.
    pub head: Option<CheckpointId>,
    pub meta: Vec<u8>,
    pub meta_version: u64,
    /// Counts changes of the history: turns, removals, protected checkpoints, labels.
    pub changes: u64,
    /// Encoded labels; empty for none.
    pub labels: Vec<u8>,
}

/// The status that a node reports.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StoreStatus {
    /// The number of chunks in the shards of which this node has a replica.
    pub chunks: u64,
    /// The size of their bodies in bytes.
    pub chunk_bytes: u64,
    /// Whether every group has a leader.
    pub ready: bool,
    /// Whether the node refuses writes because its disk is full.
    pub full: bool,
    pub free_bytes: u64,
    /// Damaged bodies and records found since the node started.
    pub corruptions: u64,
    /// Connections and requests refused since the node started.
    pub refused: u64,
    pub version: String,
    /// The id of the cluster.
    pub cluster: String,
    pub shards: u32,
}

pub(crate) fn store_status(op: response::Op) -> Result<StoreStatus, ClientError> {
    match op {
        response::Op::Status(s) => Ok(StoreStatus {
            chunks: s.chunks,
            chunk_bytes: s.chunk_bytes,
            ready: s.ready,
            full: s.full,
            free_bytes: s.free_bytes,
            corruptions: s.corruptions,
            refused: s.refused,
            version: s.version,
            cluster: s.cluster,
            shards: s.shards,
        }),
        _ => Err(ClientError::unexpected_reply()),
    }
}

pub(crate) fn sandbox_record(s: response::Sandbox) -> Result<SandboxRecord, WireError> {
    Ok(SandboxRecord {
        id: SandboxId(wire::array(&s.id, "a sandbox id has 16 bytes")?),
        name: s.name,
        epoch: Epoch(s.epoch),
        turns: s.turns,
        last_turn: TurnNo(s.last_turn),
        head: checkpoint_id(&s.head)?,
        meta_version: s.version,
        meta: s.meta.to_vec(),
        changes: s.changes,
        labels: s.labels.to_vec(),
    })
}

fn checkpoint_id(bytes: &Bytes) -> Result<Option<CheckpointId>, WireError> {
    if bytes.is_empty() {
        return Ok(None);
    }
    Ok(Some(CheckpointId(wire::array(
        bytes,
        "a checkpoint id has 32 bytes",
    )?)))
}

/// The facts, beside the rules and the sandboxes, from which the times of deletions follow.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ExpiryFacts {
    /// `None` while nothing can expire, because the clocks do not agree.
    pub time: Option<AgreedTime>,
    pub changes: RuleChanges,
    /// The images that only sealed records name.
    pub named_images: BTreeSet<String>,
    /// The time since which each image is known to be unused.
    pub image_marks: BTreeMap<String, u64>,
}
