//! POSIX record locks, which CRIU loses on every file that a process maps.
//!
//! A dump saves the locks beside the images. After a restore, processes that miss one take it again
//! before anything runs: see `docs/design/41-record-locks.md`.

use crate::error::{Context, Result, SandboxError};
use crate::files::{read_json, write_atomically};
use crate::processes::{Process, find_living_thread, read_process};
use serde::{Deserialize, Serialize};
use std::fs;
use std::path::Path;

/// The file beside the images; absent if there are no locks.
const FILE: &str = "posix-locks.json";
const MAX_FILE_BYTES: u64 = 16 << 20;

/// A record lock of one process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RecordLock {
    /// The pid of its owner inside the sandbox.
    pub(crate) pid: i32,
    /// A descriptor of the locked file.
    pub(crate) fd: i32,
    /// Whether it excludes readers too.
    pub(crate) write: bool,
    /// The first locked byte.
    pub(crate) start: i64,
    /// The number of locked bytes; 0 means up to the end of the file.
    pub(crate) len: i64,
}

/// A lock that a restored process does not hold.
pub(crate) struct MissingLock {
    pub(crate) host_pid: i32,
    pub(crate) lock: RecordLock,
}

/// Lists the locks of frozen processes.
pub(crate) fn list(host_pids: &[i32]) -> Vec<RecordLock> {
    let processes = host_pids.iter().filter_map(|pid| read_process(*pid));
    processes.flat_map(|p| read_locks(&p)).collect()
}

/// Writes the locks beside the images, if there are any.
pub(crate) fn save(locks: &[RecordLock], images: &Path) -> Result<()> {
    if locks.is_empty() {
        return Ok(());
    }
    let json = serde_json::to_vec(locks).context(|| "cannot encode the file locks".into())?;
    write_atomically(&images.join(FILE), &json)
}

/// Reads the locks beside the images.
pub(crate) fn load(images: &Path) -> Result<Vec<RecordLock>> {
    let path = images.join(FILE);
    if !path.exists() {
        return Ok(Vec::new());
    }
    read_json(&path, MAX_FILE_BYTES)
}

/// Compares saved locks with the locks that restored processes hold.
pub(crate) fn find_missing(saved: &[RecordLock], host_pids: &[i32]) -> Result<Vec<MissingLock>> {
    let processes: Vec<_> = host_pids
        .iter()
        .filter_map(|pid| read_process(*pid))
        .collect();
    let mut missing = Vec::new();
    for lock in saved {
        let Some(owner) = processes.iter().find(|p| p.inside_pid == lock.pid) else {
            return Err(SandboxError::Restore {
                reason: format!(
                    "process {} inside the sandbox held a file lock and was not restored",
                    lock.pid
                ),
                log: String::new(),
            });
        };
        if !read_locks(owner).contains(lock) {
            missing.push(MissingLock {
                host_pid: owner.pid,
                lock: *lock,
            });
        }
    }
    Ok(missing)
}

fn read_locks(owner: &Process) -> Vec<RecordLock> {
    let mut found = Vec::new();
    for entry in fs::read_dir(format!("/proc/{}/fdinfo", find_living_thread(owner.pid)))
        .into_iter()
        .flatten()
        .flatten()
    {
        let Some(fd) = entry.file_name().to_str().and_then(|n| n.parse().ok()) else {
            continue;
        };
        let info = fs::read_to_string(entry.path()).unwrap_or_default();
        let locks = info.lines();
        found.extend(locks.filter_map(|l| parse_lock(l, owner.inside_pid, fd)));
    }
    found
}

/// Parses a line like `lock: 1: POSIX  ADVISORY  READ 8 00:29:935 128 128` of `fdinfo`.
fn parse_lock(line: &str, pid: i32, fd: i32) -> Option<RecordLock> {
    let fields: Vec<&str> = line.strip_prefix("lock:")?.split_whitespace().collect();
    let &[_, "POSIX", _, kind, _, _, start, end] = fields.as_slice() else {
        return None;
    };
    let start: i64 = start.parse().ok()?;
    let len = match end {
        "EOF" => 0,
        end => end
            .parse::<i64>()
            .ok()?
            .checked_sub(start)?
            .checked_add(1)?,
    };
    Some(RecordLock {
        pid,
        fd,
        write: kind == "WRITE",
        start,
        len,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_posix_locks_are_parsed() {
        let at = |line| parse_lock(line, 8, 3);
        let read = RecordLock {
            pid: 8,
            fd: 3,
            write: false,
            start: 128,
            len: 1,
        };
        assert_eq!(
            at("lock:\t1: POSIX  ADVISORY  READ 8 00:29:10010935 128 128"),
            Some(read)
        );
        let write = RecordLock {
            write: true,
            start: 0,
            len: 0,
            ..read
        };
        assert_eq!(
            at("lock:\t2: POSIX  ADVISORY  WRITE 8 00:29:10011203 0 EOF"),
            Some(write)
        );
        assert_eq!(
            at("lock:\t3: FLOCK  ADVISORY  WRITE 8 00:29:10011203 0 EOF"),
            None
        );
        assert_eq!(
            at("lock:\t4: OFDLCK ADVISORY  WRITE 8 00:29:10011203 0 EOF"),
            None
        );
        assert_eq!(at("pos:\t0"), None);
    }

    #[test]
    fn saved_locks_are_loaded_and_an_absent_file_means_none() {
        let dir = tempfile::tempdir().expect("a directory");
        assert_eq!(load(dir.path()).expect("read"), vec![]);
        save(&[], dir.path()).expect("saved");
        assert!(!dir.path().join(FILE).exists());
        let locks = [RecordLock {
            pid: 1,
            fd: 2,
            write: true,
            start: 3,
            len: 4,
        }];
        save(&locks, dir.path()).expect("saved");
        assert_eq!(load(dir.path()).expect("read"), locks);
        fs::write(dir.path().join(FILE), "junk").expect("written");
        assert!(load(dir.path()).is_err());
    }
}
