//! The tasks of a sandbox without eBPF, read from `/proc`. The registry uses this for the `walk`
//! probe set.
//!
//! It costs a look at every process of the host, some microseconds each, and it is no snapshot: to
//! get one, freeze the sandbox or read twice. A task that starts and ends between two readings
//! leaves no trace.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;

use super::procfs::{is_process_gone, list_numbers, read_file};
use super::tasks::{TaskInfo, TaskTable};

/// Listings in one reading. A sandbox that keeps creating processes is never at rest anyway.
const MAX_LISTINGS: u32 = 8;
/// The kernel's limit of nested pid namespaces.
const MAX_NESTED: usize = 32;
/// `NS_GET_PARENT` on x86-64 and arm64.
const NS_GET_PARENT: libc::c_ulong = 0xb702;
/// `/proc` gives start times in hundredths of a second.
const NANOS_PER_TICK: u64 = 10_000_000;

/// Returns the inode of a process's pid namespace, by which a [`Target`](crate::Target) names a
/// sandbox.
///
/// # Errors
/// The process does not exist, or the caller may not inspect it.
pub fn pid_ns_inode(pid: u32) -> io::Result<u64> {
    Ok(fs::metadata(format!("/proc/{pid}/ns/pid"))?.ino())
}

/// Reads all tasks of a pid namespace and of those nested in it, with their scheduler counters.
///
/// Start times have the resolution of `/proc`, 10 ms. Compare the table only with others from this
/// function. Processes that end during the reading are left out.
///
/// # Errors
/// `/proc` cannot be read or has an unknown format.
pub fn tasks_from_proc(pid_ns_inode: u64) -> io::Result<TaskTable> {
    // Without this file every task would look as if it had just ended.
    read_file("/proc/self/schedstat")
        .map_err(|e| io::Error::other(format!("this kernel shows no scheduler counters: {e}")))?;
    let mut tasks = Vec::new();
    let mut known = HashSet::new();
    // List until nothing is new: so a process that is born during one listing and lives on is
    // found.
    for _ in 0..MAX_LISTINGS {
        let mut found_new = false;
        for pid in list_numbers("/proc")? {
            if !known.insert(pid) || !is_in_namespace(pid, pid_ns_inode)? {
                continue;
            }
            found_new = true;
            let tids = ignore_gone(list_numbers(&format!("/proc/{pid}/task")))?;
            for tid in tids.unwrap_or_default() {
                tasks.extend(ignore_gone(read_task(pid, tid))?);
            }
        }
        if !found_new {
            break;
        }
    }
    tasks.sort_by_key(|t| t.tid);
    Ok(TaskTable { tasks })
}

/// Turns the error of a process that has ended into None.
fn ignore_gone<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(e) if is_process_gone(&e) => Ok(None),
        Err(e) => Err(e),
    }
}

/// Whether a process is in this pid namespace or in one nested in it.
fn is_in_namespace(pid: u32, pid_ns_inode: u64) -> io::Result<bool> {
    let mut namespace = match File::open(format!("/proc/{pid}/ns/pid")) {
        // Root may inspect every process of a sandbox, so a refusal means a process of the host.
        Err(e) if is_process_gone(&e) || e.kind() == io::ErrorKind::PermissionDenied => {
            return Ok(false);
        }
        opened => opened?,
    };
    for _ in 0..=MAX_NESTED {
        if namespace.metadata()?.ino() == pid_ns_inode {
            return Ok(true);
        }
        // SAFETY: no pointers; `namespace` is open.
        let parent = unsafe { libc::ioctl(namespace.as_raw_fd(), NS_GET_PARENT) };
        if parent < 0 {
            return match io::Error::last_os_error() {
                // The namespace has no parent that this process can see.
                e if e.raw_os_error() == Some(libc::EPERM) => Ok(false),
                e => Err(e),
            };
        }
        // SAFETY: a new descriptor that nothing else owns.
        namespace = File::from(unsafe { OwnedFd::from_raw_fd(parent) });
    }
    Ok(false)
}

