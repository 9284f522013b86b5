//! The lease guard: a process that freezes the host's sandboxes when its lease ends.
//! `Membership` starts it as a second `tidepool-host`, whose `main` calls [`run`].
//!
//! It is separate from the daemon, because a daemon that is dead or stopped cannot freeze anything,
//! while its sandboxes run on. It survives the daemon, and ends once no sandbox is left to guard.

use std::ffi::OsString;
use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use tidepool_runtime::SandboxFreezer;

use crate::error::{Context, HostError, Result};
use crate::state::lease::{FreezerLock, LeaseFile, now};

/// The first argument of a `tidepool-host` that is a guard. The lease's directory and the
/// sandboxes' cgroup follow.
pub const ARGUMENT: &str = "lease-guard";
/// Held by the guard as long as it lives.
const LOCK: &str = "lease-guard.lock";
/// The longest time between two looks at a valid lease.
const LEASE_POLL: Duration = Duration::from_millis(200);
/// The time between two requests to freeze, since processes can escape one.
const FREEZE_AGAIN: Duration = Duration::from_millis(20);
/// A guard without sandboxes and without a lease ends after this.
const IDLE: Duration = Duration::from_secs(5);

/// Returns whether a guard is at work.
pub(crate) fn is_running(dir: &Path) -> Result<bool> {
    Ok(lock(dir)?.is_none())
}

/// Starts a guard, unless one is at work. Returns once it is ready to freeze.
pub(crate) fn ensure_guard(dir: &Path, cgroup_parent: &str) -> Result<()> {
    if is_running(dir)? {
        return Ok(());
    }
    let program = std::env::current_exe().context("finding this program")?;
    let mut guard = Command::new(program);
    guard.arg(ARGUMENT).arg(dir).arg(cgroup_parent);
    guard.stdin(Stdio::null()).stdout(Stdio::piped());
    // Signals of a terminal are for the daemon only.
    let mut guard = guard.process_group(0).spawn().context("starting it")?;
    let mut ready = guard.stdout.take().expect("its stdout is a pipe");
    std::thread::spawn(move || guard.wait());
    if ready.read_exact(&mut [0]).is_err() && !is_running(dir)? {
        return Err(HostError::failed("it ended at once; see its error above"));
    }
    Ok(())
}

/// Takes the lock of the guard. None if a guard has it.
fn lock(dir: &Path) -> Result<Option<File>> {
    let path = dir.join(LOCK);
    let file = File::create(&path).context(format!("opening {}", path.display()))?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(Some(file)),
        Err(Errno::WOULDBLOCK) => Ok(None),
        Err(e) => Err(e).context(format!("locking {}", path.display())),
    }
}

/// Runs a guard until nothing is left to guard.
pub fn run(mut arguments: impl Iterator<Item = OsString>) -> ExitCode {
    let (dir, cgroup) = (arguments.next(), arguments.next());
    let guarded = match (dir, cgroup.as_ref().and_then(|c| c.to_str())) {
        (Some(dir), Some(cgroup)) => guard(Path::new(&dir), cgroup),
        _ => Err(HostError::invalid("a lease guard needs two arguments")),
    };
    if let Err(e) = guarded {
        eprintln!("tidepool-host: error: guarding the lease: {e}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn guard(dir: &Path, cgroup_parent: &str) -> Result<()> {
    let Some(_alone) = lock(dir)? else {
        return Ok(());
    };
    let lease = LeaseFile::open(dir)?;
    let mut freezer = SandboxFreezer::new(cgroup_parent)?;
    // `is_held` means that an earlier guard left sandboxes frozen, not that the lease is valid.
    let mut is_frozen = lease.is_held();
    if is_frozen {
        freezer.take_over()?;
    }
    // Tells `ensure_guard` that this guard is ready. The daemon may be dead by now.
    let _ = std::io::stdout().write_all(b"\n");
    let mut has_warned = false;
    let mut last_needed = Instant::now();
    while last_needed.elapsed() < IDLE {
        let left = lease.end().saturating_sub(now());
        if left.is_zero() {
            // The sandboxes must stand still, even if something here fails.
            if !is_frozen {
                print_failure(lease.set_held(true));
                is_frozen = true;
            }
            let frozen = freezer.freeze_all();
            // The count includes sandboxes that were frozen before. After an error, some may run.
            if !matches!(frozen, Ok(0)) {
                last_needed = Instant::now();
            }
            if let Err(e) = frozen
                && !std::mem::replace(&mut has_warned, true)
            {
                print_failure(Err(e.into()));
            }
            std::thread::sleep(FREEZE_AGAIN);
            continue;
        }
        last_needed = Instant::now();
        if is_frozen {
            // Do not thaw during a capture. Do not block either: the lease may end again.
            if !freezer.thaw_all(|name| lock_sandbox(dir, name)) {
                std::thread::sleep(FREEZE_AGAIN);
                continue;
            }
            print_failure(lease.set_held(false));
            is_frozen = false;
        }
        std::thread::sleep(left.min(LEASE_POLL));
    }
    Ok(())
}

/// Takes the freezer lock of the sandbox whose cgroup has this name, which begins with its id.
fn lock_sandbox(state_dir: &Path, cgroup_name: &str) -> Option<FreezerLock> {
    let id = cgroup_name.split('-').next().unwrap_or_default();
    FreezerLock::try_lock_alone(&state_dir.join("sandboxes").join(id))
}

fn print_failure(done: Result<()>) {
    if let Err(e) = done {
        eprintln!("tidepool-host: error: guarding the lease: {e}");
    }
}
