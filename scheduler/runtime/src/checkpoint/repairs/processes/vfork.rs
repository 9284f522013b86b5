//! Threads that wait for a `vfork` child to start its program.
//!
//! Such a thread sleeps in the kernel until its child calls `exec` or ends. If the child is frozen
//! before that, CRIU cannot seize the parent: it tries for ten seconds and the dump fails.
//!
//! So `Containers` and `dump` freeze sandboxes with [`freeze_for_dump`], which avoids such moments.

use std::time::{Duration, Instant};

use super::calls::thaw_sandbox;
use crate::error::{Result, SandboxError};
use crate::processes::{is_sleeping_in, list_threads};
use crate::resources::cgroup::Cgroups;

/// Kernel functions in which a parent waits for its `vfork` child, as `wchan` names them.
const WAIT_FUNCTIONS: [&str; 4] = ["kernel_clone", "wait_for_vfork_done", "_do_fork", "do_fork"];

/// Time to look for a moment at which no thread waits for a `vfork` child.
const SEARCH_TIME: Duration = Duration::from_secs(20);
/// Time between two checks whether a thread still waits for its child.
const POLL_TIME: Duration = Duration::from_micros(100);

/// Freezes a cgroup at a moment when its processes can be dumped.
///
/// After [`SEARCH_TIME`] the cgroup is frozen all the same, and [`refuse_waiting_thread`] refuses
/// the dump.
pub(crate) fn freeze_for_dump(cgroups: &Cgroups, cgroup: &str) -> Result<()> {
    let thaw = || thaw_sandbox(cgroups, cgroup);
    // Already asked to freeze: skip the search, which thaws. This completes the freeze, and
    // thaws only if it is stuck.
    if cgroups.is_frozen(cgroup)? {
        return cgroups.freeze_running(cgroup, &thaw);
    }
    let until = Instant::now() + SEARCH_TIME;
    loop {
        cgroups.freeze_running(cgroup, &thaw)?;
        let processes = cgroups.list_processes(cgroup).inspect_err(|_| {
            let _ = thaw();
        });
        let Some(tid) = find_waiting_thread(&processes?) else {
            return Ok(());
        };
        if Instant::now() >= until {
            return Ok(());
        }
        thaw()?;
        // The best moment is right after the thread went on: it may start the next program soon.
        while is_sleeping_in(tid, &WAIT_FUNCTIONS) && Instant::now() < until {
            std::thread::sleep(POLL_TIME);
        }
    }
}

/// Refuses a dump that would only time out.
pub(crate) fn refuse_waiting_thread(frozen_pids: &[i32]) -> Result<()> {
    let Some(tid) = find_waiting_thread(frozen_pids) else {
        return Ok(());
    };
    Err(SandboxError::Dump {
        reason: format!(
            "thread with host pid {tid} waits for a child that has not started its program yet \
             (vfork); retry when it has"
        ),
        log: String::new(),
    })
}

fn find_waiting_thread(frozen_pids: &[i32]) -> Option<i32> {
    let mut threads = list_threads(frozen_pids).into_iter();
    threads.find(|tid| is_sleeping_in(*tid, &WAIT_FUNCTIONS))
}
