//! Drives the [`IncidentBook`] of an instance: takes the incidents of all sources, logs their
//! events, and saves the book for the next daemon. See `docs/design/118-book-of-incidents.md`.

use std::sync::Arc;

use parking_lot::Mutex;
use tidepool_basics::tasks;
use tidepool_e2b::read_metadata_labels;
use tidepool_proto::TurnNo;
use tidepool_proto::api::{Incident, Incidents};
use tidepool_proto::labels::Labels;
use tidepool_proto::turn::TurnRecord;
use tidepool_scheduler_core::incident_book::{CommandEnd, IncidentBook, Page, SavedMask};

use crate::context::HostContext;
use crate::events::NewEvent;
use crate::sandbox::{RunningSandbox, Sandbox, TurnState};

/// The book has its own lock, so that neither a source nor a reader waits for a turn.
pub(crate) type SharedBook = Arc<Mutex<IncidentBook>>;

impl TurnState {
    pub fn read_mask(&self) -> Incidents {
        let running = self.running.as_ref();
        running.map_or_else(Incidents::default, |r| r.book.lock().mask().clone())
    }

    pub fn list_unreported(&self) -> Incidents {
        let running = self.running.as_ref();
        running.map_or_else(Incidents::default, |r| r.book.lock().list_unreported())
    }
}

impl Sandbox {
    /// Adds the book's page to a turn without a capture. `end` is that of its command, if any.
    pub fn add_page(
        &self,
        state: &TurnState,
        record: &mut TurnRecord,
        end: Option<&CommandEnd>,
    ) -> Option<Page> {
        let book = &state.running.as_ref()?.book;
        let page = book.lock().write_page(record.turn, end);
        page.add_to(record);
        (self.lost_time.lock()).add_to(&mut record.evidence, record.ended_ms);
        if let Some((_, saved)) = &state.previous {
            record.evidence.add_epoch(state.epoch, saved.epoch);
        }
        Some(page)
    }

    /// Shares the book of an instance that is starting, whose services may report at once.
    pub(crate) fn share_book(&self, book: IncidentBook) -> SharedBook {
        let book = Arc::new(Mutex::new(book));
        self.public.lock().book = Some(book.clone());
        book
    }

    /// Returns the book of the instance that runs or starts here, without waiting for a turn.
    pub fn find_book(&self) -> Option<SharedBook> {
        self.public.lock().book.clone()
    }

    /// Logs an incident, and keeps it for the mask, the next result and all commands under way.
    pub fn note_incident(&self, host: &HostContext, state: &mut TurnState, new: Incident) {
        match &mut state.running {
            Some(running) => self.note_incident_of(host, running, state.turn, new),
            None => host.events.note(self.describe_incident(&new)),
        }
    }

    /// As [`Self::note_incident`]. `newest` is the last committed turn.
    pub fn note_incident_of(
        &self,
        host: &HostContext,
        running: &mut RunningSandbox,
        newest: TurnNo,
        new: Incident,
    ) {
        host.events.note(self.describe_incident(&new));
        running.book.lock().note(new);
        self.save_book(running, newest);
    }

    /// Takes an incident from a task that must not wait for a turn. The turn that ends next has it.
    pub fn report_incident(self: &Arc<Self>, host: &Arc<HostContext>, new: Incident) {
        let event = self.describe_incident(&new);
        // A source repeats its report while the cause lasts. One event stands for all repetitions
        // up to the next result.
        if self.find_book().is_none_or(|book| book.lock().note(new)) {
            host.events.note(event);
        }
        let (host, sandbox) = (host.clone(), self.clone());
        tasks::spawn(async move {
            let state = &mut *sandbox.lock_turn_state().await;
            if let Some(running) = &mut state.running {
                sandbox.save_book(running, state.turn);
            }
            sandbox.secure_mask(&host, state).await;
        });
    }

    /// Lets a masking incident that no turn has yet outlive this host.
    pub async fn secure_mask(&self, host: &HostContext, state: &mut TurnState) {
        let Some(running) = &state.running else {
            return;
        };
        let uncommitted = running.book.lock().find_uncommitted();
        if let Some(incident) = uncommitted
            && let Err(error) = self.mask_next_restore(host, state, incident).await
        {
            tracing::warn!(sandbox = %self.record.name, %error, "cannot store a mask");
        }
    }

    /// Logs an incident that a client has seen, and keeps it for the mask, but for no result.
    pub fn note_seen_incident(&self, host: &HostContext, state: &mut TurnState, seen: &Incident) {
        if let Some(running) = &mut state.running
            && running.book.lock().note_seen(seen)
        {
            host.events.note(self.describe_incident(seen));
            self.save_book(running, state.turn);
        }
    }

    /// Takes over the mask of a checkpoint whose files were merged into this sandbox.
    pub fn merge_mask(&self, host: &HostContext, state: &mut TurnState, theirs: &SavedMask) {
        if let Some(running) = &mut state.running {
            let merged = running.book.lock().merge(theirs);
            self.log_incidents(host, &merged);
            self.save_book(running, state.turn);
        }
    }

    /// Notes that the store has confirmed `turn` with this page.
    pub(crate) fn note_committed_page(
        &self,
        running: &mut RunningSandbox,
        turn: TurnNo,
        page: &Page,
    ) {
        running.book.lock().note_commit(page);
        if running.local.book.outlasts(turn) {
            self.save_book(running, turn);
        }
    }

    /// The next daemon needs the book if no turn comes before this daemon ends.
    pub(super) fn save_book(&self, running: &mut RunningSandbox, newest: TurnNo) {
        let has_changed = (running.book.lock()).save_over(&mut running.local.book, newest);
        if has_changed && let Err(error) = self.dir.save(&running.local) {
            tracing::warn!(sandbox = %self.record.name, %error, "cannot note an incident");
        }
    }

    pub fn log_incidents(&self, host: &HostContext, incidents: &Incidents) {
        for incident in incidents.iter() {
            host.events.note(self.describe_incident(incident));
        }
    }

    /// Returns the labels by which a trainer finds its events after its end.
    pub fn list_event_labels(&self) -> Labels {
        // E2B's programs cannot set labels, so their metadata stands in.
        let mut labels = read_metadata_labels(&self.record.annotation);
        labels.extend(self.settings.labels());
        labels
    }

    /// Describes an incident for the event log, which outlives the sandbox.
    pub fn describe_incident(&self, incident: &Incident) -> NewEvent {
        let kind = format!("incident.{}", incident.kind.name());
        NewEvent::new(&kind, &incident.message)
            .about(&self.record.name, self.id)
            .labelled(self.list_event_labels())
            .with("masked", incident.masked)
            .with_optional("duration_ms", incident.duration_ms)
    }
}
