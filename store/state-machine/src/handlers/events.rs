//! The event logs of the domains, and the cursors of their webhooks, in the meta group.
//!
//! Events are numbered without a gap. Each new one beyond [`KEPT_EVENTS`] deletes the oldest.

use std::collections::BTreeSet;

use prost::Message;
use tidepool_proto::events::{
    AppendEvents, CLAIM_MS, ClaimCursor, EventCursor, KEPT_EVENTS, StoredEvent, split_events,
};
use tidepool_proto::{DomainId, ErrorKind};

use super::{HandlerResult, accept, accept_unchanged, refuse};
use crate::domain_scope::DomainScope;
use crate::keys;
use crate::kv::{KvRead, ReadError, Write};
use crate::records::{decode_number, encode_number};
use crate::reply::Reply;

fn load<M: Message + Default>(state: &dyn KvRead, key: &[u8]) -> Result<Option<M>, ReadError> {
    let decoded = state.get(key)?.map(|row| M::decode(&row[..])).transpose();
    decoded.map_err(|e| ReadError(format!("a record of the event log is damaged: {e}")))
}

/// Returns the number of a domain's newest event; 0 if it has none.
pub fn load_last_seq(state: &dyn KvRead, domain: &DomainId) -> Result<u64, ReadError> {
    let row = state.get(&keys::last_event(domain))?;
    row.map_or(Ok(0), |row| decode_number(&row))
}

/// Returns the number of the oldest event in a log that ends with `last`.
pub fn find_first_seq(last: u64) -> u64 {
    last.saturating_sub(KEPT_EVENTS) + 1
}

pub fn load_event(
    state: &dyn KvRead,
    domain: &DomainId,
    seq: u64,
) -> Result<Option<StoredEvent>, ReadError> {
    load(state, &keys::event(domain, seq))
}

pub fn load_cursor(
    state: &dyn KvRead,
    domain: &DomainId,
    name: &[u8],
) -> Result<Option<EventCursor>, ReadError> {
    load(state, &keys::event_cursor(domain, name))
}

/// Lists the keys of the empty rows by which an event is found.
fn list_index_keys(domain: &DomainId, seq: u64, event: &StoredEvent) -> Vec<Vec<u8>> {
    let terms = event.list_terms();
    let by_term = terms.iter().map(|term| keys::event_term(domain, term, seq));
    by_term.chain([keys::event_id(domain, &event.id)]).collect()
}

/// Adds the events whose ids are new.
pub(crate) fn append_events(
    state: &dyn KvRead,
    c: &AppendEvents,
    scope: &DomainScope,
) -> HandlerResult {
    let domain = &scope.owner();
    let mut seq = load_last_seq(state, domain)?;
    let (mut writes, mut ids) = (Vec::new(), BTreeSet::new());
    for event in split_events(c.events.clone())? {
        let is_logged = state.get(&keys::event_id(domain, &event.id))?.is_some();
        if is_logged || !ids.insert(event.id.clone()) {
            continue;
        }
        seq += 1;
        if let Some(old_seq) = seq.checked_sub(KEPT_EVENTS)
            && let Some(old) = load_event(state, domain, old_seq)?
        {
            let mut old_keys = list_index_keys(domain, old_seq, &old);
            old_keys.push(keys::event(domain, old_seq));
            writes.extend(old_keys.into_iter().map(|key| Write::Delete { key }));
        }
        for key in list_index_keys(domain, seq, &event) {
            let value = Vec::new();
            writes.push(Write::Put { key, value });
        }
        writes.push(Write::Put {
            key: keys::event(domain, seq),
            value: event.encode_to_vec(),
        });
    }
    if !writes.is_empty() {
        writes.push(Write::Put {
            key: keys::last_event(domain),
            value: encode_number(seq),
        });
    }
    accept(Reply::Done, writes)
}

/// Returns whether a cursor belongs to another host than `holder`.
pub fn is_held_by_other(cursor: &EventCursor, holder: &[u8], now_ms: u64) -> bool {
    cursor.holder != *holder && now_ms < cursor.until_ms
}

/// Gives a cursor to the sender and advances it, unless another host holds it.
pub(crate) fn claim_cursor(
    state: &dyn KvRead,
    c: &ClaimCursor,
    scope: &DomainScope,
    now_ms: u64,
) -> HandlerResult {
    if c.name.len() != 16 || c.holder.len() != 16 {
        let text = "the name and the holder of a cursor have 16 bytes each";
        return refuse(ErrorKind::Invalid, text);
    }
    let domain = &scope.owner();
    let last = load_last_seq(state, domain)?;
    let after = match load_cursor(state, domain, &c.name)? {
        Some(old) if is_held_by_other(&old, &c.holder, now_ms) => {
            return accept_unchanged(Reply::Done);
        }
        Some(old) => old.after.max(c.after.min(last)),
        None => last,
    };
    let cursor = EventCursor {
        after,
        holder: c.holder.clone(),
        until_ms: now_ms.saturating_add(CLAIM_MS),
    };
    let write = Write::Put {
        key: keys::event_cursor(domain, &c.name),
        value: cursor.encode_to_vec(),
    };
    accept(Reply::Done, vec![write])
}
