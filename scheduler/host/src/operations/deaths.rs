//! Handling the death of a sandbox: finding its reason, and restoring it after lack of memory.
//! `host/startup.rs` starts [`handle_deaths`]; execs and merges also check before they begin.

use std::sync::Weak;
use std::sync::atomic::Ordering;

use tidepool_proto::api::*;
use tidepool_proto::{ErrorKind, SandboxId};
use tokio::sync::mpsc::UnboundedReceiver;

use crate::clock::now_ms;
use crate::error::{HostError, Result};
use crate::host::Host;
use crate::progress::Reporter;
use crate::sandbox::record::LocalRecord;
use crate::sandbox::{RunningSandbox, Sandbox, TurnState, is_alive};
use crate::turn::observe::count_oom_kills;

/// Handles the deaths that the death watches report, as long as the daemon lives.
pub(crate) async fn handle_deaths(host: Weak<Host>, mut deaths: UnboundedReceiver<SandboxId>) {
    while let Some(id) = deaths.recv().await {
        let Some(host) = host.upgrade() else { return };
        let Ok(sandbox) = host.find(&id.to_string()) else {
            continue;
        };
        tokio::spawn(async move {
            let mut state = sandbox.turn_state.lock().await;
            host.handle_death(&sandbox, &mut state).await;
        });
    }
}

impl Host {
    /// Records the death of a sandbox if its init has ended. Restores the sandbox if it ran out of
    /// memory.
    pub(crate) async fn handle_death(&self, sandbox: &Sandbox, state: &mut TurnState) {
        let has_died = |running: &&RunningSandbox| !is_alive(running.init_pid);
        let died = state.running.as_ref().filter(has_died);
        let just_died = died.is_some();
        if let Some(running) = died {
            self.record_death(sandbox, &running.local);
            state.running = None;
            sandbox.publish(state, SandboxState::Dead);
        }
        // `record_death` sets this after lack of memory, up to a limit of recent restores.
        let restore_due = std::mem::take(&mut sandbox.deaths.lock().restore_due);
        if state.running.is_some() {
            return;
        }
        if !restore_due {
            if just_died && let Err(e) = self.release_dead(sandbox, state).await {
                tracing::warn!(sandbox = %sandbox.record.name, error = %e, "cannot release a dead sandbox");
            }
            return;
        }
        let name = &sandbox.record.name;
        match self.restore_if_owned(sandbox, state).await {
            Ok(restored) => {
                tracing::info!(sandbox = %name, turn = %restored.turn, "restored a sandbox that ran out of memory");
            }
            Err(e) => {
                tracing::error!(sandbox = %name, error = %e, "cannot restore a sandbox that ran out of memory");
                if let Some(last) = &mut sandbox.deaths.lock().last {
                    last.not_restored = Some(e.message);
                }
            }
        }
    }

    /// Gives up a dead sandbox, so that a user can restore it on any host. Removes its files here
    /// now, because no other host could do that later.
    async fn release_dead(&self, sandbox: &Sandbox, state: &mut TurnState) -> Result<()> {
        if self.cluster.is_none() {
            return Ok(());
        }
        self.stop_assignment(sandbox.id).await?;
        self.tear_down(sandbox, state).await
    }

    /// Restores the newest checkpoint, unless another host has taken the sandbox over.
    async fn restore_if_owned(
        &self,
        sandbox: &Sandbox,
        state: &mut TurnState,
    ) -> Result<RestoreInfo> {
        let known = self.store.client.sandbox(sandbox.id).await?;
        if known.is_none_or(|known| known.epoch != state.epoch) {
            return Err(HostError::conflict("another host has taken it over"));
        }
        let report = Reporter::new(|_| {});
        let newest = RestoreRequest::default();
        self.restore_dead(sandbox, state, &newest, &report).await
    }

    /// Records why a sandbox died. Call [`Self::handle_death`] afterwards.
    pub(crate) fn record_death(&self, sandbox: &Sandbox, local: &LocalRecord) {
        let reason = self.find_death_reason(local);
        tracing::warn!(sandbox = %sandbox.record.name, ?reason, "sandbox died");
        sandbox.deaths.lock().record(reason, now_ms());
    }

    fn find_death_reason(&self, local: &LocalRecord) -> DeathReason {
        // `local.oom_kills` counts only the kills that init outlived.
        if count_oom_kills(self, local) > local.oom_kills {
            DeathReason::OutOfMemory
        } else {
            DeathReason::Killed
        }
    }
}

impl Sandbox {
    /// Explains why the sandbox ended under a command that began at `since_ms`.
    pub(crate) fn explain_end(&self, since_ms: u64) -> HostError {
        let name = &self.record.name;
        if self.rolled_back_ms.load(Ordering::Relaxed) >= since_ms {
            // Clients repeat a command after `Unavailable`, which would undo the rollback.
            return HostError::conflict(format!("{name} was rolled back while the command ran"));
        }
        let last = self.deaths.lock().last();
        let death = last.filter(|death| death.at_ms >= since_ms);
        let why = match death.map(|death| death.reason) {
            Some(DeathReason::OutOfMemory) => format!(
                "{name} ran out of memory and ended while the command ran; \
                 `tidepool sandbox show {name}` tells whether its last checkpoint was restored"
            ),
            _ => format!("{name} ended while the command ran; its last checkpoint can be restored"),
        };
        HostError::new(ErrorKind::Unavailable, why)
    }
}
