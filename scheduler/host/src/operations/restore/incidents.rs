//! Finds the incidents of a restore, and hands them to the new instance.

use tidepool_proto::api::{Incident, Incidents};
use tidepool_proto::turn::TurnRecord;
use tidepool_proto::turn_notes::TurnNote;

use super::{Restore, Target};
use crate::clock::now_ms;
use crate::sandbox::TurnState;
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
    /// Gives the new instance the incidents of this restore, and those that are still untold.
    pub(super) async fn note_incidents(
        &self,
        state: &mut TurnState,
        target: &Target,
        newest: Option<&TurnRecord>,
        is_asleep: bool,
    ) {
        let Some(running) = &mut state.running else {
            return;
        };
        let planned_end = newest.filter(|turn| turn.evidence.has_note(&TurnNote::LastOfInstance));
        let mut new = Incidents::default();
        if target.is_newest {
            let untold = newest.map(TurnRecord::list_untold).unwrap_or_default();
            untold
                .iter()
                .for_each(|own| running.jobs.note_incident(own));
            running.local.untold.incidents = untold;
            if let Some(last) =
                planned_end.filter(|_| !running.local.paused && !running.jobs.is_empty())
            {
                let stopped_ms = now_ms().saturating_sub(last.started_ms);
                // A sleep, and a stop that its user ends, count as a pause.
                if is_asleep || !self.is_unattended() {
                    running.count_pause(stopped_ms).await;
                } else {
                    running.jobs.note_freeze(stopped_ms);
                }
            }
        } else {
            new.extend(target.plan.notes.harm.clone());
        }
        match &self.occasion {
            Occasion::Setback(incident) => new.add(incident.clone()),
            Occasion::Return if planned_end.is_none() => {
                new.add(Incident::of_failover("it has ended with its host"));
            }
            _ => {}
        }
        let notes = &target.plan.notes;
        let is_wanted = !self.is_unattended() && (target.files_only || notes.drops_memory);
        new.extend(describe_lost_processes(notes).filter(|_| !is_wanted));
        if let Some(why) = &self.dump_failure {
            new.add(Incident::of_lost_processes(why));
        }
        if self.is_unattended() && !target.is_newest {
            new.add(Incident::of_older_checkpoint(target.stored.turn));
        }
        new.extend(target.clock_jump.clone());
        for incident in new {
            self.sandbox.note_incident(self.host, state, incident);
        }
    }
}

/// Describes the start of a checkpoint that lacks the processes which lived.
pub(crate) fn describe_lost_processes(notes: &CheckpointNotes) -> Option<Incident> {
    let why = notes.lacks_processes.as_deref();
    why.map(Incident::of_lost_processes)
}
