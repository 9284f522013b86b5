//! Events on their way into the log. A host and a store node each have one [`EventQueue`], which
//! writes in batches and keeps its events while the store is away.

use std::collections::VecDeque;
use std::fmt::Display;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use tidepool_proto::api::events::{EventStep, LoggedEvent, OWN_ACTOR};
use tidepool_proto::api::health::{Condition, ConditionKind};
use tidepool_proto::events::{AppendEvents, MAX_APPENDED, StoredEvent, join_events, name_subject};
use tidepool_proto::labels::Labels;
use tidepool_proto::teams::{find_team, qualify};
use tidepool_proto::{DomainId, DomainKey, SandboxId};
use tokio::sync::{Notify, watch};

/// Further events are dropped.
const MAX_WAITING: usize = 10_000;
/// A batch ends once it has so many bytes. Leases are renewed through the same raft group.
const BATCH_BYTES: usize = 128 << 10;
/// Messages and details are cut after so many characters.
const MAX_TEXT_CHARS: usize = 500;
/// The labels of a creation always fit.
const MAX_LABELS_JSON: usize = 9 << 10;
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(5);
/// Events that have waited so long are a condition.
const LONG_DELAY: Duration = Duration::from_secs(60);

fn cut_text(text: impl Display) -> String {
    let text = text.to_string();
    match text.char_indices().nth(MAX_TEXT_CHARS) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}

/// An event that is being described.
#[derive(Debug, Clone)]
#[must_use]
pub struct NewEvent {
    id: [u8; 16],
    event: LoggedEvent,
    subjects: Vec<String>,
    for_operators: bool,
}

impl NewEvent {
    /// Describes something that has just happened, and that no request asked for.
    pub fn new(kind: &str, message: impl Display) -> Self {
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        Self {
            id: rand::random(),
            event: LoggedEvent {
                time_ms: now.map_or(0, |now| now.as_millis() as u64),
                kind: kind.to_owned(),
                actor: OWN_ACTOR.to_owned(),
                message: cut_text(message),
                ..LoggedEvent::default()
            },
            subjects: Vec::new(),
            for_operators: false,
        }
    }

    pub fn by(mut self, actor: &str) -> Self {
        self.event.actor = cut_text(actor);
        self
    }

    /// Names its host, unless it has one.
    pub fn on_host(mut self, name: &str) -> Self {
        self.event.host.get_or_insert_with(|| cut_text(name));
        self
    }

    /// Names its sandbox.
    pub fn about(mut self, name: &str, id: SandboxId) -> Self {
        (self.event.sandbox, self.event.sandbox_id) = (Some(name.to_owned()), Some(id));
        self.subjects.extend([name_subject(name), id.to_string()]);
        self.of_team(find_team(name))
    }

    /// Gives it the labels of its sandbox.
    pub fn labelled(mut self, mut labels: Labels) -> Self {
        // An operator's labels can exceed an event. The event matters more than the last of them.
        while serde_json::to_vec(&labels).is_ok_and(|json| json.len() > MAX_LABELS_JSON) {
            labels.pop_last();
        }
        self.event.labels = labels;
        self
    }

    /// Asks for the labels of its sandbox, unless it has some.
    pub fn complete_labels(self, find: impl FnOnce(SandboxId) -> Labels) -> Self {
        match self.event.sandbox_id {
            Some(id) if self.event.labels.is_empty() => self.labelled(find(id)),
            _ => self,
        }
    }

    /// Shows it to a team.
    pub fn of_team(mut self, team: Option<&str>) -> Self {
        self.event.team = team.map(String::from);
        self.subjects
            .extend(team.map(|team| qualify(Some(team), "")));
        self
    }

    /// Names its image or its secret in a detail, and shows it to the team of that.
    pub fn concerning(self, detail: &str, name: &str) -> Self {
        self.with(detail, name).of_team(find_team(name))
    }

    /// Names a second sandbox, in the details `ROLE` and `ROLE_id`. A filter finds it by both.
    pub fn involving(mut self, role: &str, name: &str, id: SandboxId) -> Self {
        self.subjects.extend([name_subject(name), id.to_string()]);
        self.with(role, name).with(&format!("{role}_id"), id)
    }

    pub fn with(mut self, detail: &str, value: impl Display) -> Self {
        (self.event.details).insert(detail.to_owned(), cut_text(value));
        self
    }

    pub fn with_optional(self, detail: &str, value: Option<impl Display>) -> Self {
        match value {
            Some(value) => self.with(detail, value),
            None => self,
        }
    }

    pub fn with_step(mut self, name: &str, time_ms: u64) -> Self {
        let name = name.to_owned();
        self.event.steps.push(EventStep { name, time_ms });
        self
    }

    /// Derives the id from the kind and `occasion`, so that a repeated request logs one event.
    pub fn once_for(mut self, occasion: impl Display) -> Self {
        let text = format!("{} {occasion}", self.event.kind);
        let hash = DomainKey::new([0; 32]).derive("tidepool v1 id of an event", text.as_bytes());
        self.id.copy_from_slice(&hash[..16]);
        self
    }

    /// Hides it from users.
    pub fn for_operators(mut self) -> Self {
        self.for_operators = true;
        self
    }

