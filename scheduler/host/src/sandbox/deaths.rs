//! Sandboxes that die by themselves. After lack of memory they are restored.
//!
//! A sandbox lives as long as its init. A [`DeathWatch`] waits for the end of init, and
//! [`Host::handle_death`] finds the reason. An end that a user asked for is no death.

use std::sync::Weak;

use rustix::process::{Pid, PidfdFlags, pidfd_open};
use tidepool_proto::api::*;
use tidepool_proto::turn::Evidence;
use tidepool_proto::{ErrorKind, SandboxId};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};
use tokio::task::AbortHandle;

use crate::error::{HostError, Result};
use crate::host::{Host, now_ms};
use crate::progress::Reporter;
use crate::sandbox::lifecycle::runtime_name;
use crate::sandbox::record::LocalRecord;
use crate::sandbox::{RunningSandbox, Sandbox, TurnState, alive};

/// The most restores within `RESTORES_WITHIN_MS`. A sandbox that runs out of memory more often
/// stays dead.
const MAX_RESTORES: usize = 3;
const RESTORES_WITHIN_MS: u64 = 10 * 60 * 1000;

/// The deaths of one sandbox since the daemon started.
#[derive(Debug, Default)]
pub(crate) struct Deaths {
    last: Option<SandboxDeath>,
    /// The times of restores after lack of memory.
    restores_ms: Vec<u64>,
    restore_due: bool,
}

impl Deaths {
    pub(crate) fn last(&self) -> Option<SandboxDeath> {
        self.last.clone()
    }

    /// Records a death, and decides whether the sandbox is to be restored.
    fn record(&mut self, reason: DeathReason, at_ms: u64) {
        self.restores_ms
            .retain(|restored| at_ms.saturating_sub(*restored) < RESTORES_WITHIN_MS);
        let may_restore = self.restores_ms.len() < MAX_RESTORES;
        self.restore_due = reason == DeathReason::OutOfMemory && may_restore;
        if self.restore_due {
            self.restores_ms.push(at_ms);
        }
        let gave_up = reason == DeathReason::OutOfMemory && !may_restore;
        self.last = Some(SandboxDeath {
            reason,
            at_ms,
            not_restored: gave_up.then(|| {
                format!(
                    "it ran out of memory again after {MAX_RESTORES} restores within {} minutes; \
                     restore an older checkpoint",
                    RESTORES_WITHIN_MS / 60_000
                )
            }),
        });
    }
}

/// Tells the daemon when the init of a sandbox ends. Dropping it ends the watch.
pub(crate) struct DeathWatch(AbortHandle);

impl DeathWatch {
    pub(crate) fn start(id: SandboxId, init_pid: u32, deaths: UnboundedSender<SandboxId>) -> Self {
        let task = tokio::spawn(async move {
            // If it cannot be opened, the process has ended already.
            if let Ok(init) = open_process(init_pid) {
                let _ = init.readable().await;
            }
            let _ = deaths.send(id);
        });
        Self(task.abort_handle())
    }
}

impl Drop for DeathWatch {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Opens a process. Its descriptor is readable once the process has ended.
fn open_process(pid: u32) -> std::io::Result<AsyncFd<std::os::fd::OwnedFd>> {
    let pid = Pid::from_raw(pid as i32).ok_or(std::io::ErrorKind::InvalidInput)?;
    let process = pidfd_open(pid, PidfdFlags::empty())?;
    // SAFETY: an owned descriptor stays open and the same.
    Ok(unsafe { AsyncFd::register_with_interest(process, Interest::READABLE) }?)
}

/// Handles the deaths that all [`DeathWatch`]es tell, as long as the daemon lives.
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
        let has_died = |running: &&RunningSandbox| !alive(running.init_pid);
        let died = state.running.as_ref().filter(has_died);
        let just_died = died.is_some();
        if let Some(running) = died {
            self.record_death(sandbox, &running.local);
            state.running = None;
            sandbox.publish(state, SandboxState::Dead);
        }
        let restore_due = std::mem::take(&mut sandbox.deaths.lock().restore_due);
        if state.running.is_some() {
            return;
        }
        if !restore_due {
            if just_died && let Err(e) = self.stop_assignment(sandbox.id).await {
                tracing::warn!(sandbox = %sandbox.record.name, error = %e, "cannot tell the cluster of a death");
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

    /// Restores the newest checkpoint, unless another host has taken the sandbox over.
    async fn restore_if_owned(
        &self,
        sandbox: &Sandbox,
        state: &mut TurnState,
    ) -> Result<RestoreInfo> {
        let known = self.transfer.client.sandbox(sandbox.id).await?;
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
        if self.count_oom_kills(local) > local.oom_kills {
            DeathReason::OutOfMemory
        } else {
            DeathReason::Killed
        }
    }

    /// Counts all processes that the kernel killed in a sandbox for lack of memory. 0 if nothing is
    /// left of the sandbox.
    fn count_oom_kills(&self, local: &LocalRecord) -> u64 {
        let name = runtime_name(local.id).ok();
        name.and_then(|name| self.runtime.count_oom_kills(&name).ok())
            .unwrap_or_default()
    }

    /// Notes processes that the kernel killed since the last turn for lack of memory, while init
    /// lived on. Returns their line of evidence.
    pub(crate) fn note_oom_kills(
        &self,
        sandbox: &Sandbox,
        running: &mut RunningSandbox,
    ) -> Option<String> {
        let kills = self.count_oom_kills(&running.local);
        let new = kills
            .checked_sub(running.local.oom_kills)
            .filter(|n| *n > 0)?;
        running.local.oom_kills = kills;
        if let Err(e) = sandbox.dir.save(&running.local) {
            tracing::debug!(sandbox = %sandbox.record.name, error = %e, "cannot note killed processes");
        }
        Some(Evidence::describe_oom_kills(new))
    }
}

impl Sandbox {
    /// Explains why the sandbox ended under a command that began at `since_ms`.
    pub(crate) fn explain_end(&self, since_ms: u64) -> HostError {
        let name = &self.record.name;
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

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: u64 = 60_000;

    #[test]
    fn sandbox_is_restored_after_lack_of_memory_a_few_times() {
        let mut deaths = Deaths::default();
        deaths.record(DeathReason::Killed, 0);
        assert!(!deaths.restore_due);
        for minute in 1..=3 {
            deaths.record(DeathReason::OutOfMemory, minute * MINUTE);
            assert!(deaths.restore_due, "minute {minute}");
            assert_eq!(deaths.last().unwrap().not_restored, None);
        }
        deaths.record(DeathReason::OutOfMemory, 4 * MINUTE);
        assert!(!deaths.restore_due);
        assert!(deaths.last().unwrap().not_restored.is_some());
        // The first restore is long ago by now.
        deaths.record(DeathReason::OutOfMemory, 11 * MINUTE);
        assert!(deaths.restore_due);
    }
}
