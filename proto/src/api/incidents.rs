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
    /// The host stopped the sandbox while the command ran.
    HostFreeze,
    /// The sandbox lost its host or its disk, and goes on from its last checkpoint.
    Failover,
    /// A command, or a part of it, ran twice.
    SecondRun,
    /// The sandbox's clocks are ahead of its checkpoint.
    ClockJump,
    /// The result is that of an earlier request with the same key.
    Replay,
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
    /// The length of a freeze, or of a jump of the clocks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub duration_ms: Option<u64>,
}

/// These constructors hold all rules of the mask.
impl Incident {
    fn new(kind: IncidentKind, masked: bool, message: &str) -> Self {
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

    fn lasting(self, duration_ms: u64) -> Self {
        Self {
            duration_ms: Some(duration_ms),
            ..self
        }
    }

    pub fn of_lost_processes(why: &str) -> Self {
        let message = format!("the sandbox goes on without its processes: {why}");
        Self::new(IncidentKind::ProcessesLost, true, &message)
    }

    /// Describes a failover that had to give up the newest turns, with their processes.
    pub fn of_older_checkpoint(turn: impl std::fmt::Display) -> Self {
        let message = format!(
            "no host could restore the newest checkpoint, so the sandbox goes on from turn {turn}"
        );
        Self::new(IncidentKind::ProcessesLost, true, &message)
    }

    pub fn of_memory_kill() -> Self {
        let message = "the kernel killed a process, because the host ran out of memory";
        Self::new(IncidentKind::HostMemoryKill, true, message)
    }

    pub fn of_freeze(duration_ms: u64, has_command_failed: bool) -> Self {
        let message = format!(
            "the host froze the sandbox for {:.1} s while the command ran",
            duration_ms as f64 / 1000.0
        );
        Self::new(IncidentKind::HostFreeze, has_command_failed, &message).lasting(duration_ms)
    }

    pub fn of_failover(why: &str) -> Self {
        let message = format!("the sandbox goes on from its last checkpoint: {why}");
        Self::new(IncidentKind::Failover, false, &message)
    }

    /// `difference` says how the second run differed from the first run.
    pub fn of_second_run(command: &str, difference: Option<&str>) -> Self {
        let outcome = difference.map_or(String::new(), |what| format!(", and {what}"));
        let message = format!("{command} ran again after a restore{outcome}");
        Self::new(IncidentKind::SecondRun, difference.is_some(), &message)
    }

    pub fn of_clock_jump(duration_ms: u64) -> Self {
        let message = format!(
            "the clocks are {:.1} s ahead of the checkpoint, because a ready instance has waited",
            duration_ms as f64 / 1000.0
        );
        Self::new(IncidentKind::ClockJump, false, &message).lasting(duration_ms)
    }

    pub fn of_replay(turn: impl std::fmt::Display, is_undone: bool) -> Self {
        let outcome = match is_undone {
            true => ", which a rollback has undone",
            false => "",
        };
        let message = format!("a used key has replayed the result of turn {turn}{outcome}");
        Self::new(IncidentKind::Replay, is_undone, &message)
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
    use super::*;

    #[test]
    fn harmless_incident_does_not_lift_the_mask_of_its_kind() {
        let mut list = Incidents::from_iter([Incident::of_failover("its host was lost")]);
        assert!(!list.is_masked());
        list.extend([Incident::of_replay(3, true), Incident::of_replay(4, false)]);
        assert_eq!(list.iter().count(), 2);
        assert!(list.is_masked());
    }

    #[test]
    fn kinds_have_their_names_in_json_and_an_unknown_kind_keeps_its_mask() {
        let all = [
            Incident::of_lost_processes(&"é".repeat(1000)),
            Incident::of_memory_kill(),
            Incident::of_freeze(1, false),
            Incident::of_failover(""),
            Incident::of_second_run("", None),
            Incident::of_clock_jump(1),
            Incident::of_replay(1, false),
        ];
        for incident in &all {
            assert_eq!(serde_json::json!(incident)["kind"], incident.kind.name());
            assert!(incident.message.chars().count() <= MAX_MESSAGE + 1);
        }
        let later = r#"[{"kind": "flood", "masked": true, "message": ""}]"#;
        let later: Incidents = serde_json::from_str(later).unwrap();
        assert!(later.is_masked() && later.find(IncidentKind::Other).is_some());
    }
}
