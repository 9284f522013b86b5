//! Finds the reason for a failed dump or restore in CRIU's log, for `criu::explain_command`.
//!
//! CRIU reports errors in lines like `(00.012345) Error (criu/files.c:123): ...`. The first is the
//! cause, the others are its consequences. Frequent errors get a sentence that users understand.

use std::path::{Path, PathBuf};

/// The reason why CRIU failed, and the end of its log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CriuFailure {
    pub(crate) reason: String,
    pub(crate) log: String,
    /// The cause is a unix socket that leads outside.
    pub(crate) has_outside_socket: bool,
}

/// A cause of a failed dump that can be removed before another try.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum DumpObstacle {
    /// A signal reached a process just before CRIU could block it.
    Signal,
    /// A process holds a descriptor of `/dev/tty`.
    DevTty,
    /// A user's file has the name that CRIU wants for a link to the deleted file at this path.
    LinkNameTaken(PathBuf),
}

/// Finds the obstacle in the log of a dump. Without a log, CRIU has not run.
pub(crate) fn read_obstacle(log: &Path) -> Option<DumpObstacle> {
    find_obstacle(&String::from_utf8_lossy(&std::fs::read(log).ok()?))
}

fn find_obstacle(log: &str) -> Option<DumpObstacle> {
    log.lines().filter_map(parse_error).find_map(|error| {
        // This comes first, because a path may hold the words of the other errors.
        if let Some((_, rest)) = error.split_once("Can't link remap to ") {
            let path = rest.strip_suffix(": File exists")?;
            Some(DumpObstacle::LinkNameTaken(path.into()))
        } else if error.contains("task interruption") {
            Some(DumpObstacle::Signal)
        } else {
            let is_dev_tty = error.contains("ctty inheritance detected");
            is_dev_tty.then_some(DumpObstacle::DevTty)
        }
    })
}

/// Parts of an error that must all occur, and its explanation. The first match counts.
const EXPLANATIONS: &[(&[&str], &str)] = &[
    (
        &["io_uring"],
        "a process uses io_uring, which cannot be checkpointed",
    ),
    (
        // "External" or "external".
        &["unix", "xternal"],
        "a process holds a unix socket that is connected to something outside the sandbox",
    ),
    (
        &["unix: Can't dump half of stream unix connection"],
        "a process holds a unix socket whose other end is outside the sandbox",
    ),
    (
        &["unix", "connection to unexpected"],
        "a process holds a unix socket whose other end is outside the sandbox",
    ),
    (
        &["Unix socket", "not found"],
        "a process holds a unix socket whose other end is outside its container; use TCP there",
    ),
    (
        &["unix: Unable too cut"],
        "the relative address of a unix socket is not the end of its path; bind an absolute one",
    ),
    (
        &["Can't dump that handle"],
        "a process watches a file that has no name any more",
    ),
    (
        &["inotify"],
        "a process watches files whose names cannot be found",
    ),
    (
        &["fsnotify"],
        "a process watches files whose names cannot be found",
    ),
    (
        &["Can't find suitable path for handle"],
        "a process watches a file whose name cannot be found",
    ),
    (
        &["ctty inheritance"],
        "a process holds /dev/tty in a way that cannot be checkpointed; let it open /dev/pts/N",
    ),
    (
        &["file lock"],
        "a process holds a file lock of an unsupported kind",
    ),
    (
        &["seccomp"],
        "a process has a seccomp filter that cannot be read",
    ),
    (
        &["Unsupported socket family"],
        "a process holds a socket of a kind that cannot be checkpointed",
    ),
    (
        &["packet socket"],
        "a process holds a packet socket that cannot be checkpointed",
    ),
    (
        &["Unknown netlink"],
        "a process holds a netlink socket that cannot be checkpointed",
    ),
    (
        &["netlink"],
        "a process holds a netlink socket with unread data or of an unsupported kind",
    ),
    (
        &["Connected TCP socket"],
        "a process holds an open TCP connection",
    ),
    (
        &["is being traced"],
        "a process is being traced by a debugger",
    ),
    (
        &["ptrace"],
        "a process cannot be stopped for the checkpoint; a debugger may be tracing it",
    ),
    (&["traced"], "a process is being traced by a debugger"),
    (
        &["Can't link remap", "File exists"],
        "a file named link_remap.N is in the way of CRIU's link to a deleted file; rename it",
    ),
    (
        &["ghost", "increase limit"],
        "a process holds a deleted file that is larger than 1 GiB",
    ),
    (
        &["Can't lookup mount"],
        "a process holds a file of the host",
    ),
    (&["mnt:"], "a mount of the sandbox cannot be checkpointed"),
    (
        &["anon"],
        "a process holds a kernel object that cannot be checkpointed",
    ),
    (&["Unable to freeze"], "the processes did not stop in time"),
    (&["Timeout reached"], "the processes did not stop in time"),
    (
        &["CLONE_NEWUSER"],
        "a process made namespaces that cannot be checkpointed",
    ),
    (
        &["Can't dump nested"],
        "a process made namespaces that cannot be checkpointed",
    ),
    (
        &["has bad size"],
        "a file that a process holds has changed since the checkpoint",
    ),
    (
        &["has bad build-ID"],
        "a program or library that a process runs has changed since the checkpoint",
    ),
    (
        &["Can't open file"],
        "a file that a process holds is missing",
    ),
    (
        &["No space left"],
        "there is no space left for the process images",
    ),
    (
        &["CPU"],
        "this host's processor lacks a feature that the processes use",
    ),
    (
        &["cpu:"],
        "this host's processor lacks a feature that the processes use",
    ),
];

