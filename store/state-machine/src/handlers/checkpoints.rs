//! Committed checkpoints: kept on request, removed by retention. Also labels of sandboxes.
//!
//! A removal names the change count of the history that it was planned on. If the history has
//! changed since, nothing is removed; a removal may allow for new turns. The head of a sandbox and
//! kept checkpoints are never removed.
//!
//! The handlers check no domain: a store node does, for the one request that hosts may send.

use tidepool_proto::wire::{MAX_NAMES, request};
use tidepool_proto::{CheckpointId, ErrorKind, GcRound, SandboxId, TurnNo};

use super::gc::load_gc_state;
use super::sandboxes::{load_sandbox, missing_sandbox, save_sandbox};
use super::{
    HandlerResult, accept, accept_unchanged, parse_checkpoint_id, parse_sandbox_id, refuse,
};
use crate::bugs::{Bug, is_armed};
use crate::keys;
use crate::kv::{KvRead, Write};
use crate::records::{ManifestRow, SandboxState, decode_number};
use crate::refusal::Refusal;
use crate::reply::Reply;
use crate::retention::{decode_labels, encode_labels};

pub(super) fn load_existing(state: &dyn KvRead, id: &SandboxId) -> Result<SandboxState, Refusal> {
    load_sandbox(state, id)?.ok_or_else(|| missing_sandbox(id))
}

/// Marks a checkpoint as kept, or takes the mark away.
pub(crate) fn keep_checkpoint(state: &dyn KvRead, c: &request::KeepCheckpoint) -> HandlerResult {
    let id = parse_sandbox_id(&c.sandbox)?;
    let checkpoint = parse_checkpoint_id(&c.checkpoint)?;
    let mut sandbox = load_existing(state, &id)?;
    if state.get(&keys::checkpoint(&id, &checkpoint))?.is_none() {
        return refuse(
            ErrorKind::NotFound,
            format!("sandbox {id} has no checkpoint {checkpoint}"),
        );
    }
    let key = keys::keep(&id, &checkpoint);
    // A row that keeps the checkpoint leaves a value here, which the operator's empty one replaces.
    if state.get(&key)? == c.keep.then(Vec::new) {
        return accept_unchanged(Reply::Done);
    }
    sandbox.changes = sandbox.changes.saturating_add(1);
    let write = if c.keep {
        let value = Vec::new();
        Write::Put { key, value }
    } else {
        Write::Delete { key }
    };
    accept(Reply::Done, vec![save_sandbox(&id, &sandbox), write])
}

pub(crate) fn remove_checkpoints(
    state: &dyn KvRead,
    c: &request::RemoveCheckpoints,
) -> HandlerResult {
    let id = parse_sandbox_id(&c.sandbox)?;
    let (checkpoints, rest) = c.checkpoints.as_chunks::<32>();
    if !rest.is_empty() || checkpoints.len() > MAX_NAMES {
        return refuse(
            ErrorKind::Invalid,
            format!(
                "{} bytes of checkpoint ids: send up to {MAX_NAMES} ids of 32 bytes",
                c.checkpoints.len()
            ),
        );
    }
    let mut sandbox = load_existing(state, &id)?;
    let mut found = Vec::new();
    for checkpoint in checkpoints.iter().map(|c| CheckpointId(*c)) {
        if let Some(turn) = state.get(&keys::checkpoint(&id, &checkpoint))? {
            found.push((checkpoint, TurnNo(decode_number(&turn)?)));
        }
    }
    let (planned, present) = match c.turns {
        Some(_) if is_armed(Bug::StaleRetention) => (0, 0),
        Some(turns) => (c.changes.wrapping_sub(turns), sandbox.count_edits()),
        None => (c.changes, sandbox.changes),
    };
    if present != planned {
        // A repeated removal finds the count that its first run left behind.
        let is_repeated = planned.checked_add(1) == Some(present) && found.is_empty();
        if is_repeated {
            return accept_unchanged(Reply::Done);
        }
        return refuse(
            ErrorKind::Conflict,
            format!("the history of sandbox {id} has changed since the removal was planned"),
        );
    }
    if found.len() != checkpoints.len() {
        return refuse(
            ErrorKind::NotFound,
            format!(
                "sandbox {id} has only {} of the {} checkpoints to remove",
                found.len(),
                checkpoints.len()
            ),
        );
    }
    let round = load_gc_state(state)?.round;
    let mut writes = Vec::new();
    for (checkpoint, turn) in found {
        check_removable(state, &id, &sandbox, &checkpoint)?;
        writes.push(mark_removed(state, &id, &checkpoint, turn, round)?);
        writes.push(Write::Delete {
            key: keys::checkpoint(&id, &checkpoint),
        });
    }
    if writes.is_empty() {
        return accept_unchanged(Reply::Done);
    }
    sandbox.changes = sandbox.changes.saturating_add(1);
    writes.push(save_sandbox(&id, &sandbox));
    accept(Reply::Done, writes)
}

fn check_removable(
    state: &dyn KvRead,
    id: &SandboxId,
    sandbox: &SandboxState,
    checkpoint: &CheckpointId,
) -> Result<(), Refusal> {
    if sandbox.head.as_ref() == Some(checkpoint) {
        return refuse(
            ErrorKind::Invalid,
            format!("cannot remove checkpoint {checkpoint}: it is the head of sandbox {id}"),
        );
    }
    if state.get(&keys::keep(id, checkpoint))?.is_some() {
        return refuse(
            ErrorKind::Invalid,
            format!(
                "cannot remove checkpoint {0}: it is marked as kept; first run `tidepool retention \
                 keep {id} {0} --release`",
                checkpoint.short()
            ),
        );
    }
    Ok(())
}

/// Marks a manifest as removed. Its chunks stay until the fence passes `round`, because a fork may
/// be reading them.
fn mark_removed(
    state: &dyn KvRead,
    id: &SandboxId,
    checkpoint: &CheckpointId,
    turn: TurnNo,
    round: GcRound,
) -> Result<Write, Refusal> {
    let key = keys::manifest(id, turn);
    let Some(row) = state.get(&key)? else {
        return refuse(
            ErrorKind::Corruption,
            format!("the manifest of checkpoint {checkpoint} of sandbox {id} is missing"),
        );
    };
    let removed = ManifestRow {
        removed: Some(round),
        ..ManifestRow::decode(&row)?
    };
    let value = removed.encode();
    Ok(Write::Put { key, value })
}

pub(crate) fn label_sandbox(state: &dyn KvRead, c: &request::LabelSandbox) -> HandlerResult {
    let id = parse_sandbox_id(&c.sandbox)?;
    let mut sandbox = load_existing(state, &id)?;
    let labels =
        decode_labels(&c.labels).map_err(|e| Refusal::new(ErrorKind::Invalid, e.to_string()))?;
    let key = keys::labels(&id);
    let value = encode_labels(&labels);
    if state.get(&key)?.as_ref() == Some(&value) {
        return accept_unchanged(Reply::Done);
    }
    // Another retention rule may apply now, so removals planned before are void.
    sandbox.changes = sandbox.changes.saturating_add(1);
    accept(
        Reply::Done,
        vec![save_sandbox(&id, &sandbox), Write::Put { key, value }],
    )
}
