//! Dumps and restores that an earlier daemon began and did not finish.
//!
//! The host daemon calls [`Containers::finish_interrupted`] when it starts.

use super::containers::Containers;
use crate::checkpoint::{CALL_NOTE, WORKER_LOG};
use crate::error::{Result, SandboxError, blocking};
use crate::mount_table::remove_tree;
use crate::processes::{find_field, read_lossy};
use crate::resources::Resources;
use crate::root::stage::Stage;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

/// A little more than the default time limit of CRIU.
const WAIT_TIME: Duration = Duration::from_secs(150);

impl Containers {
    /// Waits for dumps and restores of an earlier daemon, and unmounts their process images.
    ///
    /// Call it before anything else is done with sandboxes, and before old images are removed.
    pub async fn finish_interrupted(&self) -> Result<()> {
        let this = self.clone();
        blocking(move || {
            wait_for_or_kill_programs(&this.resources);
            for name in this.resources.records.names()? {
                match this.resources.records.get(&name) {
                    Ok(record) => {
                        remove_tree(&Stage(&record.stage).images())?;
                        if this.resources.records.dir(&name).join(CALL_NOTE).exists() {
                            tracing::warn!(
                                sandbox = %name,
                                "a daemon died during a call in a process, ending the sandbox"
                            );
                            this.resources.kill_processes(&record)?;
                        }
                    }
                    Err(SandboxError::NotFound(_)) => {}
                    Err(e) => {
                        tracing::warn!(
                            sandbox = %name, error = %e,
                            "cannot read the sandbox's record"
                        );
                    }
                }
            }
            Ok(())
        })
        .await
    }
}

/// Waits until neither CRIU nor the OCI runtime works for a sandbox, at most [`WAIT_TIME`].
///
/// CRIU puts its own code into a sandbox's processes, so killing CRIU or resuming the sandbox
/// would break them. If they are dead, CRIU may never end, so this function kills it.
fn wait_for_or_kill_programs(resources: &Resources) {
    let until = Instant::now() + WAIT_TIME;
    let mut logged = false;
    while let Some(pid) = find_program(&resources.config.run_dir) {
        if Instant::now() > until {
            tracing::warn!(pid, "a dump or restore of an earlier daemon does not end");
            return;
        }
        if !logged {
            tracing::info!(pid, "waiting for a dump or restore of an earlier daemon");
            logged = true;
        }
        end_programs_of_dead_sandboxes(resources);
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn end_programs_of_dead_sandboxes(resources: &Resources) {
    for name in resources.records.names().unwrap_or_default() {
        let record = resources.records.get(&name);
        if record.is_ok_and(|record| resources.cgroups.is_empty(&record.cgroup))
            && let Some(pid) = find_program(&resources.records.dir(&name))
        {
            tracing::info!(sandbox = %name, pid, "ending a program of a dead sandbox");
            // SAFETY: no pointers. CRIU leads a process group, or is in that of its runc.
            unsafe { libc::kill(-(pid as i32), libc::SIGKILL) };
        }
    }
}

/// Finds another process of this user that has `dir` or a path below it among its arguments, or
/// that is a CRIU worker with its log there. CRIU overwrites its arguments.
fn find_program(dir: &Path) -> Option<u32> {
    let me = std::process::id();
    fs::read_dir("/proc").ok()?.flatten().find_map(|entry| {
        let pid: u32 = entry.file_name().to_str()?.parse().ok()?;
        let arguments = fs::read(entry.path().join("cmdline")).ok()?;
        let mut paths = arguments.split(|b| *b == 0).map(as_path);
        let is_worker = || {
            let log = fs::read_link(entry.path().join("fd/2"));
            log.is_ok_and(|log| log.starts_with(dir) && log.ends_with(WORKER_LOG))
        };
        let works_there = paths.any(|p| p.starts_with(dir)) || is_worker();
        // Another user's process may only claim to work there.
        (works_there && pid != me && has_own_user(pid)).then_some(pid)
    })
}

/// Compares real users, because the plugin gives a working CRIU the sandbox's effective user.
fn has_own_user(pid: u32) -> bool {
    let status = read_lossy(format!("/proc/{pid}/status")).unwrap_or_default();
    let real = find_field(&status, "Uid:").and_then(|ids| ids.split_whitespace().next());
    real.and_then(|id| id.parse().ok()) == Some(rustix::process::getuid().as_raw())
}

fn as_path(argument: &[u8]) -> &Path {
    use std::os::unix::ffi::OsStrExt;
    Path::new(std::ffi::OsStr::from_bytes(argument))
}