/// Returns the text after `Error (file.c:line):`.
fn parse_error(line: &str) -> Option<&str> {
    let at = line.find("Error (")?;
    let rest = &line[at + "Error (".len()..];
    rest.split_once("): ").map(|(_, text)| text.trim())
}

/// Returns whether an error never explains a failure: it is harmless, or only sums up.
fn is_incidental(text: &str) -> bool {
    [
        "rlimit: Can't setup RLIMIT_NOFILE",
        "Dumping FAILED",
        "Restoring FAILED",
    ]
    .iter()
    .any(|s| text.contains(s))
}

/// Parses the pid and name from lines like `Dumping task (pid: 12 comm: sh)`.
fn parse_process(line: &str) -> Option<(u32, &str)> {
    let rest = &line[line.find("task (pid: ")? + "task (pid: ".len()..];
    let (pid, rest) = rest.split_once(' ')?;
    let comm = rest.strip_prefix("comm: ")?;
    Some((pid.parse().ok()?, comm.rsplit_once(')')?.0))
}

/// Finds the living process of an error like `Dump files (pid: 12) failed`. A log of errors alone
/// names it nowhere else.
fn find_named_process(error: &str) -> Option<(u32, String)> {
    let pid = error.split_once("(pid: ")?.1.split_once(')')?.0;
    let pid = pid.parse().ok()?;
    let comm = crate::processes::read_lossy(format!("/proc/{pid}/comm"))?;
    Some((pid, comm.trim_end().to_owned()))
}

/// Explains a failure by CRIU's log, or by the OCI runtime's error if the log has none.
pub(crate) fn explain(log: &[u8], runc_error: &str) -> CriuFailure {
    let text = String::from_utf8_lossy(log);
    let mut current = None;
    let mut errors: Vec<(&str, Option<(u32, &str)>)> = Vec::new();
    for line in text.lines() {
        current = parse_process(line).or(current);
        if let Some(error) = parse_error(line).filter(|e| !is_incidental(e)) {
            errors.push((error, current));
        }
    }
    let tail = crate::command::tail(log, crate::command::ERROR_TAIL_BYTES);
    let Some(&(first, process)) = errors.first() else {
        let reason = if runc_error.is_empty() {
            "CRIU failed without an error in its log"
        } else {
            runc_error
        };
        return CriuFailure {
            reason: reason.to_owned(),
            log: tail,
            has_outside_socket: false,
        };
    };
    let mut reason = match EXPLANATIONS
        .iter()
        .find(|(words, _)| words.iter().all(|w| first.contains(w)))
    {
        Some((_, explanation)) => format!("{explanation} (CRIU: {first})"),
        None => format!("CRIU: {first}"),
    };
    let process = process.map(|(pid, comm)| (pid, comm.to_owned()));
    let named = || {
        errors
            .iter()
            .find_map(|(error, _)| find_named_process(error))
    };
    if let Some((pid, comm)) = process.or_else(named) {
        reason.push_str(&format!(", in process {comm:?} with host pid {pid}"));
    }
    if let Some((second, _)) = errors.get(1).filter(|(e, _)| *e != first) {
        reason.push_str(&format!("; then: {second}"));
    }
    CriuFailure {
        reason,
        log: tail,
        has_outside_socket: first.contains("External socket is used"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn obstacle_comes_from_errors_and_not_from_names_of_processes_or_files() {
        let failed = |error: &str| {
            find_obstacle(&format!(
                "(00.1) Dumping task (pid: 7 comm: task interruption)\n\
                 (00.2) Error (criu/files.c:1): {error}\n"
            ))
        };
        assert_eq!(failed("Dump files (pid: 7) failed with -1"), None);
        let signal = failed("Unexpected 7 task interruption, aborting");
        assert_eq!(signal, Some(DumpObstacle::Signal));
        let tty = failed("tty: ctty inheritance detected sid/pgrp 7");
        assert_eq!(tty, Some(DumpObstacle::DevTty));
        let link = failed("Can't link remap to /task interruption: File exists");
        let path = PathBuf::from("/task interruption");
        assert_eq!(link, Some(DumpObstacle::LinkNameTaken(path)));
    }

    #[test]
    fn first_error_is_explained_with_its_process() {
        let log =
            b"(00.001) Error (criu/cr-restore.c:1): rlimit: Can't setup RLIMIT_NOFILE for self\n\
            (00.010) Dumping task (pid: 42 comm: my (odd) name)\n\
            (00.020) Error (criu/sk-unix.c:780): unix: Can't dump half of stream unix connection.\n\
            (00.021) Error (criu/cr-dump.c:1768): Dump files (pid: 42) failed with -1\n\
            (00.030) Error (criu/cr-dump.c:2128): Dumping FAILED.\n";
        let found = explain(log, "runc said no");
        assert!(
            found.reason.starts_with(
                "a process holds a unix socket whose other end is outside the sandbox"
            )
        );
        assert!(
            found.reason.contains("\"my (odd) name\" with host pid 42"),
            "{}",
            found.reason
        );
        assert!(
            found.reason.contains("then: Dump files"),
            "{}",
            found.reason
        );
        assert!(found.log.ends_with("Dumping FAILED."));
    }

    #[test]
    fn unknown_error_is_quoted_and_a_missing_one_comes_from_runc() {
        let found = explain(b"(00.1) Error (criu/x.c:1): Something new\n", "");
        assert_eq!(found.reason, "CRIU: Something new");
        assert_eq!(explain(b"", "criu not found").reason, "criu not found");
        assert_eq!(
            explain(b"junk \xff", "").reason,
            "CRIU failed without an error in its log"
        );
    }
}
