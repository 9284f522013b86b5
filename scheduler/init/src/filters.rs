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
    pid: libc::pid_t,
    written_pipes: Vec<u64>,
    /// The pipe of its standard input. A process that has such a pipe may be a filter.
    input: Option<u64>,
}

impl Process {
    fn locate(&self, file: &str) -> PathBuf {
        PathBuf::from(format!("/proc/{}/{file}", self.pid))
    }

    fn list_children(&self) -> Vec<libc::pid_t> {
        let threads = fs::read_dir(self.locate("task")).into_iter().flatten();
        let read = |thread: fs::DirEntry| fs::read_to_string(thread.path().join("children")).ok();
        let pids = String::from_iter(threads.flatten().filter_map(read));
        Vec::from_iter(pids.split(' ').filter_map(|pid| pid.parse().ok()))
    }

    /// Returns whether it has unread input, or still has a child although its input has ended.
    fn has_work(&self) -> bool {
        let mut options = File::options();
        options.read(true).custom_flags(libc::O_NONBLOCK);
        let Ok(pipe) = options.open(self.locate("fd/0")).map(OwnedFd::from) else {
            return false;
        };
        sys::count_unread(&pipe) > 0 || !(has_writer(&pipe) || self.list_children().is_empty())
    }

    /// A shell that is preempted while it collects a child has no child left, and its status says
    /// that it sleeps. `/proc/PID/syscall` tells such a process from a sleeper.
    fn is_runnable(&self) -> bool {
        fs::read(self.locate("syscall")).is_ok_and(|call| call.starts_with(b"running"))
    }
}

/// The job whose first process has ended.
#[derive(Clone, Copy)]
pub(crate) struct EndedJob {
    pub(crate) session: libc::pid_t,
    /// The pipe of its own input, which its servers inherit.
    pub(crate) input: Option<u64>,
}

/// Returns the number by which `/proc` names a pipe.
pub(crate) fn identify_pipe(pipe: &OwnedFd) -> Option<u64> {
    rustix::fs::fstat(pipe).ok().map(|stat| stat.st_ino)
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

/// Returns whether a process that leads to these pipes runs, waits for the disk, or has work left.
pub(crate) fn is_output_due(pipes: &[&OwnedFd], job: EndedJob) -> bool {
    let is_unread = || pipes.iter().any(|pipe| sys::count_unread(pipe) > 0);
    let inodes = BTreeSet::from_iter(pipes.iter().copied().filter_map(identify_pipe));
    let look = || list_resting(&find_writers(&inodes, job));
    // One look is no instant: a process may wake another one, and end before it is seen.
    is_unread() || look().is_none_or(|first| look() != Some(first)) || is_unread()
}

/// Lists the processes that write to these pipes. For each filter among them, it adds the writers
/// of that filter's input, and its children.
fn find_writers(pipes: &BTreeSet<u64>, job: EndedJob) -> Vec<Process> {
    let read = |pid| {
        read_process(pid, job).or_else(|| {
            // SAFETY: no pointers.
            let is_of_job = unsafe { libc::getsid(pid) } == job.session;
            // Init may not look into every process, so it suspects those of the job.
            is_of_job.then(|| Process {
                pid,
                written_pipes: pipes.iter().copied().collect(),
                input: None,
            })
        })
    };
    let mut others = Vec::from_iter(sys::list_other_pids().filter_map(read));
    let (mut pipes, mut children, mut writers) = (pipes.clone(), Vec::new(), Vec::new());
    loop {
        let found = Vec::from_iter(others.extract_if(.., |own| {
            children.contains(&own.pid) || own.written_pipes.iter().any(|pipe| pipes.contains(pipe))
        }));
        if found.is_empty() {
            return writers;
        }
        for filter in found.iter().filter(|own| own.input.is_some()) {
            pipes.extend(filter.input);
            children.extend(filter.list_children());
        }
        writers.extend(found);
    }
}

/// Returns `None` if init may not read the descriptors.
fn read_process(pid: libc::pid_t, job: EndedJob) -> Option<Process> {
    let (mut written_pipes, mut input) = (Vec::new(), None);
    let entries = fs::read_dir(format!("/proc/{pid}/fd")).ok()?;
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
        } else if entry.file_name() == "0" && job.input != Some(pipe) {
            input = Some(pipe);
        }
    }
    Some(Process {
        pid,
        written_pipes,
        input,
    })
}

