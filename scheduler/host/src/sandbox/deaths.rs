//! Sandboxes that die by themselves. After lack of memory they are restored.
//!
//! A sandbox lives as long as its init. A [`DeathWatch`] waits for the end of init, and
//! `operations/deaths.rs` finds the reason. An end that a user asked for is no death.

use rustix::process::{Pid, PidfdFlags, pidfd_open};
use tidepool_proto::SandboxId;
use tidepool_proto::api::*;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::mpsc::UnboundedSender;
use tokio::task::AbortHandle;

/// The most restores within `RESTORES_WITHIN_MS`. A sandbox that runs out of memory more often
/// stays dead.
const MAX_RESTORES: usize = 3;
const RESTORES_WITHIN_MS: u64 = 10 * 60 * 1000;

/// The deaths of one sandbox since the daemon started.
#[derive(Debug, Default)]
pub(crate) struct Deaths {
    pub(crate) last: Option<SandboxDeath>,
    /// The times of restores after lack of memory.
    restores_ms: Vec<u64>,
    /// The last death calls for a restore. `handle_death` clears this and restores.
    pub(crate) restore_due: bool,
}

impl Deaths {
    pub(crate) fn last(&self) -> Option<SandboxDeath> {
        self.last.clone()
    }

    /// Records a death, and decides whether the sandbox is to be restored.
    pub(crate) fn record(&mut self, reason: DeathReason, at_ms: u64) {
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
            // A process that cannot be opened is reported as ended.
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
