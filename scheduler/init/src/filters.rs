//! Finds out whether more output of an ended job is on its way, as after `exec > >(tee log)`. `job`
//! waits for such filters, but not for a server that sleeps.

use crate::sys;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::PathBuf;

/// Shells keep their streams below this number.
const MAX_DESCRIPTORS: usize = 256;

/// A process, and the pipes that it has open.
struct Process {
    dir: PathBuf,
    written_pipes: Vec<u64>,
    /// The pipe of its standard input.
    input: Option<u64>,
}

/// Returns whether a process still has this pipe open for writing.
pub(crate) fn has_writer(pipe: &OwnedFd) -> bool {
    let mut fd = libc::pollfd {
        fd: pipe.as_raw_fd(),
        events: 0,
        revents: 0,
    };
    // SAFETY: `fd` outlives the call, which does not wait.
    unsafe { libc::poll(&raw mut fd, 1, 0) };
    fd.revents & libc::POLLHUP == 0
}

/// Returns whether a process that leads to these pipes runs, waits for the disk, or has unread
/// input. `session` is that of the job.
pub(crate) fn is_output_due(pipes: &[&OwnedFd], session: libc::pid_t) -> bool {
    let is_unread = || pipes.iter().any(|pipe| sys::count_unread(pipe) > 0);
    let inodes = pipes.iter().filter_map(|pipe| rustix::fs::fstat(pipe).ok());
    let inodes = BTreeSet::from_iter(inodes.map(|stat| stat.st_ino));
    let look = || list_resting(&find_writers(&inodes, session));
    // One look is no instant: a process may wake another one, and end before it is seen.
    is_unread() || look().is_none_or(|first| look() != Some(first)) || is_unread()
}

/// Lists the processes that write to these pipes, or to the input of such a process.
fn find_writers(pipes: &BTreeSet<u64>, session: libc::pid_t) -> Vec<Process> {
    let read = |pid| {
        let dir = PathBuf::from(format!("/proc/{pid}"));
        read_process(dir.clone()).or_else(|| {
            // SAFETY: no pointers.
            let is_of_job = unsafe { libc::getsid(pid) } == session;
            // Init may not look into every process, so it suspects those of the job.
            is_of_job.then(|| Process {
                dir,
                written_pipes: pipes.iter().copied().collect(),
                input: None,
            })
        })
    };
    let mut others = Vec::from_iter(sys::list_other_pids().filter_map(read));
    let (mut pipes, mut writers) = (pipes.clone(), Vec::new());
    loop {
        let writes = |own: &mut Process| own.written_pipes.iter().any(|pipe| pipes.contains(pipe));
        let found = Vec::from_iter(others.extract_if(.., writes));
        if found.is_empty() {
            return writers;
        }
        pipes.extend(found.iter().filter_map(|own| own.input));
        writers.extend(found);
    }
}

/// Returns `None` if init may not read the descriptors.
fn read_process(dir: PathBuf) -> Option<Process> {
    let (mut written_pipes, mut input) = (Vec::new(), None);
    let entries = fs::read_dir(dir.join("fd")).ok()?;
    for entry in entries.flatten().take(MAX_DESCRIPTORS) {
        let target = match fs::read_link(entry.path()) {
            Err(e) if e.kind() == std::io::ErrorKind::PermissionDenied => return None,
            target => target.unwrap_or_default(),
        };
        let number = target.to_str().and_then(|text| text.strip_prefix("pipe:["));
        let Some(pipe) = number.and_then(|text| text.strip_suffix(']')?.parse().ok()) else {
            continue;
        };
        // The mode of the link tells how the pipe was opened.
        if (entry.metadata()).is_ok_and(|link| link.mode() & libc::S_IWUSR != 0) {
            written_pipes.push(pipe);
        } else if entry.file_name() == "0" {
            input = Some(pipe);
        }
    }
    Some(Process {
        dir,
        written_pipes,
        input,
    })
}

/// Returns the threads with their counts of context switches, or `None` if a process is busy.
fn list_resting(processes: &[Process]) -> Option<Vec<String>> {
    let mut resting = Vec::new();
    for process in processes {
        for thread in fs::read_dir(process.dir.join("task")).ok()? {
            let status = fs::read(thread.ok()?.path().join("status")).ok()?;
            resting.push(describe_rest(&String::from_utf8_lossy(&status))?);
        }
        if process.input.is_some() && has_unread_input(process) {
            return None;
        }
    }
    Some(resting)
}

/// Returns `None` for a thread that runs or waits for the disk.
fn describe_rest(status: &str) -> Option<String> {
    let is_busy = |line: &str| line.starts_with("State:\tR") || line.starts_with("State:\tD");
    let is_sign = |line: &&str| line.starts_with("Pid:") || line.contains("_ctxt_switches:");
    (!status.lines().any(is_busy)).then(|| status.lines().filter(is_sign).collect())
}

fn has_unread_input(process: &Process) -> bool {
    let mut options = File::options();
    options.read(true).custom_flags(libc::O_NONBLOCK);
    let input = options.open(process.dir.join("fd/0"));
    input.is_ok_and(|pipe| sys::count_unread(&pipe.into()) > 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use std::process::{Command, Stdio};

    #[test]
    fn sleeping_holder_is_awaited_only_while_it_has_unread_input() {
        let mut sleep = Command::new("sleep");
        sleep.arg("999").stdin(Stdio::piped());
        let mut holder = sleep.stdout(Stdio::piped()).spawn().unwrap();
        let output = OwnedFd::from(holder.stdout.take().unwrap());
        assert!(has_writer(&output));
        while is_output_due(&[&output], -1) {
            std::thread::yield_now();
        }
        holder.stdin.as_ref().unwrap().write_all(b"x").unwrap();
        let is_due = is_output_due(&[&output], -1);
        holder.kill().unwrap();
        holder.wait().unwrap();
        assert!(is_due);
    }
}