/// Returns the threads with their counts of context switches, or `None` if a process is busy.
fn list_resting(processes: &[Process]) -> Option<Vec<String>> {
    let mut resting = Vec::new();
    for process in processes {
        for thread in fs::read_dir(process.locate("task")).ok()? {
            let status = fs::read(thread.ok()?.path().join("status")).ok()?;
            resting.push(describe_rest(&String::from_utf8_lossy(&status))?);
        }
        if process.input.is_some() && (process.has_work() || process.is_runnable()) {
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

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{BufRead, BufReader, Write};
    use std::process::{Command, Stdio};

    const NO_JOB: EndedJob = EndedJob {
        session: libc::pid_t::MAX,
        input: None,
    };

    #[test]
    fn sleeping_holder_is_awaited_only_while_it_has_unread_input() {
        let mut sleep = Command::new("sleep");
        sleep.arg("999").stdin(Stdio::piped());
        let mut holder = sleep.stdout(Stdio::piped()).spawn().unwrap();
        let output = OwnedFd::from(holder.stdout.take().unwrap());
        assert!(has_writer(&output));
        while is_output_due(&[&output], NO_JOB) {
            std::thread::yield_now();
        }
        holder.stdin.as_ref().unwrap().write_all(b"x").unwrap();
        let is_due = is_output_due(&[&output], NO_JOB);
        holder.kill().unwrap();
        holder.wait().unwrap();
        assert!(is_due);
    }

    #[test]
    fn filter_that_is_preempted_while_it_collects_its_child_is_awaited() {
        // SAFETY: an empty set is all zeros, and the set outlives the calls. Children inherit it.
        unsafe {
            let mut cpus = std::mem::zeroed();
            libc::CPU_SET(libc::sched_getcpu() as usize, &mut cpus);
            libc::sched_setaffinity(0, size_of_val(&cpus), &raw const cpus);
        }
        for _ in 0..200 {
            let mut shell = Command::new("bash");
            shell.args(["-c", r#"read -r line; echo "$(env true)$line""#]);
            shell.stdin(Stdio::piped()).stdout(Stdio::piped());
            let mut filter = shell.spawn().unwrap();
            filter.stdin.take().unwrap().write_all(b"x\n").unwrap();
            let output = OwnedFd::from(filter.stdout.take().unwrap());
            let pid = filter.id() as libc::pid_t;
            let processes = [read_process(pid, NO_JOB).unwrap()];
            let look = || list_resting(&processes);
            while sys::count_unread(&output) == 0 {
                // Each wake takes the CPU from the filter.
                std::thread::sleep(std::time::Duration::from_micros(20));
                let rests = look().is_some_and(|first| look() == Some(first));
                assert!(!rests || sys::count_unread(&output) > 0);
            }
            filter.wait().unwrap();
        }
    }

    #[test]
    fn holder_with_a_child_is_awaited_once_its_input_has_ended_unless_the_job_gave_that_input() {
        let mut shell = Command::new("sh");
        shell.args(["-c", "sleep 999 & echo $!; wait"]);
        shell.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut holder = shell.spawn().unwrap();
        let (mut output, mut child) =
            (BufReader::new(holder.stdout.take().unwrap()), String::new());
        output.read_line(&mut child).unwrap();
        let output = OwnedFd::from(output.into_inner());
        while is_output_due(&[&output], NO_JOB) {
            std::thread::yield_now();
        }
        let input = identify_pipe(&holder.stdin.take().unwrap().into());
        let are_due =
            [NO_JOB, EndedJob { input, ..NO_JOB }].map(|job| is_output_due(&[&output], job));
        sys::kill(child.trim().parse().unwrap(), libc::SIGKILL).unwrap();
        holder.wait().unwrap();
        assert_eq!(are_due, [true, false]);
    }
}
