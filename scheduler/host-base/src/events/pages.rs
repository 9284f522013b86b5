//! Reads pages of the event log, and opens their events. `EventLog::read_page` calls this.

use std::sync::Arc;

use tidepool_proto::api::events::{EventPage, LoggedEvent, OWN_ACTOR};
use tidepool_proto::events::{EventBatch, MAX_PAGE, NumberedEvent, ReadEvents, StoredEvent};
use tidepool_proto::sealed::SealedRecord;

use crate::error::{HostError, Result};
use crate::store::transfer::Store;
use crate::teams::Team;

/// A checked choice of events. Empty filters choose all.
#[derive(Debug, Clone, Default)]
pub struct PageRequest {
    /// Without it, the page has the newest events.
    pub after: Option<u64>,
    pub before: Option<u64>,
    pub limit: u32,
    /// The name or the whole id of a sandbox, or the prefix of a team.
    pub subject: String,
    pub team: Option<Arc<Team>>,
    pub kind: String,
    pub label: Option<(String, String)>,
    pub for_operators: bool,
}

pub(super) async fn read_page(store: &Store, request: &PageRequest) -> Result<EventPage> {
    let Some((key, value)) = &request.label else {
        return read_indexed(store, request).await;
    };
    // Labels are sealed, so the store has no index of them.
    let has_label = |event: &LoggedEvent| event.labels.get(key) == Some(value);
    let (mut part, limit) = (request.clone(), request.limit as usize);
    part.limit = MAX_PAGE;
    let mut page = EventPage::default();
    while page.events.len() < limit {
        let read = read_indexed(store, &part).await?;
        page.missed += read.missed;
        page.next_after = page.next_after.max(read.next_after);
        page.next_before = read.next_before;
        let found = read.events.into_iter().filter(has_label);
        let has_more = if let Some(after) = &mut part.after {
            page.events.extend(found);
            std::mem::replace(after, read.next_after) < read.next_after
        } else {
            page.events.splice(..0, found);
            part.before = read.next_before;
            part.before.is_some()
        };
        if !has_more {
            break;
        }
    }
    let surplus = page.events.len().saturating_sub(limit);
    if surplus > 0 && request.after.is_some() {
        page.next_after = page.events[limit].seq - 1;
        page.events.truncate(limit);
    } else if surplus > 0 {
        page.next_before = Some(page.events[surplus - 1].seq + 1);
        page.events.drain(..surplus);
    }
    Ok(page)
}

/// Reads a page by all filters but the label.
async fn read_indexed(store: &Store, request: &PageRequest) -> Result<EventPage> {
    let range = ReadEvents {
        domain: String::new(),
        after: request.after,
        before: request.before.map_or(0, |before| before.max(1)),
        limit: request.limit,
        subject: request.subject.clone(),
        kind: request.kind.clone(),
        for_operators: request.for_operators,
    };
    let mut page = match request.after {
        Some(after) => read_forward(store, range, after).await?,
        None => read_backward(store, range).await?,
    };
    if let Some(team) = &request.team {
        let name = Some(&team.info.name);
        page.events
            .retain(|event| event.team.as_ref() == name && event.seq > team.events_after);
    }
    Ok(page)
}

/// Returns the number of the newest event that a request can get.
fn find_end(range: &ReadEvents, batch: &EventBatch) -> u64 {
    (batch.last).min(range.before.checked_sub(1).unwrap_or(u64::MAX))
}

async fn read_forward(store: &Store, mut range: ReadEvents, after: u64) -> Result<EventPage> {
    let mut page = EventPage {
        next_after: after,
        ..EventPage::default()
    };
    loop {
        range.after = Some(page.next_after);
        let batch = store.client.read_events(range.clone()).await?;
        if page.next_after > batch.last {
            return Err(HostError::invalid(format!(
                "the event log ends at {}, so nothing can follow {after}; that number may be from \
                 another cluster or domain",
                batch.last
            )));
        }
        page.missed += batch.first.saturating_sub(page.next_after + 1);
        page.next_after = match batch.next {
            0 => find_end(&range, &batch).max(page.next_after),
            next => next - 1,
        };
        range.limit = range.limit.saturating_sub(batch.events.len() as u32);
        (page.events).extend(batch.events.iter().map(|event| open_event(store, event)));
        if batch.next == 0 || range.limit == 0 {
            return Ok(page);
        }
    }
}

async fn read_backward(store: &Store, mut range: ReadEvents) -> Result<EventPage> {
    let mut page = EventPage::default();
    loop {
        let batch = store.client.read_events(range.clone()).await?;
        page.next_after = page.next_after.max(find_end(&range, &batch));
        page.next_before = (batch.next > 0).then(|| batch.next + 1);
        range.before = batch.next + 1;
        range.limit = range.limit.saturating_sub(batch.events.len() as u32);
        (page.events).extend(batch.events.iter().map(|event| open_event(store, event)));
        if batch.next == 0 || range.limit == 0 {
            page.events.reverse();
            return Ok(page);
        }
    }
}

/// An event that cannot be opened keeps its place, so that it hides no other one.
fn open_event(store: &Store, numbered: &NumberedEvent) -> LoggedEvent {
    let seq = numbered.seq;
    let stored = numbered.event.as_ref();
    match stored.and_then(|stored| decode_event(store, stored)) {
        Some(event) => LoggedEvent { seq, ..event },
        None => LoggedEvent {
            seq,
            kind: "event.unreadable".into(),
            actor: OWN_ACTOR.into(),
            message: format!("event {seq} is damaged, or another key of the domain sealed it"),
            ..LoggedEvent::default()
        },
    }
}

fn decode_event(store: &Store, stored: &StoredEvent) -> Option<LoggedEvent> {
    let mut event: LoggedEvent;
    if stored.sealed {
        let json = SealedRecord::decode(&stored.body).ok()?.open(&store.key);
        event = serde_json::from_slice(&json.ok()?).ok()?;
    } else {
        event = serde_json::from_slice(&stored.body).ok()?;
        // A store node wrote it, and must not put it down to a person.
        event.actor = OWN_ACTOR.into();
    }
    event.id = hex::encode(&stored.id);
    Some(event)
}
