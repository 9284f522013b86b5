//! Counts the time between the end of the last instance and this restore. See
//! `docs/design/119-lost-time.md`.

use std::time::Duration;

use tidepool_proto::api::Incident;
use tidepool_proto::mask::Disturbance;
use tidepool_proto::turn::TurnRecord;
use tidepool_proto::turn_notes::TurnNote;
use tidepool_scheduler_core::lost_time::{Span, is_sleep_delayed};

use super::incidents::Occasion;
use super::{Restore, Target};
use crate::clock::now_ms;
use crate::sandbox::RunningSandbox;

/// So much of a wake belongs to the usual time of its request.
const ORDINARY_WAKE: Duration = Duration::from_secs(1);

impl Restore<'_> {
    /// Returns whether the machine has ended the last instance, and not its user or its programs.
    pub(super) fn follows_loss(&self) -> bool {
        match self.occasion {
            Occasion::Request => false,
            Occasion::Plan => self.sandbox.absence.lock().host_lost_ms.is_some(),
            Occasion::Return | Occasion::Setback(_) => true,
        }
    }

    /// Counts the gap before a restore of the newest turn. Returns a freeze that masks.
    pub(super) async fn count_gap(
        &self,
        running: &mut RunningSandbox,
        target: &Target,
        newest: &TurnRecord,
        is_asleep: bool,
    ) -> Option<Incident> {
        let lost_time = &self.sandbox.lost_time;
        lost_time.lock().resume(newest);
        let is_paused = running.local.paused;
        // A sleep, and a stop that its user ends, count as a pause.
        let is_pause = is_asleep || !self.is_unattended();
        let is_planned = newest.evidence.has_note(&TurnNote::LastOfInstance);
        let stopped = Duration::from_millis(now_ms().saturating_sub(newest.started_ms));
        if is_planned && !is_paused {
            count_stop(running, stopped, is_pause).await;
        }
        if is_asleep {
            (self.sandbox).note_stall(target.since.elapsed().saturating_sub(ORDINARY_WAKE));
        }
        // Before a setback, the sandbox may have run for long without a further turn.
        let has_stood = is_planned && !matches!(self.occasion, Occasion::Setback(_));
        if is_pause || is_paused || !(has_stood || self.follows_loss()) {
            return None;
        }
        let from = match has_stood {
            true => newest.started_ms,
            false => self.find_end_ms(target).await.max(newest.ended_ms),
        };
        let (mut gap, notes) = (Span { from, to: now_ms() }, &target.plan.notes);
        let has_processes = target.plan.manifest.processes.is_some();
        let waits_for_outside = !notes.calls.is_empty() || notes.connection.is_some();
        let has_work =
            has_processes && (waits_for_outside || is_sleep_delayed(running.next_wake, gap));
        // The last instance began after the newest turn, and has left no turn that tells of its
        // own gap and rerun. So all time since that turn counts, for work or for a waiting client.
        // The start that follows a planned end is no failover.
        let first = newest.evidence.read_epoch(target.stored.epoch).next();
        let is_further = running.local.epoch.0 > first.0 + u64::from(has_stood);
        if has_work && is_further {
            gap.from = gap.from.min(newest.ended_ms);
        }
        let (time, limit) = (stopped, self.host.config.limit_lost_time());
        let freeze = Some(Disturbance::Freeze { time, limit }.judge());
        let freeze = freeze.filter(|own| own.masked && has_stood && has_processes);
        let lost_time = &mut *lost_time.lock();
        if is_further {
            lost_time.note_further_gap(newest.ended_ms, gap);
        } else if !has_stood {
            lost_time.note_rerun(gap, has_work);
        }
        match freeze {
            Some(_) => lost_time.note_masked_loss(gap),
            None if has_work => lost_time.note_loss(gap),
            None => lost_time.note_stall(gap),
        }
        freeze
    }

    /// Returns the time at which the last instance has stopped to work, or an earlier time.
    async fn find_end_ms(&self, target: &Target) -> u64 {
        let absence = self.sandbox.absence.lock().clone();
        match absence.host_lost_ms {
            Some(lost_ms) => lost_ms.await,
            None if absence.has_run_here => Span::ending_at(now_ms(), target.since.elapsed()).from,
            None => self.host.predecessor_ended_ms.unwrap_or(0),
        }
    }
}

/// Lets the time between a planned end and this start count, or not, for the limits of commands.
async fn count_stop(running: &mut RunningSandbox, stopped: Duration, is_pause: bool) {
    let stopped_ms = stopped.as_millis() as u64;
    if !is_pause {
        running.jobs.note_freeze(stopped_ms);
    } else if !running.jobs.is_empty() {
        running.count_pause(stopped_ms).await;
    }
}