    /// Encodes it for the log. `seal` makes a sealed record.
    pub fn into_sealed(self, seal: impl FnOnce(&LoggedEvent) -> Vec<u8>) -> StoredEvent {
        StoredEvent {
            id: self.id.to_vec().into(),
            subjects: self.subjects.join(" "),
            for_operators: self.for_operators,
            body: seal(&self.event).into(),
            kind: self.event.kind,
            sealed: true,
        }
    }

    /// Encodes it for the log, on a store node, which has no key.
    pub fn into_plain(self) -> StoredEvent {
        let encode = |event: &LoggedEvent| serde_json::to_vec(event).expect("only text keys");
        StoredEvent {
            sealed: false,
            ..self.into_sealed(encode)
        }
    }
}

#[derive(Default)]
struct Waiting {
    events: VecDeque<(DomainId, StoredEvent)>,
    /// All events that were ever accepted.
    accepted: u64,
    dropped: u64,
}

#[derive(Default)]
struct Progress {
    written: u64,
    /// The start of the present run of failures, and the last one.
    failure: Option<(Instant, String)>,
}

/// The events that the store has not acknowledged yet.
#[derive(Default)]
pub struct EventQueue {
    waiting: Mutex<Waiting>,
    wake: Notify,
    progress: watch::Sender<Progress>,
}

impl EventQueue {
    /// Adds an event without waiting. It is dropped and counted if the queue is full.
    pub fn push(&self, domain: &DomainId, event: StoredEvent) {
        let mut waiting = self.waiting.lock();
        let flaw = event.check().err();
        if flaw.is_some() || waiting.events.len() >= MAX_WAITING {
            waiting.dropped += 1;
            if flaw.is_some() || waiting.dropped.is_power_of_two() {
                let (kind, dropped) = (event.kind, waiting.dropped);
                tracing::error!(kind, dropped, ?flaw, "cannot log an event");
            }
            return;
        }
        waiting.events.push_back((domain.clone(), event));
        waiting.accepted += 1;
        self.wake.notify_one();
    }

    /// Waits until all events so far are in the log, for `limit` at most. Does not wait while
    /// writes fail.
    pub async fn flush(&self, limit: Duration) {
        let accepted = self.waiting.lock().accepted;
        let mut progress = self.progress.subscribe();
        let ended = progress.wait_for(|p| p.written >= accepted || p.failure.is_some());
        let _ = tokio::time::timeout(limit, ended).await;
    }

    pub fn count_waiting(&self) -> u64 {
        self.waiting.lock().events.len() as u64
    }

    pub fn count_dropped(&self) -> u64 {
        self.waiting.lock().dropped
    }

    /// Returns a condition if writes have failed for a while. `owner` has this queue.
    pub fn describe_delay(&self, owner: &str) -> Option<Condition> {
        let (since, why) = self.progress.borrow().failure.clone()?;
        let count = self.count_waiting();
        (since.elapsed() >= LONG_DELAY).then(|| {
            ConditionKind::EventsDelayed.raise(
                owner,
                format!("{owner} cannot write its events to the log ({count} wait): {why}"),
                "end that cause before it restarts, or they are lost",
            )
        })
    }

    /// Writes the events with `append`, in their order. Runs until its task is aborted.
    pub async fn keep_writing<F, E>(&self, append: impl Fn(AppendEvents) -> F)
    where
        F: Future<Output = Result<(), E>>,
        E: Display,
    {
        let mut pause = FIRST_PAUSE;
        loop {
            let Some((count, batch)) = self.peek_batch() else {
                self.wake.notified().await;
                continue;
            };
            let Err(why) = append(batch).await.map_err(|e| e.to_string()) else {
                self.waiting.lock().events.drain(..count);
                self.progress.send_modify(|progress| {
                    progress.written += count as u64;
                    progress.failure = None;
                });
                pause = FIRST_PAUSE;
                continue;
            };
            tracing::debug!(error = why, "cannot write events yet");
            self.progress.send_modify(|progress| {
                let since = progress.failure.take().map(|(since, _)| since);
                progress.failure = Some((since.unwrap_or_else(Instant::now), why));
            });
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(LONGEST_PAUSE);
        }
    }

    /// Returns the oldest events of one domain, and their number.
    fn peek_batch(&self) -> Option<(usize, AppendEvents)> {
        let waiting = self.waiting.lock();
        let (domain, _) = waiting.events.front()?;
        let (mut batch, mut bytes) = (Vec::new(), 0);
        for (of, event) in waiting.events.iter().take(MAX_APPENDED) {
            if of != domain || bytes >= BATCH_BYTES {
                break;
            }
            bytes += event.body.len();
            batch.push(event.clone());
        }
        let append = AppendEvents {
            domain: domain.to_string(),
            events: join_events(&batch),
        };
        Some((batch.len(), append))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_a_condition_once_their_writes_have_failed_for_long() {
        let queue = EventQueue::default();
        let event = NewEvent::new("host.joined", "a joined").into_plain();
        queue.push(&DomainId::default(), event);
        assert_eq!(queue.describe_delay("host a"), None);
        let fail_for = |time: Duration| {
            let failure = Some((Instant::now() - time, "no leader".to_owned()));
            queue.progress.send_modify(|p| p.failure = failure);
            queue.describe_delay("host a")
        };
        assert_eq!(fail_for(Duration::ZERO), None);
        let delay = fail_for(LONG_DELAY).unwrap();
        assert_eq!(delay.kind, "events_delayed");
        assert!(delay.message.ends_with("(1 wait): no leader"), "{delay:?}");
    }
}
