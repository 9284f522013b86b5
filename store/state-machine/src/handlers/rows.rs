//! Rows that hosts keep with a sandbox or a domain: writes, transactions and secrets.

use prost::Message;
use tidepool_proto::reservations::SEALED_ROWS;
use tidepool_proto::wire::MAX_RECORD;
use tidepool_proto::wire::request::WriteRow;
use tidepool_proto::{ErrorKind, RefusalReason, SandboxId};

use super::sandboxes::{load_owned_sandbox, save_sandbox};
use super::{
    HandlerResult, accept, check_len, check_name, parse_checkpoint_id, parse_sandbox_id, refuse,
};
use crate::domain_scope::DomainScope;
use crate::keys::{self, Table};
use crate::kv::{KvRead, ReadError, Write};
use crate::refusal::Refusal;
use crate::reply::Reply;

const MAX_ATTACHMENT: usize = 1 << 20;
/// Tells a checkpoint that a row keeps from one that an operator keeps, which no row may release.
const KEPT_BY_ROW: &[u8] = b"r";

pub(crate) fn write_domain_row(
    state: &dyn KvRead,
    c: &WriteRow,
    scope: &DomainScope,
) -> HandlerResult {
    let owner = keys::of_domain_rows(&scope.owner());
    check_sealed_row(state, &owner, c)?;
    let old = load_row(state, &owner, &c.key)?;
    accept(Reply::Done, replace_row(&owner, &old, c)?)
}

/// Refuses a sealed row of reservations for a team whose reservations the store sums up.
fn check_sealed_row(state: &dyn KvRead, owner: &[u8], c: &WriteRow) -> Result<(), Refusal> {
    let team = (c.key.strip_prefix(SEALED_ROWS)).and_then(|rest| rest.strip_suffix('/'));
    if let Some(team) = team.filter(|_| !c.value.is_empty())
        && state.get(&keys::reserved_sums(owner, team))?.is_some()
    {
        // A host of release 0.6 would repeat a conflict for ever.
        let text = format!("newer hosts count the quota of team {team}; upgrade this host");
        return Err(Refusal {
            reason: Some(RefusalReason::OtherReservations),
            ..Refusal::new(ErrorKind::Unavailable, text)
        });
    }
    Ok(())
}

pub(crate) fn write_sandbox_row(
    state: &dyn KvRead,
    c: &WriteRow,
    scope: &DomainScope,
) -> HandlerResult {
    let id = parse_sandbox_id(&c.sandbox)?;
    let mut sandbox = load_owned_sandbox(state, &id, scope, c.epoch)?;
    let owner = keys::of_sandbox(Table::SandboxRow, &id);
    let old = load_row(state, &owner, &c.key)?;
    let mut writes = replace_row(&owner, &old, c)?;
    if old.checkpoint != c.checkpoint {
        writes.extend(move_keep(state, &id, &old, c)?);
        // A removal that was decided before must fail.
        sandbox.changes = sandbox.changes.saturating_add(1);
        writes.push(save_sandbox(&id, &sandbox));
    }
    writes.push(put(owner, Vec::new()));
    accept(Reply::Done, writes)
}

fn put(key: Vec<u8>, value: Vec<u8>) -> Write {
    Write::Put { key, value }
}

/// A missing row has version 0.
pub(super) fn load_row(state: &dyn KvRead, owner: &[u8], key: &str) -> Result<WriteRow, ReadError> {
    let stored = state.get(&keys::row(owner, key))?.unwrap_or_default();
    WriteRow::decode(&*stored).map_err(|e| ReadError(format!("row {key} is damaged: {e}")))
}

fn replace_row(owner: &[u8], old: &WriteRow, c: &WriteRow) -> Result<Vec<Write>, Refusal> {
    check_name(&c.key, "a row")?;
    check_len(c.value.len(), MAX_RECORD, "a row")?;
    check_len(
        c.attachment.len(),
        MAX_ATTACHMENT,
        "the attachment of a row",
    )?;
    check_len(
        c.checkpoint.len(),
        if c.value.is_empty() { 0 } else { 32 },
        "the checkpoint of a row",
    )?;
    let is_repeated = c.version == old.version && c.value == old.value;
    if c.version <= old.version && !is_repeated {
        let text = format!("row {} has changed meanwhile; try again", c.key);
        return refuse(ErrorKind::Conflict, text);
    }
    let (key, attached) = (
        keys::row(owner, &c.key),
        keys::row_attachment(owner, &c.key),
    );
    if c.value.is_empty() {
        return Ok([key, attached].map(|key| Write::Delete { key }).into());
    }
    let row = WriteRow {
        key: c.key.clone(),
        version: c.version,
        value: c.value.clone(),
        checkpoint: c.checkpoint.clone(),
        ..WriteRow::default()
    };
    let mut writes = vec![put(key, row.encode_to_vec())];
    if !c.attachment.is_empty() {
        writes.push(put(attached, c.attachment.to_vec()));
    }
    Ok(writes)
}

fn move_keep(
    state: &dyn KvRead,
    id: &SandboxId,
    old: &WriteRow,
    new: &WriteRow,
) -> Result<Vec<Write>, Refusal> {
    let mut writes = Vec::new();
    if !old.checkpoint.is_empty() {
        let key = keys::keep(id, &parse_checkpoint_id(&old.checkpoint)?);
        if state.get(&key)?.as_deref() == Some(KEPT_BY_ROW) {
            writes.push(Write::Delete { key });
        }
    }
    if !new.checkpoint.is_empty() {
        let checkpoint = parse_checkpoint_id(&new.checkpoint)?;
        if state.get(&keys::checkpoint(id, &checkpoint))?.is_none() {
            let text = format!("sandbox {id} has no checkpoint {checkpoint}");
            return refuse(ErrorKind::NotFound, text);
        }
        let key = keys::keep(id, &checkpoint);
        if state.get(&key)?.is_none() {
            writes.push(put(key, KEPT_BY_ROW.into()));
        }
    }
    Ok(writes)
}
