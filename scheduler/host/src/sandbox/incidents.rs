//! The mask of an instance, the incidents that it has yet to tell in a result, and their events.
//! Turns, restores and forks call this. See `docs/design/105-incidents.md`.

use serde::{Deserialize, Serialize};
use tidepool_e2b::read_metadata_labels;
use tidepool_proto::TurnNo;
use tidepool_proto::api::{Incident, Incidents};
use tidepool_proto::labels::Labels;
use tidepool_proto::turn::TurnRecord;

use crate::context::HostContext;
use crate::events::NewEvent;
use crate::sandbox::{RunningSandbox, Sandbox, TurnState};

/// The incidents that no result has told yet. Each turn's record repeats them until then.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Untold {
    pub(crate) incidents: Incidents,
    /// The newest turn when the last of them came.
    pub(crate) after: TurnNo,
}

impl Untold {
    /// Takes the list of the newest turn, unless incidents have come since that turn.
    pub(crate) fn catch_up(&mut self, newest: &TurnRecord) {
        if newest.turn > self.after {
            self.incidents = newest.list_untold();
        }
    }
}

impl TurnState {
    pub(crate) fn read_mask(&self) -> Incidents {
        let running = self.running.as_ref();
        running.map_or_else(Incidents::default, |r| r.local.mask.clone())
    }

    pub(crate) fn list_untold(&self) -> Incidents {
        let running = self.running.as_ref();
        running.map_or_else(Incidents::default, |r| r.local.untold.incidents.clone())
    }
}

impl Sandbox {
    /// Logs an incident, and keeps it for the mask, the next result and all commands under way.
    pub(crate) fn note_incident(&self, host: &HostContext, state: &mut TurnState, new: Incident) {
        match &mut state.running {
            Some(running) => self.note_incident_of(host, running, state.turn, new),
            None => host.events.note(self.describe_incident(&new)),
        }
    }

    /// As [`Self::note_incident`]. `newest` is the last committed turn.
    pub(crate) fn note_incident_of(
        &self,
        host: &HostContext,
        running: &mut RunningSandbox,
        newest: TurnNo,
        new: Incident,
    ) {
        running.jobs.note_incident(&new);
        running.local.untold.incidents.add(new.clone());
        running.local.untold.after = newest;
        self.note_told_incident(host, running, &new);
    }

    /// Logs an incident and keeps it for the mask, but for no result.
    pub(crate) fn note_told_incident(
        &self,
        host: &HostContext,
        running: &mut RunningSandbox,
        new: &Incident,
    ) {
        host.events.note(self.describe_incident(new));
        running.local.mask.add_to_mask([new]);
        self.public.lock().mask = Some(running.local.mask.clone());
        // The next daemon needs the incident if no turn comes before this daemon ends.
        if let Err(error) = self.dir.save(&running.local) {
            tracing::warn!(sandbox = %self.record.name, %error, "cannot note an incident");
        }
    }

    /// Returns the labels by which a trainer finds its events after its end.
    pub(crate) fn list_event_labels(&self) -> Labels {
        // E2B's programs cannot set labels, so their metadata stands in.
        let mut labels = read_metadata_labels(&self.record.annotation);
        labels.extend(self.settings.labels());
        labels
    }

    /// Describes an incident for the event log, which outlives the sandbox.
    pub(crate) fn describe_incident(&self, incident: &Incident) -> NewEvent {
        let kind = format!("incident.{}", incident.kind.name());
        NewEvent::new(&kind, &incident.message)
            .about(&self.record.name, self.id)
            .labelled(self.list_event_labels())
            .with("masked", incident.masked)
            .with_optional("duration_ms", incident.duration_ms)
    }
}
