//! Sandboxes that die by themselves. After lack of memory they are restored.
//!
//! A sandbox lives as long as its init. A [`DeathWatch`] waits for the end of init, and
//! `operations/deaths.rs` finds the reason. An end that a user asked for is no death.

use rustix::process::{Pid, PidfdFlags, pidfd_open};
use tidepool_proto::SandboxId;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::mpsc::UnboundedSender;
use tokio::task::AbortHandle;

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
