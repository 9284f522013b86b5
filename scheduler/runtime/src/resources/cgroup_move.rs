//! Lets other work overlap the kernel's wait before a process moves into a cgroup. `Containers` and
//! `direct_restore` use this.
//!
//! A move waits about 10 ms for a grace period of RCU, unless another one was asked for just before.

use super::cgroup::Cgroups;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::time::Duration;

/// About the shortest time for which the kernel remembers a request.
const REPEAT_TIME: Duration = Duration::from_millis(8);
const MAX_REQUESTS: usize = 32;

/// Keeps the kernel ready for a move, until it is dropped.
pub(crate) struct ExpectedMove {
    _alive: Sender<()>,
}

impl ExpectedMove {
    /// Returns nothing if the move itself has to wait.
    pub(crate) fn announce(cgroups: &Cgroups, cgroup: &str) -> Option<Self> {
        let file = cgroups.v2_dir(cgroup)?.join("cgroup.threads");
        let (alive, dropped) = mpsc::channel();
        let ask = move || {
            for _ in 0..MAX_REQUESTS {
                // The kernel waits, and then refuses: no thread can leave its process's cgroup.
                // This names the main thread, since newer kernels do not wait for the caller's own.
                let _ = std::fs::write(&file, std::process::id().to_string());
                if dropped.recv_timeout(REPEAT_TIME) != Err(RecvTimeoutError::Timeout) {
                    break;
                }
            }
        };
        let thread = std::thread::Builder::new().name("cgroup-move".into());
        thread.spawn(ask).ok().map(|_| Self { _alive: alive })
    }
}
