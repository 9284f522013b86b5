//! Finds the freezes and shortages that have hit a running sandbox. Each turn collects them before
//! its capture. See `docs/design/105-incidents.md`.

use std::time::{Duration, Instant};

use futures::future::join_all;
use tidepool_basics::tasks;
use tidepool_proto::api::SandboxState;
use tidepool_proto::mask::Disturbance;
use tidepool_runtime::SandboxError;
use tidepool_scheduler_core::incident_book::Look;

use crate::context::HostContext;
use crate::error::Result;
use crate::sandbox::members::INIT_TIME;
use crate::sandbox::{RunningSandbox, Sandbox, TurnState};

/// Init is asked no more often. It adds up the freezes during one of its waits, so a turn must
/// still wake it well before those mask.
const ASK_INTERVAL: Duration = Duration::from_secs(1);
/// A result waits so long for its look. A sandbox may starve its own init, and must not mask itself.
const RESULT_TIME: Duration = Duration::from_secs(30);
/// The same for a turn without a result.
const TURN_TIME: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

impl Sandbox {
    /// Notes the shortages that have hit the sandbox. It asks nobody inside.
    async fn collect_shortages(&self, host: &HostContext, state: &mut TurnState) -> Look {
        let running = state.running.as_mut();
        let Some(running) = running.filter(|_| host.disks.space.is_squeezing()) else {
            return Look::Complete;
        };
        let (instance, book) = (running.instance.clone(), running.book.clone());
        // The sign of a failed write can be read only once, and the caller may be cancelled.
        let noted = tasks::spawn_blocking(move || {
            let is_full = instance.has_met_full_disk(true);
            is_full.then(|| book.lock().note(Disturbance::FullDisk.judge()))
        });
        let Ok(noted) = noted.await else {
            return Look::Missed;
        };
        if noted == Some(true) {
            (host.events).note(self.describe_incident(&Disturbance::FullDisk.judge()));
        }
        if noted.is_some() {
            self.save_book(running, state.turn);
        }
        Look::Complete
    }

    /// Notes the shortages, the cut calls and the long freezes that have hit the sandbox.
    ///
    /// # Errors
    /// The host has lost its lease, and so cannot ask the frozen init.
    pub async fn collect_incidents(&self, host: &HostContext, state: &mut TurnState) -> Result<()> {
        self.look_for_incidents(host, state, TURN_TIME).await?;
        Ok(())
    }

    /// As [`Self::collect_incidents`], before a result. A result cannot leave its mask out, so a
    /// look that keeps failing masks.
    pub async fn collect_for_result(
        &self,
        host: &HostContext,
        state: &mut TurnState,
    ) -> Result<()> {
        let since = Instant::now();
        while self.look_for_incidents(host, state, RESULT_TIME).await? == Look::Missed
            && self.state() == SandboxState::Running
            && let Some(running) = &mut state.running
        {
            if since.elapsed() >= RESULT_TIME {
                running.freezes_read_at = Some(Instant::now());
                let silence = Disturbance::SilentInit(since.elapsed()).judge();
                self.note_incident(host, state, silence);
                break;
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        Ok(())
    }

    /// Returns whether a program may live, which an incident could hit between two turns.
    pub fn may_have_programs(&self, state: &TurnState) -> bool {
        state.stale
            || state.has_process_image()
            || self.notices.lock().lacks_processes.is_some()
            || state.running.as_ref().is_some_and(|r| !r.jobs.is_empty())
    }

    /// As [`Self::collect_incidents`]. The look is missed unless init responds within `patience`.
    pub async fn look_for_incidents(
        &self,
        host: &HostContext,
        state: &mut TurnState,
        patience: Duration,
    ) -> Result<Look> {
        let look = self.collect_shortages(host, state).await;
        self.collect_lost_time(host, state);
        let calls = self
            .call_watch()
            .filter(|_| self.state() == SandboxState::Running);
        if let Some(cut) = calls.and_then(|calls| calls.take_incident()) {
            self.note_incident(host, state, cut);
        }
        let has_programs = self.may_have_programs(state);
        let newest = state.turn;
        let Some(running) = state.running.as_mut() else {
            return Ok(Look::Missed);
        };
        let is_due = |at: Instant| has_programs && at.elapsed() >= ASK_INTERVAL;
        match self.state() {
            SandboxState::Running if running.freezes_read_at.is_none_or(is_due) => {}
            // A pause begins with a look, and no program has run since.
            SandboxState::Running | SandboxState::Paused => return Ok(look),
            _ => return Ok(Look::Missed),
        }
        let asked_at = Instant::now();
        let longest = tokio::select! {
            longest = running.read_longest_freeze(patience) => longest,
            lost = host.wait_for_lost_lease() => return Err(lost),
        };
        let Some(longest) = longest else {
            return Ok(Look::Missed);
        };
        running.freezes_read_at = Some(asked_at);
        let (time, limit) = (longest, host.config.limit_lost_time());
        let freeze = Disturbance::Freeze { time, limit }.judge();
        if freeze.masked {
            self.note_incident_of(host, running, newest, freeze);
            running.forget_freezes().await;
        }
        Ok(look)
    }
}

impl RunningSandbox {
    /// Returns `None` if an init does not respond, as when its own sandbox starves it.
    pub async fn read_longest_freeze(&self, patience: Duration) -> Option<Duration> {
        let members = self.list_members();
        let asked = join_all(members.iter().map(|own| own.init.read_longest_freeze()));
        let responses = tokio::time::timeout(patience, asked).await.ok()?;
        let lengths = responses.into_iter().map(|response| match response {
            // An init of 0.6 tells only of the freezes during a command, at that command's end.
            Err(SandboxError::Refused { .. }) => Some(Duration::ZERO),
            response => response.ok().map(Duration::from_millis),
        });
        lengths.collect::<Option<Vec<_>>>()?.into_iter().max()
    }

    /// Lets its inits forget their freezes so far.
    pub async fn forget_freezes(&self) {
        for member in self.list_members() {
            // After a failure, the same freeze is only noted again.
            let _ = tokio::time::timeout(INIT_TIME, member.init.forget_freezes()).await;
        }
    }
}
