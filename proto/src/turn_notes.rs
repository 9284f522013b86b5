//! Typed facts in a turn's record. They are stored as lines of the evidence, which every release
//! can read: see `docs/reference/formats.md`.

use serde::{Deserialize, Serialize};

use crate::Epoch;
use crate::api::{Incident, IncidentKind, Incidents};
use crate::turn::{Evidence, TurnRecord};

/// Begins each line of `reasons` that holds a note as JSON.
const NOTE: &str = "(note) ";

/// A fact about a turn that its record has no field for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TurnNote {
    Incident(Incident),
    /// The turn has a result that no caller reads, so the next result repeats its incidents.
    Untold,
    /// The digest of a written file or archive.
    Content(String),
    /// The instance was frozen for this turn, and was about to end.
    LastOfInstance,
    /// The turn returns to the state at the end of an earlier turn.
    Rollback,
    /// An incident that masks the state at the turn's end.
    Mask(Incident),
    /// A part of the [`crate::exec_output::OutputOrder`] of the turn's command.
    Order(String),
    /// The streams have alternated more often than those notes tell.
    OrderCut,
    /// The sandbox's lost time at the turn's end, and the part that no slack has made up for yet.
    LostTime {
        total_ms: u64,
        debt_ms: u64,
    },
    /// The epoch of a turn that keeps the checkpoint of an earlier epoch.
    Epoch(Epoch),
}

impl Evidence {
    pub fn add_note(&mut self, note: &TurnNote) {
        let json = serde_json::to_string(note).expect("a note has only text keys");
        self.reasons.push(format!("{NOTE}{json}"));
    }

    /// For a turn without a checkpoint of its own. `saved` is the epoch of the kept checkpoint.
    pub fn add_epoch(&mut self, epoch: Epoch, saved: Epoch) {
        if epoch != saved {
            self.add_note(&TurnNote::Epoch(epoch));
        }
    }

    /// Returns the turn's epoch, or an earlier one for a turn of an older release. `saved` is the
    /// epoch of the turn's checkpoint.
    pub fn read_epoch(&self, saved: Epoch) -> Epoch {
        let noted = self.iter_notes().find_map(|note| match note {
            TurnNote::Epoch(epoch) => Some(epoch),
            _ => None,
        });
        noted.unwrap_or(saved)
    }

    pub fn add_incidents(&mut self, incidents: &Incidents) {
        for incident in incidents.iter() {
            self.add_note(&TurnNote::Incident(incident.clone()));
        }
    }

    pub fn add_mask(&mut self, mask: &Incidents) {
        for incident in mask.iter() {
            self.add_note(&TurnNote::Mask(incident.clone()));
        }
    }

    pub fn read_mask(&self) -> Incidents {
        Incidents::from_iter(self.iter_notes().filter_map(|note| match note {
            TurnNote::Mask(incident) => Some(incident),
            _ => None,
        }))
    }

    /// Lists the notes that this release knows.
    pub fn iter_notes(&self) -> impl Iterator<Item = TurnNote> {
        let lines = self.reasons.iter();
        lines.filter_map(|line| serde_json::from_str(line.strip_prefix(NOTE)?).ok())
    }

    pub fn has_note(&self, note: &TurnNote) -> bool {
        self.iter_notes().any(|own| own == *note)
    }

    pub fn list_incidents(&self) -> Incidents {
        Incidents::from_iter(self.iter_notes().filter_map(|note| match note {
            TurnNote::Incident(incident) => Some(incident),
            _ => None,
        }))
    }

    /// Leaves only the lines that are meant for people.
    pub fn remove_notes(&mut self) {
        self.reasons.retain(|line| !line.starts_with(NOTE));
    }
}

impl TurnRecord {
    /// Lists the incidents that the next result has to tell. Short freezes concern only their
    /// command.
    pub fn list_untold(&self) -> Incidents {
        if self.result.is_some() && !self.evidence.has_note(&TurnNote::Untold) {
            return Incidents::default();
        }
        let incidents = self.evidence.list_incidents().into_iter();
        let is_lasting = |own: &Incident| own.masked || own.kind != IncidentKind::HostFreeze;
        Incidents::from_iter(incidents.filter(is_lasting))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notes_come_back_and_leave_the_other_reasons_alone() {
        let mut evidence = Evidence {
            reasons: vec![
                "first checkpoint".into(),
                format!("{NOTE}\"of_a_later_release\""),
            ],
            ..Evidence::default()
        };
        let incidents = Incidents::from_iter([crate::mask::Disturbance::MemoryKill.judge()]);
        evidence.add_incidents(&incidents);
        evidence.add_note(&TurnNote::Rollback);
        assert_eq!(evidence.list_incidents(), incidents);
        assert!(evidence.has_note(&TurnNote::Rollback) && !evidence.has_note(&TurnNote::Untold));
        evidence.remove_notes();
        assert_eq!(evidence.reasons, ["first checkpoint"]);
    }
}
