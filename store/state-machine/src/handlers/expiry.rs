//! Notes the ages of records, and deletes expired ones. [`crate::expiry`] has the decisions.
//!
//! Each deletion names the state on which it was decided, and is refused if that has changed.

use tidepool_proto::api::space::UsageKind;
use tidepool_proto::turn::TurnHeader;
use tidepool_proto::wire::{MAX_NAMES, request};
use tidepool_proto::{ErrorKind, GcRound, SandboxId, TurnNo};

use super::checkpoints::load_existing;
use super::gc::load_gc_state;
use super::images::remove_image;
use super::sandboxes::{load_owned_sandbox, load_sandbox, remove_sandbox};
use super::{HandlerResult, accept, accept_unchanged, parse_sandbox_id, refuse};
use crate::bugs::{Bug, is_armed};
use crate::command::op;
use crate::domain_scope::DomainScope;
use crate::expiry::{Ages, Stop, is_turn_needed};
use crate::keys::{self, Table};
use crate::kv::{KvRead, ReadError, Write};
use crate::records::{SandboxState, Tombstone};
use crate::refusal::Refusal;
use crate::reply::Reply;
use crate::rest::{Rest, find_gateway_kind};

fn update_ages(state: &dyn KvRead, key: Vec<u8>, change: impl FnOnce(&mut Ages)) -> HandlerResult {
    let old = Ages::load(state, &key)?;
    let mut new = old.clone();
    change(&mut new);
    if new == old {
        return accept_unchanged(Reply::Done);
    }
    let value = new.encode();
    accept(Reply::Done, vec![Write::Put { key, value }])
}

fn check_unedited(id: &SandboxId, sandbox: &SandboxState, edits: u64) -> Result<(), Refusal> {
    if sandbox.count_edits() == edits || is_armed(Bug::StaleRetention) {
        return Ok(());
    }
    refuse(
        ErrorKind::Conflict,
        format!("the history of sandbox {id} has changed since its expiry was planned"),
    )
}

pub(crate) fn mark_turn(state: &dyn KvRead, c: &op::MarkTurn, now_ms: u64) -> HandlerResult {
    let id = parse_sandbox_id(&c.sandbox)?;
    let sandbox = load_existing(state, &id)?;
    update_ages(state, keys::sandbox_ages(&id), |ages| {
        if sandbox.turns > 0 {
            ages.add_mark(sandbox.last_turn.0, now_ms);
        }
    })
}

pub(crate) fn expire_turns(state: &dyn KvRead, c: &op::ExpireTurns) -> HandlerResult {
    let id = parse_sandbox_id(&c.sandbox)?;
    if c.turns.len() > MAX_NAMES {
        let text = format!(
            "{} turns to expire; the limit is {MAX_NAMES}",
            c.turns.len()
        );
        return refuse(ErrorKind::Invalid, text);
    }
    let sandbox = load_existing(state, &id)?;
    check_unedited(&id, &sandbox, c.edits)?;
    let mut writes = Vec::new();
    for turn in c.turns.iter().copied().map(TurnNo) {
        let key = keys::turn(&id, turn);
        let Some(record) = state.get(&key)? else {
            continue;
        };
        if is_turn_needed(state, &id, &sandbox, turn)? {
            continue;
        }
        let header = TurnHeader::decode(&record).map_err(ReadError::from)?;
        writes.push(Write::Delete { key });
        if !header.key.is_empty() {
            let key = keys::idempotency(&id, &header.key);
            writes.push(Write::Delete { key });
        }
    }
    accept(Reply::Done, writes)
}

pub(crate) fn mark_stopped(
    state: &dyn KvRead,
    c: &request::MarkStopped,
    scope: &DomainScope,
    now_ms: u64,
) -> HandlerResult {
    let id = parse_sandbox_id(&c.sandbox)?;
    let sandbox = load_owned_sandbox(state, &id, scope, c.epoch)?;
    update_ages(state, keys::sandbox_ages(&id), |ages| {
        ages.stop = Some(Stop {
            epoch: sandbox.epoch,
            turns: sandbox.turns,
            at_ms: ages.find_stop_time(&sandbox).unwrap_or(now_ms),
        });
    })
}

/// Replies like a removal, so that the proposer can release the name.
pub(crate) fn expire_sandbox(state: &dyn KvRead, c: &op::ExpireSandbox) -> HandlerResult {
    expire_resting(state, c, |rest| rest.kind == UsageKind::Stopped)
}

