//! Takes from the sandboxes of a shard all that lacks chunks, and ends their epochs.

use std::collections::{BTreeMap, BTreeSet};

use tidepool_proto::manifest::Manifest;
use tidepool_proto::turn::TurnHeader;
use tidepool_proto::wire::request;
use tidepool_proto::{CheckpointId, Epoch, SandboxId, TurnNo};
use tidepool_store_state_machine::keys::{self, Table};
use tidepool_store_state_machine::{KvRead as _, ManifestRow, ReadError, SandboxState, op};

use crate::chunks::Chunks;
use crate::group::GroupState;
use crate::report::SandboxRepair;

/// Every epoch grows by this much, beyond all that the lost nodes may have given to hosts.
const EPOCH_GAP: u64 = 1_000_000;

/// A sandbox that a surviving shard has.
pub(crate) struct FoundSandbox {
    pub(crate) id: SandboxId,
    pub(crate) name: String,
    /// The time of its newest checkpoint; 0 without one.
    pub(crate) newest_ms: u64,
    pub(crate) fate: Fate,
}

pub(crate) enum Fate {
    Whole,
    Repaired(SandboxRepair),
    /// It has no whole checkpoint, and is removed.
    Lost,
}

struct Turn {
    key: String,
    checkpoint: CheckpointId,
    has_output: bool,
}

struct Checkpoint {
    id: CheckpointId,
    is_whole: bool,
}

/// The turns and the living checkpoints of a sandbox, by their numbers.
#[derive(Default)]
struct History {
    turns: BTreeMap<TurnNo, Turn>,
    checkpoints: BTreeMap<TurnNo, Checkpoint>,
    newest_ms: u64,
}

pub(crate) fn read_sandbox_id(key: &[u8]) -> Result<SandboxId, ReadError> {
    let id = key.try_into().map(SandboxId);
    id.map_err(|_| ReadError("the key of a row is no sandbox id".into()))
}

/// Repairs all sandboxes of a shard.
pub(crate) fn repair_shard(
    shard: &mut GroupState<'_>,
    chunks: &mut Chunks<'_>,
) -> Result<Vec<FoundSandbox>, ReadError> {
    // These rows follow versions of assignments, and the meta group may be older than the shard.
    shard.clear_table(Table::Acquired);
    let read = |key: &[u8], row: &[u8]| Ok((read_sandbox_id(key)?, SandboxState::decode(row)?));
    let mut found = Vec::new();
    for (id, mut state) in shard.list(Table::Sandbox, read)? {
        let history = History::load(shard, chunks, id)
            .map_err(|e| ReadError(format!("sandbox {}: {e}", state.name)))?;
        state.epoch = Epoch(state.epoch.0.saturating_add(EPOCH_GAP));
        state.token = [0; 16];
        let fate = history.prune(shard, id, &mut state);
        shard.put(keys::sandbox(&id), state.encode());
        if matches!(fate, Fate::Lost) {
            remove_sandbox(shard, id)?;
        }
        found.push(FoundSandbox {
            id,
            name: state.name,
            newest_ms: history.newest_ms,
            fate,
        });
    }
    Ok(found)
}

pub(crate) fn remove_sandbox(shard: &mut GroupState<'_>, id: SandboxId) -> Result<(), ReadError> {
    let Some(row) = shard.get(&keys::sandbox(&id))? else {
        return Ok(());
    };
    shard.execute(op::Op::RemoveSandbox(request::RemoveSandbox {
        id: id.0.to_vec().into(),
        epoch: SandboxState::decode(&row)?.epoch.0,
    }))
}

impl History {
    fn load(
        shard: &GroupState<'_>,
        chunks: &mut Chunks<'_>,
        id: SandboxId,
    ) -> Result<Self, ReadError> {
        let mut history = Self::default();
        shard.scan(&keys::of_sandbox(Table::Turn, &id), &mut |_, row| {
            let header = TurnHeader::decode(row)?;
            let turn = Turn {
                key: header.key,
                checkpoint: header.checkpoint,
                has_output: chunks.are_whole(header.links)?,
            };
            history.turns.insert(header.turn, turn);
            Ok(())
        })?;
        shard.scan(&keys::of_sandbox(Table::Manifest, &id), &mut |key, row| {
            let row = ManifestRow::decode(row)?;
            let Some(turn) = keys::turn_of(key).filter(|_| row.removed.is_none()) else {
                return Ok(());
            };
            let manifest = Manifest::decode(row.manifest)?;
            history.newest_ms = history.newest_ms.max(manifest.created_ms);
            // A checkpoint cannot outlive the record of its turn.
            let has_turn = history.turns.get(&turn).is_none_or(|t| t.has_output);
            let is_whole = has_turn && chunks.are_whole(manifest.links())?;
            let checkpoint = Checkpoint {
                id: row.id,
                is_whole,
            };
            history.checkpoints.insert(turn, checkpoint);
            Ok(())
        })?;
        Ok(history)
    }

    /// Finds the last turn from which the sandbox can go on, with its checkpoint.
    fn find_last_whole_turn(&self) -> Option<(TurnNo, CheckpointId)> {
        let whole = self.checkpoints.values().filter(|c| c.is_whole);
        let whole: BTreeSet<CheckpointId> = whole.map(|c| c.id).collect();
        let mut turns = self.turns.iter().rev();
        let last = turns.find(|(_, turn)| turn.has_output && whole.contains(&turn.checkpoint));
        last.map(|(number, turn)| (*number, turn.checkpoint))
    }

    /// Deletes the rows that lack chunks, and all after the last whole turn.
    fn prune(&self, shard: &mut GroupState<'_>, id: SandboxId, state: &mut SandboxState) -> Fate {
        let known_turn = state.last_turn;
        let mut kept_turn = TurnNo(u64::MAX);
        if state.turns > 0 {
            let Some((turn, head)) = self.find_last_whole_turn() else {
                return Fate::Lost;
            };
            state.turns = state.turns.saturating_sub(known_turn.0 - turn.0).max(1);
            (state.last_turn, state.head, kept_turn) = (turn, Some(head), turn);
        }
        let (mut lost_results, mut lost_checkpoints) = (Vec::new(), Vec::new());
        for (number, turn) in &self.turns {
            if *number > kept_turn || !turn.has_output {
                shard.delete(keys::turn(&id, *number));
                shard.delete(keys::idempotency(&id, &turn.key));
                lost_results.extend(Some(*number).filter(|number| *number < kept_turn));
            }
        }
        for (number, checkpoint) in &self.checkpoints {
            if *number > kept_turn || !checkpoint.is_whole {
                shard.delete(keys::manifest(&id, *number));
                shard.delete(keys::checkpoint(&id, &checkpoint.id));
                shard.delete(keys::keep(&id, &checkpoint.id));
                lost_checkpoints.extend(Some(*number).filter(|number| *number <= kept_turn));
            }
        }
        if state.last_turn == known_turn && lost_results.is_empty() && lost_checkpoints.is_empty() {
            return Fate::Whole;
        }
        state.changes = state.changes.saturating_add(1);
        Fate::Repaired(SandboxRepair {
            id,
            name: state.name.clone(),
            known_turn,
            kept_turn: state.last_turn,
            lost_checkpoints,
            lost_results,
        })
    }
}
