//! The event log as the store keeps it: its messages and their limits. `proto/wire/events.proto`
//! defines them; [`crate::api::events`] has the events as users see them.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message;

pub use crate::messages::{
    AppendEvents, ClaimCursor, EventBatch, EventCursor, ExchangeHealth, NumberedEvent, ReadEvents,
    StoredEvent,
};
use crate::wire::WireError;

/// The log of a domain keeps so many events. Replicas must agree on it: a change needs a feature.
pub const KEPT_EVENTS: u64 = 100_000;
/// The most events of one [`AppendEvents`].
pub const MAX_APPENDED: usize = 256;
/// The most events of one page.
pub const MAX_PAGE: u32 = 1000;
/// The longest kind, and the longest subject, in bytes.
pub const MAX_TERM: usize = 64;
/// A claim of a cursor lasts so long.
pub const CLAIM_MS: u64 = 30_000;
const MAX_EVENT_BYTES: usize = 16 << 10;
const MAX_SUBJECTS: usize = 5;

/// Returns whether `kind` is the `wanted` kind or belongs to that group. An empty one wants all.
pub fn matches_kind(kind: &str, wanted: &str) -> bool {
    wanted.is_empty() || kind == wanted || find_group(kind) == wanted.trim_end_matches('.')
}

fn find_group(kind: &str) -> &str {
    kind.split_once('.').map_or(kind, |(group, _)| group)
}

/// Returns the term under which the log's index lists the group of a kind. No subject is like it.
pub fn name_group_term(kind: &str) -> String {
    format!(" {}", find_group(kind))
}

/// Returns the subject for a full name, which may be longer than a term.
pub fn name_subject(name: &str) -> String {
    if name.len() > MAX_TERM {
        return blake3::hash(name.as_bytes()).to_string();
    }
    name.to_owned()
}

impl StoredEvent {
    /// Fails if the store would refuse the event.
    pub fn check(&self) -> Result<(), WireError> {
        let subjects: Vec<&str> = self.subjects.split_whitespace().collect();
        let flaw = if self.id.len() != 16 {
            "the id of an event has 16 bytes"
        } else if self.kind.is_empty() || self.kind.len() > MAX_TERM {
            "the kind of an event has 1 to 64 bytes"
        } else if subjects.len() > MAX_SUBJECTS || subjects.iter().any(|s| s.len() > MAX_TERM) {
            "an event has at most 5 subjects of 64 bytes"
        } else if self.encoded_len() > MAX_EVENT_BYTES {
            "an event has at most 16 KiB"
        } else {
            return Ok(());
        };
        Err(WireError::Field(flaw))
    }

    /// Lists the terms under which the log's index has the event.
    pub fn list_terms(&self) -> BTreeSet<String> {
        let subjects = self.subjects.split_whitespace().map(str::to_owned);
        subjects.chain([name_group_term(&self.kind)]).collect()
    }
}

/// Encodes the field `events` of [`AppendEvents`].
pub fn join_events(events: &[StoredEvent]) -> Bytes {
    let encoded = events.iter().map(Message::encode_length_delimited_to_vec);
    encoded.flatten().collect()
}

/// Decodes and checks the output of [`join_events`].
pub fn split_events(mut bytes: Bytes) -> Result<Vec<StoredEvent>, WireError> {
    let mut events = Vec::new();
    while !bytes.is_empty() {
        if events.len() == MAX_APPENDED {
            return Err(WireError::Field("a request adds at most 256 events"));
        }
        let event = StoredEvent::decode_length_delimited(&mut bytes);
        let event = event.map_err(|e| WireError::Message(e.to_string()))?;
        event.check()?;
        events.push(event);
    }
    Ok(events)
}