/// A repeated mark keeps the time of the first.
pub(crate) fn mark_asleep(
    state: &dyn KvRead,
    c: &request::MarkAsleep,
    scope: &DomainScope,
    now_ms: u64,
) -> HandlerResult {
    let id = parse_sandbox_id(&c.sandbox)?;
    let sandbox = load_owned_sandbox(state, &id, scope, c.epoch)?;
    if sandbox.meta_version != c.version {
        let text = format!("sandbox {id} has changed since its sleep was seen");
        return refuse(ErrorKind::Conflict, text);
    }
    if Rest::load(state, &id, &sandbox)?.is_some() {
        return accept_unchanged(Reply::Done);
    }
    update_ages(state, keys::idle_ages(&id), |ages| {
        ages.marks.clear();
        ages.add_mark(sandbox.meta_version, now_ms);
        ages.stop = Some(Stop {
            epoch: sandbox.epoch,
            turns: sandbox.turns,
            at_ms: now_ms,
        });
    })
}

/// Applies the command of release 0.7, which has no agreed time.
pub(crate) fn mark_use(state: &dyn KvRead, c: &op::MarkUse, now_ms: u64) -> HandlerResult {
    let id = parse_sandbox_id(&c.sandbox)?;
    if find_gateway_kind(&load_existing(state, &id)?).is_none() {
        return accept_unchanged(Reply::Done);
    }
    update_ages(state, keys::idle_ages(&id), |ages| {
        let last_ms = ages.marks.last().map_or(0, |mark| mark.at_ms);
        *ages = Ages::default();
        ages.add_mark(0, last_ms.max(now_ms.saturating_add(c.lasts_ms)));
    })
}

/// As [`expire_sandbox`], for a sleeping sandbox, a snapshot or a part of a template.
pub(crate) fn expire_idle(state: &dyn KvRead, c: &op::ExpireSandbox) -> HandlerResult {
    expire_resting(state, c, |_| true)
}

fn expire_resting(
    state: &dyn KvRead,
    c: &op::ExpireSandbox,
    is_meant: fn(&Rest) -> bool,
) -> HandlerResult {
    let id = parse_sandbox_id(&c.sandbox)?;
    let sandbox = load_sandbox(state, &id)?;
    if let Some(sandbox) = &sandbox {
        check_unedited(&id, sandbox, c.edits)?;
        let rest = Rest::load(state, &id, sandbox)?.filter(is_meant);
        if rest.and_then(|rest| rest.since_ms) != Some(c.stopped_ms) {
            let text = format!("sandbox {id} was used since its expiry was planned");
            return refuse(ErrorKind::Conflict, text);
        }
    }
    let removal = request::RemoveSandbox {
        id: c.sandbox.clone(),
        epoch: sandbox.map_or(0, |sandbox| sandbox.epoch.0),
    };
    remove_sandbox(state, &removal, &DomainScope::All)
}

pub(crate) fn mark_round(state: &dyn KvRead, now_ms: u64) -> HandlerResult {
    let round = load_gc_state(state)?.round;
    update_ages(state, keys::round_ages(), |ages| {
        ages.add_mark(round.0, now_ms);
    })
}

/// Deletes tombstones, and the rows that no collection has purged yet: without their tombstone,
/// they would count as roots.
pub(crate) fn expire_tombstones(state: &dyn KvRead, c: &op::ExpireTombstones) -> HandlerResult {
    let (ids, rest) = c.sandboxes.as_chunks::<16>();
    if !rest.is_empty() {
        let text = format!(
            "{} bytes of sandbox ids: not a multiple of 16",
            c.sandboxes.len()
        );
        return refuse(ErrorKind::Invalid, text);
    }
    let before = load_gc_state(state)?.fence.min(GcRound(c.before_round));
    let mut writes = Vec::new();
    for id in ids.iter().map(|id| SandboxId(*id)) {
        let key = keys::tombstone(&id);
        if let Some(row) = state.get(&key)?
            && Tombstone::decode(&row)?.removed < before
        {
            writes.push(Write::Delete { key });
            for table in [Table::Manifest, Table::Turn] {
                let prefix = keys::of_sandbox(table, &id);
                writes.push(Write::DeletePrefix { prefix });
            }
        }
    }
    accept(Reply::Done, writes)
}

pub(crate) fn mark_image(state: &dyn KvRead, c: &op::MarkImage, now_ms: u64) -> HandlerResult {
    let key = keys::image_ages(&c.name);
    if c.forget || state.get(&keys::image(&c.name))?.is_none() {
        let has_row = state.get(&key)?.is_some();
        let writes = Vec::from_iter(has_row.then_some(Write::Delete { key }));
        return accept(Reply::Done, writes);
    }
    update_ages(state, key, |ages| {
        ages.marks.clear();
        ages.add_mark(0, now_ms);
    })
}

pub(crate) fn expire_image(state: &dyn KvRead, c: &op::ExpireImage) -> HandlerResult {
    let ages = Ages::load(state, &keys::image_ages(&c.name))?;
    if ages.marks.last().map(|mark| mark.at_ms) != Some(c.used_ms) {
        let text = format!(
            "image {:.80} was used or removed since its expiry was planned",
            c.name
        );
        return refuse(ErrorKind::Conflict, text);
    }
    let name = c.name.clone();
    remove_image(state, &request::Image { name }, &DomainScope::All)
}
