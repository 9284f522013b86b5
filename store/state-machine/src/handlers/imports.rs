//! Sandboxes that come back from a backup, with their ids and histories.
//!
//! An unfinished import looks like an unfinished creation: it has no turns and no head, so nothing
//! starts from an older state of it. Its rows are roots of the collection already.

use std::collections::BTreeSet;

use tidepool_proto::history::{HistoryRow, MAX_IMPORT_BYTES, decode_rows, list_roots};
use tidepool_proto::manifest::Manifest;
use tidepool_proto::turn::TurnHeader;
use tidepool_proto::wire::{MAX_RECORD, array, request};
use tidepool_proto::{CheckpointId, Epoch, ErrorKind, GcRound, SandboxId, TurnNo};

use super::gc::{check_fence, load_gc_state};
use super::sandboxes::{load_owned_sandbox, load_sandbox, remove_rows, save_sandbox};
use super::{
    HandlerResult, accept, accept_unchanged, check_len, check_name, parse_sandbox_id, refuse,
};
use crate::domain_scope::DomainScope;
use crate::keys::{self, Table};
use crate::kv::{KvRead, ReadError, Write};
use crate::records::{ManifestRow, SandboxState, Tombstone, encode_number};
use crate::refusal::Refusal;
use crate::reply::Reply;
use crate::retention::{decode_labels, encode_labels};

const HISTORY: [Table; 5] = [
    Table::Turn,
    Table::Key,
    Table::Manifest,
    Table::Checkpoint,
    Table::Keep,
];

fn invalid(e: impl ToString) -> Refusal {
    Refusal::new(ErrorKind::Invalid, e.to_string())
}

pub(crate) fn import_sandbox(
    state: &dyn KvRead,
    c: &request::ImportSandbox,
    scope: &DomainScope,
) -> HandlerResult {
    let id = parse_sandbox_id(&c.id)?;
    check_name(&c.name, "a sandbox")?;
    check_len(c.meta.len(), MAX_RECORD, "the metadata of a sandbox")?;
    let labels = decode_labels(&c.labels).map_err(invalid)?;
    let token = array::<16>(&c.token, "the token of an import must have 16 bytes")?;
    if token == [0; 16] || c.epoch == 0 {
        return Err(invalid(
            "the token and the epoch of an import must not be 0",
        ));
    }
    let mut epoch = Epoch(c.epoch);
    if let Some(old) = load_sandbox(state, &id)? {
        let is_same = old.name == c.name && scope.includes(&old.domain);
        if is_same && old.token == token {
            return accept_unchanged(Reply::Epoch(old.epoch));
        }
        if !is_same || old.turns > 0 {
            return refuse(ErrorKind::Conflict, format!("sandbox {id} already exists"));
        }
        // The higher epoch fences the unfinished import.
        epoch = epoch.max(Epoch(old.epoch.0.saturating_add(1)));
    }
    check_removal_collected(state, &id)?;
    let sandbox = SandboxState {
        domain: scope.owner(),
        name: c.name.clone(),
        epoch,
        token,
        turns: 0,
        last_turn: TurnNo(0),
        head: None,
        meta_version: 1,
        changes: 0,
    };
    let mut writes = Vec::from(HISTORY.map(|table| Write::DeletePrefix {
        prefix: keys::of_sandbox(table, &id),
    }));
    writes.extend(remove_rows(state, &id)?);
    let stale = [keys::tombstone(&id), keys::labels(&id)];
    writes.extend(stale.map(|key| Write::Delete { key }));
    writes.push(save_sandbox(&id, &sandbox));
    writes.push(put(keys::meta(&id), c.meta.to_vec()));
    if !labels.is_empty() {
        writes.push(put(keys::labels(&id), encode_labels(&labels)));
    }
    accept(Reply::Epoch(epoch), writes)
}

/// Refuses an id whose old rows a fork may still be reading.
fn check_removal_collected(state: &dyn KvRead, id: &SandboxId) -> Result<(), Refusal> {
    match state.get(&keys::tombstone(id))? {
        Some(row) if Tombstone::decode(&row)?.removed >= load_gc_state(state)?.fence => {
            Err(Refusal::upload_again(format!(
                "sandbox {id} was removed since the last collection; run `tidepool gc run`, then \
                 try again"
            )))
        }
        _ => Ok(()),
    }
}

