//! Requests about the event log. The leader of the meta group answers them.
//!
//! `Api::dispatch` calls the handlers, and `Node::start` spawns [`keep_writing_own_events`].

use std::ops::RangeInclusive;
use std::sync::Arc;

use tidepool_proto::events::{
    AppendEvents, ClaimCursor, EventBatch, MAX_PAGE, MAX_TERM, NumberedEvent, ReadEvents,
    StoredEvent, matches_kind, name_group_term, split_events,
};
use tidepool_proto::wire::response;
use tidepool_proto::{DomainId, GroupId};
use tidepool_store_state_machine::events::{
    find_first_seq, is_held_by_other, load_cursor, load_event, load_last_seq,
};
use tidepool_store_state_machine::{Command, DomainScope, keys, op};

use super::{DONE, OperationResult, choose_domain};
use crate::context::NodeContext;
use crate::replication::driver::now_ms;
use crate::request_error::RequestError;

/// The most events that one request looks at.
const MAX_SCANNED: u64 = 2048;
/// A response ends once it has so many bytes.
const BATCH_BYTES: usize = 1 << 20;

/// Runs until the task is aborted.
pub(crate) async fn keep_writing_own_events(context: Arc<NodeContext>) {
    let append = |batch| {
        let context = context.clone();
        async move {
            let appended = append_events(&context, DomainScope::All, batch).await;
            appended.map(drop)
        }
    };
    context.events.keep_writing(append).await;
}

pub(super) async fn append_events(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: AppendEvents,
) -> OperationResult {
    let scope = DomainScope::Only(choose_domain(&scope, &r.domain)?);
    // Refused here, a request that is too long never gets into the raft log.
    split_events(r.events.clone())?;
    let domain = String::new();
    let command = Command::from(op::Op::AppendEvents(AppendEvents { domain, ..r }));
    (context.propose_adding(GroupId::META, command.within(&scope))).await?;
    Ok(DONE)
}

pub(super) async fn claim_cursor(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: ClaimCursor,
) -> OperationResult {
    let domain = choose_domain(&scope, &r.domain)?;
    if r.name.len() != 16 || r.holder.len() != 16 {
        let text = "the name and the holder of a cursor have 16 bytes each";
        return Err(RequestError::invalid(text));
    }
    let (scope, name) = (DomainScope::Only(domain.clone()), r.name.clone());
    let read = move |context: &NodeContext| Ok(load_cursor(&context.meta(), &domain, &name)?);
    // All hosts ask. Only those that may get the cursor write to the raft log.
    let mut cursor = context.read_group(GroupId::META, read.clone()).await?;
    if !(cursor.as_ref()).is_some_and(|cursor| is_held_by_other(cursor, &r.holder, now_ms())) {
        let domain = String::new();
        let command = Command::from(op::Op::ClaimCursor(ClaimCursor { domain, ..r }));
        // It replaces a row, and events matter most when a disk is full.
        (context.propose_deleting(GroupId::META, command.within(&scope))).await?;
        cursor = context.read_group(GroupId::META, read).await?;
    }
    Ok(response::Op::EventCursor(cursor.unwrap_or_default()))
}

pub(super) async fn read_events(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: ReadEvents,
) -> OperationResult {
    let domain = choose_domain(&scope, &r.domain)?;
    if r.limit > MAX_PAGE || r.subject.len() > MAX_TERM || r.kind.len() > MAX_TERM {
        return Err(RequestError::invalid(format!(
            "a page has at most {MAX_PAGE} events, and a filter at most {MAX_TERM} bytes"
        )));
    }
    let read = move |context: &NodeContext| read_batch(context, &domain, &r);
    let batch = context.read_group(GroupId::META, read).await?;
    Ok(response::Op::EventBatch(batch))
}

fn read_batch(
    context: &NodeContext,
    domain: &DomainId,
    r: &ReadEvents,
) -> Result<EventBatch, RequestError> {
    let meta = context.meta();
    let last = load_last_seq(&meta, domain)?;
    let low = find_first_seq(last).max(r.after.unwrap_or(0).saturating_add(1));
    let high = last.min(r.before.checked_sub(1).unwrap_or(u64::MAX));
    let (mut events, mut next) = (Vec::new(), 0);
    if r.limit > 0 && low <= high {
        let candidates;
        (candidates, next) = list_candidates(context, domain, r, low..=high)?;
        let (mut bytes, mut damaged) = (0, 0);
        for seq in candidates {
            if events.len() == r.limit as usize || bytes >= BATCH_BYTES {
                next = seq;
                break;
            }
            let event = match context.skip_damaged(load_event(&meta, domain, seq), &mut damaged) {
                None => None,
                Some(Some(event)) if is_wanted(&event, r) => Some(event),
                Some(_) => continue,
            };
            bytes += event.as_ref().map_or(0, |event| event.body.len());
            events.push(NumberedEvent { seq, event });
        }
    }
    Ok(EventBatch {
        events,
        // Read again, so that it tells of events that were deleted during the scan.
        first: find_first_seq(load_last_seq(&meta, domain)?),
        last,
        next,
    })
}

fn is_wanted(event: &StoredEvent, r: &ReadEvents) -> bool {
    matches_kind(&event.kind, &r.kind) && (r.for_operators || !event.for_operators)
}

/// Lists the numbers to look at, in the request's direction. Also returns the first number beyond
/// them; 0 if they cover the range.
fn list_candidates(
    context: &NodeContext,
    domain: &DomainId,
    r: &ReadEvents,
    range: RangeInclusive<u64>,
) -> Result<(Vec<u64>, u64), RequestError> {
    let (low, high) = range.into_inner();
    if r.after.is_some() {
        // The index is sorted backward, so a forward read takes a window of it.
        let top = high.min(low + MAX_SCANNED - 1);
        let mut seqs = list_newest(context, domain, r, low..=top, MAX_SCANNED as usize)?;
        seqs.reverse();
        return Ok((seqs, if top < high { top + 1 } else { 0 }));
    }
    let most = (2 * r.limit as usize).max(256);
    let seqs = list_newest(context, domain, r, low..=high, most)?;
    let lowest = seqs.get(most - 1).filter(|seq| **seq > low);
    let next = lowest.map_or(0, |seq| seq - 1);
    Ok((seqs, next))
}

/// Lists the highest numbers of a range that the request's subject or group has, newest first.
fn list_newest(
    context: &NodeContext,
    domain: &DomainId,
    r: &ReadEvents,
    range: RangeInclusive<u64>,
    most: usize,
) -> Result<Vec<u64>, RequestError> {
    let term = match (r.subject.as_str(), r.kind.as_str()) {
        ("", "") => return Ok(range.rev().take(most).collect()),
        ("", kind) => name_group_term(kind),
        (subject, _) => subject.to_owned(),
    };
    let prefix = keys::of_event_term(domain, &term);
    let from = keys::event_term(domain, &term, *range.end());
    let mut seqs = Vec::new();
    (context.db).scan_state(GroupId::META, &prefix, &from, |key, _| {
        let seq = keys::seq_of_event_term(key).filter(|seq| range.contains(seq));
        seqs.extend(seq);
        seq.is_some() && seqs.len() < most
    })?;
    Ok(seqs)
}
