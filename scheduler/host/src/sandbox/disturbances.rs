//! Finds the freezes and shortages that have hit a running sandbox. Each turn collects them before
//! its capture. See `docs/design/105-incidents.md`.

use std::time::{Duration, Instant};

use futures::future::join_all;
use tidepool_basics::tasks;
use tidepool_proto::api::SandboxState;
use tidepool_proto::mask::{Disturbance, LONG_FREEZE};
use tidepool_runtime::SandboxError;

use crate::context::HostContext;
use crate::error::Result;
use crate::sandbox::members::INIT_TIME;
use crate::sandbox::{RunningSandbox, Sandbox, TurnState};

/// Init is asked no more often. It adds up the freezes during one of its waits, so a turn must
/// still wake it well before those reach [`LONG_FREEZE`].
const ASK_INTERVAL: Duration = Duration::from_secs(1);

impl Sandbox {
    /// Notes the shortages that have hit the sandbox. It asks nobody inside.
    async fn collect_shortages(&self, host: &HostContext, state: &mut TurnState) {
        if let Some(running) = &mut state.running
            && host.disks.space.is_squeezing()
        {
            let instance = running.instance.clone();
            let is_full = tasks::spawn_blocking(move || instance.has_met_full_disk(true));
            if is_full.await.unwrap_or(false) {
                self.note_lasting_incident(host, Disturbance::FullDisk.judge());
                self.save_book(running, state.turn);
            }
        }
    }

    /// Notes the shortages, the cut calls and the long freezes that have hit the sandbox.
    ///
    /// # Errors
    /// The host has lost its lease, and so cannot ask the frozen init.
    pub(crate) async fn collect_incidents(
        &self,
        host: &HostContext,
        state: &mut TurnState,
    ) -> Result<()> {
        self.collect_shortages(host, state).await;
        let calls = self
            .call_watch()
            .filter(|_| self.state() == SandboxState::Running);
        if let Some(cut) = calls.and_then(|calls| calls.take_incident()) {
            self.note_incident(host, state, cut);
        }
        let had_programs = state.stale
            || state.has_process_image()
            || self.notices.lock().lacks_processes.is_some();
        let newest = state.turn;
        let Some(running) = state.running.as_mut() else {
            return Ok(());
        };
        let has_programs = had_programs || !running.jobs.is_empty();
        let is_due = |at: Instant| has_programs && at.elapsed() >= ASK_INTERVAL;
        if self.state() != SandboxState::Running || !running.freezes_read_at.is_none_or(is_due) {
            return Ok(());
        }
        let asked_at = Instant::now();
        let longest = tokio::select! {
            longest = running.read_longest_freeze() => longest,
            lost = host.wait_for_lost_lease() => return Err(lost),
        };
        let Some(longest) = longest else {
            return Ok(());
        };
        running.freezes_read_at = Some(asked_at);
        let freeze = Disturbance::Freeze(longest).judge();
        if freeze.masked {
            self.note_incident_of(host, running, newest, freeze);
            running.forget_freezes().await;
        }
        Ok(())
    }
}

impl RunningSandbox {
    /// Returns `None` if an init does not respond, as when its own sandbox starves it.
    async fn read_longest_freeze(&self) -> Option<Duration> {
        let members = self.list_members();
        let asked = join_all(members.iter().map(|own| own.init.read_longest_freeze()));
        let responses = tokio::time::timeout(LONG_FREEZE, asked).await.ok()?;
        let lengths = responses.into_iter().map(|response| match response {
            // An init of 0.6 tells only of the freezes during a command, at that command's end.
            Err(SandboxError::Refused { .. }) => Some(Duration::ZERO),
            response => response.ok().map(Duration::from_millis),
        });
        lengths.collect::<Option<Vec<_>>>()?.into_iter().max()
    }

    /// Lets its inits forget their freezes so far.
    pub(crate) async fn forget_freezes(&self) {
        for member in self.list_members() {
            // After a failure, the same freeze is only noted again.
            let _ = tokio::time::timeout(INIT_TIME, member.init.forget_freezes()).await;
        }
    }
}
