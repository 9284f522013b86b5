//! The inside of a lease guard: `main.rs` calls [`run`]. Its stdin is the lease's memory, and its
//! stdout tells the daemon the pid of its twin, or an error.

use std::ffi::OsString;
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::process::ExitCode;
use std::time::Duration;

use tidepool_runtime::{SandboxFreezer, join_helper_cgroup};

use super::sentry::Sentry;
use crate::error::{Context, HostError, Result};
use crate::state::lease_memory::LeaseMemory;

/// The first argument of a `tidepool-host` that is a guard. The state directory, by which later
/// daemons find it, and the sandboxes' cgroup follow.
pub const ARGUMENT: &str = "lease-guard";
/// A guard without sandboxes and without a lease ends after this.
const IDLE: Duration = Duration::from_secs(5);

/// Runs a guard until nothing is left to guard. Call it before any thread is started.
pub fn run(mut arguments: impl Iterator<Item = OsString>) -> ExitCode {
    let guarded = match arguments.nth(1).as_ref().and_then(|c| c.to_str()) {
        Some(cgroup_parent) => guard_sandboxes(cgroup_parent),
        None => Err(HostError::invalid("a lease guard needs two arguments")),
    };
    if let Err(e) = guarded {
        let _ = writeln!(io::stdout(), "{e}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn guard_sandboxes(cgroup_parent: &str) -> Result<()> {
    let memory = io::stdin().as_fd().try_clone_to_owned();
    let lease = LeaseMemory(memory.context("taking the lease")?.into());
    let freezer = SandboxFreezer::new(cgroup_parent)?;
    // Later failures have no reader.
    freezer.list_cgroups()?;
    join_helper_cgroup()?;
    avoid_kills();
    // SAFETY: this process has a single thread.
    match unsafe { libc::fork() } {
        -1 => return Err(io::Error::last_os_error()).context("starting its twin"),
        0 => {}
        // The daemon may be dead by now.
        twin => drop(writeln!(io::stdout(), "{twin}")),
    }
    lock_memory(&lease);
    let mut sentry = Sentry::new(&lease, &freezer);
    loop {
        let pause = sentry.enforce_lease();
        if sentry.idle_time() > IDLE {
            return Ok(());
        }
        std::thread::sleep(pause);
    }
}

/// Keeps away the kills that are not meant for a guard, such as `killall tidepool-host`.
fn avoid_kills() {
    let _ = rustix::thread::set_name(c"tidepool-lease");
    let _ = std::fs::write("/proc/self/oom_score_adj", "-1000");
    // Both twins get a SIGHUP if the daemon ends while one of them is stopped.
    // SAFETY: no handler is installed.
    unsafe { libc::signal(libc::SIGHUP, libc::SIG_IGN) };
}

/// Keeps the binary and the lease in memory, if this process may: a page fault waits for a disk.
fn lock_memory(lease: &LeaseMemory) {
    let (anywhere, fd) = (std::ptr::null_mut(), lease.0.as_raw_fd());
    // SAFETY: the new mapping replaces none, and is never accessed.
    unsafe {
        libc::mmap(anywhere, 1, libc::PROT_READ, libc::MAP_SHARED, fd, 0);
        libc::mlockall(libc::MCL_CURRENT | libc::MCL_FUTURE);
    }
}