fn read_task(pid: u32, tid: u32) -> io::Result<TaskInfo> {
    let read = |name: &str| read_file(format!("/proc/{pid}/task/{tid}/{name}"));
    let (stat, status, schedstat) = (read("stat")?, read("status")?, read("schedstat")?);
    parse_task(pid, tid, &stat, &status, &schedstat)
        .ok_or_else(|| io::Error::other(format!("/proc/{pid}/task/{tid} has an unknown format")))
}

fn parse_task(
    pid: u32,
    tid: u32,
    stat: &[u8],
    status: &[u8],
    schedstat: &[u8],
) -> Option<TaskInfo> {
    // The name is in parentheses and may hold any byte.
    let open = stat.iter().position(|b| *b == b'(')?;
    let close = stat.iter().rposition(|b| *b == b')')?;
    let comm = String::from_utf8_lossy(stat.get(open + 1..close)?).into_owned();
    let rest = std::str::from_utf8(stat.get(close + 2..)?).ok()?;
    let fields: Vec<&str> = rest.split_ascii_whitespace().collect();
    // After the name, index 0 is the state, 1 the parent and 19 the start time; see proc(5).
    let state = *fields.first()?;
    let start_ticks: u64 = fields.get(19)?.parse().ok()?;

    let status = String::from_utf8_lossy(status);
    let line = |key: &str| status.lines().find_map(|l| l.strip_prefix(key));
    // The ids come outermost first: the reader's own namespace, then the sandbox's.
    let id_inside = |key: &str| line(key)?.split_ascii_whitespace().nth(1)?.parse().ok();
    let counter = |key: &str| line(key)?.trim().parse().ok();

    // Time on a CPU, time in its queue, number of time slices.
    let schedstat = std::str::from_utf8(schedstat).ok()?;
    let mut sched = schedstat.split_ascii_whitespace();
    Some(TaskInfo {
        tid,
        tgid: pid,
        // 0 if there is no second id, as for a task in the reader's own namespace.
        ns_tid: id_inside("NSpid:").unwrap_or(0),
        ns_tgid: id_inside("NStgid:").unwrap_or(0),
        parent_tgid: fields.get(1)?.parse().ok()?,
        start_boottime_ns: start_ticks.saturating_mul(NANOS_PER_TICK),
        comm,
        exited: matches!(state, "Z" | "X"),
        running: state == "R",
        sum_exec_runtime_ns: sched.next()?.parse().ok()?,
        nvcsw: counter("voluntary_ctxt_switches:")?,
        nivcsw: counter("nonvoluntary_ctxt_switches:")?,
        pcount: sched.nth(1)?.parse().ok()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn task_with_parentheses_in_its_name_is_parsed() {
        let stat = b"77 (a) R (b) S 5 77 77 0 -1 0 0 0 0 0 0 0 0 0 20 0 1 0 1234 1 1\n";
        let status = b"Name:\tx\nNStgid:\t77\t3\nNSpid:\t77\t3\n\
            voluntary_ctxt_switches:\t4\nnonvoluntary_ctxt_switches:\t6\n";
        let task = parse_task(77, 77, stat, status, b"100 20 9\n").expect("a task");
        assert_eq!((task.comm.as_str(), task.running), ("a) R (b", false));
        assert_eq!((task.parent_tgid, task.ns_tgid), (5, 3));
        assert_eq!(task.start_boottime_ns, 12_340_000_000);
        let counters = (task.sum_exec_runtime_ns, task.nvcsw, task.nivcsw);
        assert_eq!((counters, task.pcount), ((100, 4, 6), 9));
    }

    #[test]
    fn truncated_task_is_not_parsed() {
        assert!(parse_task(77, 77, b"77 (a", b"", b"").is_none());
    }

    #[test]
    fn own_namespace_contains_this_process() {
        let own = pid_ns_inode(std::process::id()).expect("a namespace");
        let table = tasks_from_proc(own).expect("a table");
        let this = |t: &&TaskInfo| t.tid == std::process::id();
        let this = table.tasks.iter().find(this).expect("this process");
        assert!(!this.exited && this.sum_exec_runtime_ns > 0);
    }

    #[test]
    fn unknown_namespace_has_no_tasks() {
        assert_eq!(tasks_from_proc(1).expect("a table").tasks, []);
    }
}