pub(crate) fn import_history(
    state: &dyn KvRead,
    c: &request::ImportHistory,
    scope: &DomainScope,
) -> HandlerResult {
    let id = parse_sandbox_id(&c.sandbox)?;
    check_len(c.rows.len(), MAX_IMPORT_BYTES, "a part of a history")?;
    let rows = decode_rows(&c.rows).map_err(invalid)?;
    // An unreadable row would stop every collection.
    let roots = list_roots(&rows).map_err(invalid)?;
    let mut sandbox = load_owned_sandbox(state, &id, scope, c.epoch)?;
    if sandbox.turns > 0 {
        if (sandbox.turns, sandbox.last_turn.0) == (c.turns, c.last_turn) {
            return accept_unchanged(Reply::Done);
        }
        let text = format!("sandbox {id} has turns, so it takes no imported ones");
        return refuse(ErrorKind::Conflict, text);
    }
    if !roots.is_empty() {
        check_fence(&load_gc_state(state)?, GcRound(c.round))?;
    }
    if c.turns == 0 {
        return accept(Reply::Done, save_rows(state, &id, &rows)?);
    }
    if !rows.is_empty() {
        return Err(invalid("the end of an import must have no rows"));
    }
    sandbox.last_turn = TurnNo(c.last_turn);
    sandbox.head = Some(find_head(state, &id, sandbox.last_turn)?);
    sandbox.turns = c.turns;
    // One more, so that no plan made during the import applies.
    sandbox.changes = sandbox.changes.saturating_add(c.turns).saturating_add(1);
    accept(Reply::Done, vec![save_sandbox(&id, &sandbox)])
}

fn save_rows(
    state: &dyn KvRead,
    id: &SandboxId,
    rows: &[HistoryRow],
) -> Result<Vec<Write>, Refusal> {
    let (mut writes, mut new_checkpoints) = (Vec::new(), BTreeSet::new());
    for row in rows {
        match row {
            HistoryRow::Turn(record) => {
                let header = TurnHeader::decode(record).map_err(invalid)?;
                writes.push(put(keys::turn(id, header.turn), record.clone()));
                if !header.key.is_empty() {
                    let key = keys::idempotency(id, &header.key);
                    writes.push(put(key, encode_number(header.turn.0)));
                }
            }
            HistoryRow::Checkpoint {
                turn,
                is_kept,
                manifest,
            } => {
                let row = ManifestRow {
                    removed: None,
                    id: Manifest::id_of(manifest),
                    manifest,
                };
                let key = keys::manifest(id, *turn);
                // Two checkpoints of one turn would leave the first without its manifest.
                let is_other = match state.get(&key)? {
                    Some(old) => ManifestRow::decode(&old)?.id != row.id,
                    None => !new_checkpoints.insert(*turn),
                };
                if is_other {
                    return Err(invalid(format!("turn {turn} has two checkpoints")));
                }
                writes.push(put(key, row.encode()));
                writes.push(put(keys::checkpoint(id, &row.id), encode_number(turn.0)));
                if *is_kept {
                    writes.push(put(keys::keep(id, &row.id), Vec::new()));
                }
            }
        }
    }
    Ok(writes)
}

/// Returns the checkpoint of the last turn. Both must have been imported.
fn find_head(state: &dyn KvRead, id: &SandboxId, last: TurnNo) -> Result<CheckpointId, Refusal> {
    let lacks = |part: &str| invalid(format!("the import of sandbox {id} lacks {part} {last}"));
    let record = state.get(&keys::turn(id, last))?;
    let record = record.ok_or_else(|| lacks("its last turn"))?;
    let header = TurnHeader::decode(&record).map_err(ReadError::from)?;
    match state.get(&keys::checkpoint(id, &header.checkpoint))? {
        Some(_) => Ok(header.checkpoint),
        None => Err(lacks("the checkpoint of its last turn")),
    }
}

fn put(key: Vec<u8>, value: Vec<u8>) -> Write {
    Write::Put { key, value }
}
