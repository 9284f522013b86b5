//! Incidents: what the machine did to a sandbox. Each result lists them for its caller.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The most characters of a message. A turn's record holds one message of each kind.
const MAX_MESSAGE: usize = 200;

/// The kind of an incident. Later releases may add kinds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum IncidentKind {
    /// The sandbox goes on without processes that it had.
    ProcessesLost,
    /// The kernel killed a process because the host had no memory left.
    HostMemoryKill,
    /// The host stopped the processes of the sandbox.
    HostFreeze,
    /// The sandbox lost its host or its disk, and goes on from its last checkpoint.
    Failover,
    /// A command, or a part of it, ran twice.
    SecondRun,
    /// The sandbox's clocks are ahead of its checkpoint.
    ClockJump,
    /// The result is that of an earlier request with the same key.
    Replay,
    /// The host lacked disk space or CPU time for the sandbox.
    HostShortage,
    /// A restore that no user has asked for, or a daemon's end, has cut an outside connection.
    ConnectionCut,
    /// Such a restore has given new start times to processes that depend on them.
    StartTimesChanged,
    /// The command printed more than its sandbox keeps, while no host read the output.
    OutputLost,
    /// Tidepool has cut a call to a model, and the agent has not repeated that call.
    CallCut,
    /// The host could not connect to a model server, and no later call has been answered.
    ModelUnreachable,
    /// The host has kept the sandbox from its work, or a request from its response, for too long.
    TimeLost,
    /// A failover has taken back changes that a client had seen or waited for.
    ChangesLost,
    /// A kind that this release does not know.
    #[serde(other)]
    Other,
}

impl IncidentKind {
    /// Returns the name that the kind has in JSON, and in the kind of its event.
    pub fn name(self) -> &'static str {
        match self {
            Self::ProcessesLost => "processes_lost",
            Self::HostMemoryKill => "host_memory_kill",
            Self::HostFreeze => "host_freeze",
            Self::Failover => "failover",
            Self::SecondRun => "second_run",
            Self::ClockJump => "clock_jump",
            Self::Replay => "replay",
            Self::HostShortage => "host_shortage",
            Self::ConnectionCut => "connection_cut",
            Self::StartTimesChanged => "start_times_changed",
            Self::OutputLost => "output_lost",
            Self::CallCut => "call_cut",
            Self::ModelUnreachable => "model_unreachable",
            Self::TimeLost => "time_lost",
            Self::ChangesLost => "changes_lost",
            Self::Other => "other",
        }
    }
}

/// Something that the machine did to a sandbox, and that its programs did not cause.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Incident {
    pub kind: IncidentKind,
    /// The incident may have changed a result.
    pub masked: bool,
    /// One sentence for people.
    pub message: String,
    /// The length of a freeze, of a wait for CPUs, of lost time, or of a jump of the clocks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub duration_ms: Option<u64>,
}

impl Incident {
    /// Shortens a long message.
    pub fn new(kind: IncidentKind, masked: bool, message: &str) -> Self {
        let message = match message.char_indices().nth(MAX_MESSAGE) {
            Some((end, _)) => format!("{}…", &message[..end]),
            None => message.to_owned(),
        };
        Self {
            kind,
            masked,
            message,
            duration_ms: None,
        }
    }
}

/// A list of incidents with at most one of each kind, in the order in which they came.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Incidents(Vec<Incident>);

impl Incidents {
    /// Adds an incident. It replaces an earlier one of its kind, unless only that one is masked.
    pub fn add(&mut self, incident: Incident) {
        match self.0.iter_mut().find(|own| own.kind == incident.kind) {
            Some(own) if own.masked && !incident.masked => {}
            Some(own) => *own = incident,
            None => self.0.push(incident),
        }
    }

    /// Adds the masked incidents of other kinds. A mask keeps the first incident of each kind.
    pub fn add_to_mask<'a>(&mut self, incidents: impl IntoIterator<Item = &'a Incident>) {
        for incident in incidents {
            if incident.masked && self.find(incident.kind).is_none() {
                self.0.push(incident.clone());
            }
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn is_masked(&self) -> bool {
        self.0.iter().any(|incident| incident.masked)
    }

    pub fn iter(&self) -> std::slice::Iter<'_, Incident> {
        self.0.iter()
    }

    pub fn find(&self, kind: IncidentKind) -> Option<&Incident> {
        self.0.iter().find(|incident| incident.kind == kind)
    }
}

impl Extend<Incident> for Incidents {
    fn extend<I: IntoIterator<Item = Incident>>(&mut self, incidents: I) {
        incidents.into_iter().for_each(|new| self.add(new));
    }
}

impl FromIterator<Incident> for Incidents {
    fn from_iter<I: IntoIterator<Item = Incident>>(incidents: I) -> Self {
        let mut all = Self::default();
        all.extend(incidents);
        all
    }
}

impl IntoIterator for Incidents {
    type Item = Incident;
    type IntoIter = std::vec::IntoIter<Incident>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

#[cfg(test)]
mod tests {
    use super::IncidentKind::*;
    use super::*;

    fn build(kind: IncidentKind, masked: bool) -> Incident {
        Incident::new(kind, masked, "")
    }

    #[test]
    fn harmless_incident_does_not_lift_the_mask_of_its_kind() {
        let mut list = Incidents::from_iter([build(Failover, false)]);
        assert!(!list.is_masked());
        list.extend([build(Replay, true), build(Replay, false)]);
        assert_eq!(list.iter().count(), 2);
        assert!(list.is_masked());
    }

    #[test]
    fn mask_keeps_only_the_first_masked_incident_of_each_kind() {
        let (mut mask, first) = (Incidents::default(), build(Replay, true));
        let later = Incident::new(Replay, true, "later");
        mask.add_to_mask([&build(Failover, false), &first, &later]);
        assert_eq!(mask, Incidents::from_iter([first]));
    }

    #[test]
    fn kinds_have_their_names_in_json_and_an_unknown_kind_keeps_its_mask() {
        let of_memory = [ProcessesLost, HostMemoryKill, HostFreeze, HostShortage];
        let of_restores = [Failover, ClockJump, ConnectionCut, StartTimesChanged];
        let of_commands = [SecondRun, Replay, OutputLost, CallCut, ModelUnreachable];
        for kind in [
            &of_memory[..],
            &of_restores,
            &of_commands,
            &[TimeLost, ChangesLost],
        ]
        .concat()
        {
            let incident = Incident::new(kind, true, &"é".repeat(1000));
            assert_eq!(serde_json::json!(incident)["kind"], incident.kind.name());
            assert!(incident.message.chars().count() <= MAX_MESSAGE + 1);
        }
        let later = r#"[{"kind": "flood", "masked": true, "message": ""}]"#;
        let later: Incidents = serde_json::from_str(later).unwrap();
        assert!(later.is_masked() && later.find(IncidentKind::Other).is_some());
    }
}
