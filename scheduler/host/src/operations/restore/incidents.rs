//! Finds the incidents of a restore, and hands them to the new instance.

use tidepool_proto::TurnNo;
use tidepool_proto::api::{Incident, Incidents};
use tidepool_proto::mask::Disturbance;
use tidepool_proto::turn::TurnRecord;
use tidepool_proto::turn_notes::TurnNote;
use tidepool_scheduler_core::incident_book::IncidentBook;

use super::{Restore, Target};
use crate::clock::now_ms;
use crate::sandbox::TurnState;
use crate::sandbox::record::SandboxRecord;
use crate::store::checkpoint_notes::CheckpointNotes;

/// The reason for a restore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Occasion {
    /// A user has asked for the restore, or has woken the sandbox.
    Request,
    /// The last instance has ended in order, or by a fault of its own.
    Plan,
    /// The sandbox comes back to its host. Its newest turn says whether it has left in order.
    Return,
    /// The machine has ended the last instance.
    Setback(Incident),
}

impl Restore<'_> {
    /// Opens the book of the next instance. A daemon that adopts the instance before
    /// [`Self::note_incidents`] must find the masking incidents that are certain already.
    pub(super) fn open_book(
        &self,
        target: &Target,
        newest: Option<&TurnRecord>,
        record: &SandboxRecord,
    ) -> IncidentBook {
        let notes = &target.plan.notes;
        let mut book = match newest {
            Some(newest) if target.is_newest => IncidentBook::restore(&notes.mask, newest),
            _ => IncidentBook::branch(&notes.mask, newest.map_or(TurnNo(0), |own| own.turn)),
        };
        let mut certain = Vec::new();
        if let Occasion::Setback(incident) = &self.occasion {
            certain.push(incident.clone());
        }
        if self.moves_processes_unasked(target, record) {
            certain.extend(list_side_effects(None, notes));
        }
        certain.extend(self.list_losses(target));
        if let Some(newest) = newest.filter(|_| target.is_newest && self.follows_loss()) {
            certain.extend(record.find_unsaved(newest));
        }
        book.note_all(certain.into_iter().filter(|own| own.masked).collect());
        book
    }

    /// Logs and notes the incidents of this restore, once the new instance runs.
    pub(super) async fn note_incidents(
        &self,
        state: &mut TurnState,
        target: &Target,
        newest: Option<&TurnRecord>,
        record: &SandboxRecord,
    ) {
        let Some(running) = &mut state.running else {
            return;
        };
        let (notes, is_asleep) = (&target.plan.notes, record.asleep_since_ms.is_some());
        if notes.paused && !running.local.paused {
            running.forget_freezes().await;
        }
        let planned_end = newest.filter(|turn| turn.evidence.has_note(&TurnNote::LastOfInstance));
        let mut new = Incidents::default();
        if let Some(newest) = newest.filter(|_| target.is_newest) {
            new.extend(self.count_gap(running, target, newest, is_asleep).await);
            new.extend(record.find_unsaved(newest).filter(|_| self.follows_loss()));
        } else {
            self.sandbox.lost_time.lock().begin_anew(now_ms());
            new.extend(running.book.lock().list_unreported());
        }
        match &self.occasion {
            Occasion::Setback(incident) => new.add(incident.clone()),
            Occasion::Return if planned_end.is_none() => {
                let why = "it has ended with its host";
                new.add(Disturbance::Failover { why }.judge());
            }
            _ => {}
        }
        if self.moves_processes_unasked(target, record) {
            new.extend(list_side_effects(
                running.start_time_users.as_deref(),
                notes,
            ));
        }
        new.extend(self.list_losses(target));
        new.extend(target.clock_jump.clone());
        for incident in new {
            self.sandbox.note_incident(self.host, state, incident);
        }
    }

    fn moves_processes_unasked(&self, target: &Target, record: &SandboxRecord) -> bool {
        let is_unasked = match record.asleep_since_ms {
            Some(_) if target.is_newest => record.is_sleep_unasked,
            _ => self.is_unattended(),
        };
        is_unasked && target.plan.manifest.processes.is_some()
    }

    /// Lists the processes and the turns that stay behind against the user's wish.
    fn list_losses(&self, target: &Target) -> Vec<Incident> {
        let notes = &target.plan.notes;
        let is_wanted = !self.is_unattended() && (target.files_only || notes.drops_memory);
        let mut losses = Vec::from_iter(describe_lost_processes(notes).filter(|_| !is_wanted));
        if let Some(why) = &self.dump_failure {
            losses.push(Disturbance::LostProcesses { why }.judge());
        }
        if self.is_unattended() && !target.is_newest {
            losses.push(Disturbance::OlderCheckpoint(target.stored.turn).judge());
        }
        losses
    }
}

/// Lists the changes that no restore of these processes can avoid.
fn list_side_effects(start_time_users: Option<&str>, notes: &CheckpointNotes) -> Vec<Incident> {
    let cut = (notes.connection.as_deref()).map(|to| Disturbance::CutConnection { to });
    let moved = start_time_users.map(|programs| Disturbance::NewStartTimes { programs });
    Vec::from_iter(cut.into_iter().chain(moved).map(Disturbance::judge))
}

/// Describes the start of a checkpoint that lacks the processes which lived.
pub(crate) fn describe_lost_processes(notes: &CheckpointNotes) -> Option<Incident> {
    let why = notes.lacks_processes.as_deref();
    why.map(|why| Disturbance::LostProcesses { why }.judge())
}
