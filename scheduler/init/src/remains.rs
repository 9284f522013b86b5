//! Removes what a run of a service's program leaves behind, as the end of a container would.
//!
//! Each process of a run inherits a mark: an unusual hard limit of file locks. Linux ignores that
//! limit, no process can raise it, and a dump keeps it. See `docs/design/92-groups.md`.

use crate::sys;
use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

const MARK: u64 = 0x7fff_ff77;

/// Marks this process, and all that it is going to start.
pub(crate) fn mark_run() -> io::Result<()> {
    let old = sys::read_limit(libc::RLIMIT_LOCKS)?;
    let hard = MARK.min(old.rlim_max);
    sys::set_limit(libc::RLIMIT_LOCKS, old.rlim_cur.min(hard), hard)
}

/// Kills the marked processes except this one, and empties the memory file systems.
pub(crate) fn end_run(tmpfs: &[PathBuf]) {
    let mut killed = BTreeSet::new();
    // A process may fork between the listing and its end.
    loop {
        let new = Vec::from_iter(list_marked().filter(|pid| killed.insert(*pid)));
        if new.is_empty() {
            break;
        }
        for pid in new {
            let _ = sys::kill(pid, libc::SIGKILL);
        }
    }
    for top in tmpfs {
        let is_tmpfs = rustix::fs::statfs(top).is_ok_and(|of| of.f_type == libc::TMPFS_MAGIC);
        if is_tmpfs && let Ok(found) = top.metadata() {
            empty_dir(top, found.dev());
        }
    }
}

/// Returns whether a marked process may still hold its ports and its locks.
pub(crate) fn has_survivors() -> bool {
    let has_files = |pid: libc::pid_t| {
        let status = fs::read(format!("/proc/{pid}/status")).unwrap_or_default();
        let status = String::from_utf8_lossy(&status);
        let is_zombie = status.contains("\nState:\tZ") && status.contains("\nThreads:\t1\n");
        !status.is_empty() && !is_zombie
    };
    list_marked().any(has_files)
}

fn list_marked() -> impl Iterator<Item = libc::pid_t> {
    sys::list_other_pids().filter(|pid| is_marked(*pid))
}

fn is_marked(pid: libc::pid_t) -> bool {
    let limits = fs::read_to_string(format!("/proc/{pid}/limits")).unwrap_or_default();
    let locks = (limits.lines()).find_map(|line| line.strip_prefix("Max file locks"));
    locks.and_then(|line| line.split_whitespace().nth(1)?.parse().ok()) == Some(MARK)
}

/// Leaves the mounts below the directory as they are.
fn empty_dir(dir: &Path, device: u64) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        let _ = match entry.metadata() {
            Ok(found) if found.dev() != device => continue,
            Ok(found) if found.is_dir() => {
                empty_dir(&path, device);
                fs::remove_dir(path)
            }
            _ => fs::remove_file(path),
        };
    }
}
