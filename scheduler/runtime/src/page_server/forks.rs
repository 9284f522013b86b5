//! Holds a process that forks until it has all its pages, for `server.rs`.
//!
//! A child gets its own copy of each page that its parent lacked at the fork. The later children of
//! a held process share its pages: see `docs/design/58-lazy-memory.md`.

use super::job::JOB_FILE;
use crate::processes::{find_field, is_sleeping_in, list_threads, read_lossy};
use rustix::fs::{FlockOperation, flock};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::fs::File;
use std::io;
use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, Instant};

/// The kernel function in which a thread waits until its report is read.
const REPORT_FUNCTION: &str = "userfaultfd_event_wait_completion";
/// Limit of each wait for another thread. Afterwards a child may get a copy, which is no error.
const WAIT_TIME: Duration = Duration::from_secs(1);
const POLL_TIME: Duration = Duration::from_micros(100);

/// Calls `read` while this process can open no file. The report of a fork needs a descriptor, so
/// the kernel keeps it and its thread waiting, and fails with `EMFILE`.
pub(super) fn refuse_forks<T>(read: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let (usual, current) = (getrlimit(Resource::Nofile), Some(0));
    setrlimit(Resource::Nofile, Rlimit { current, ..usual })?;
    let result = read();
    setrlimit(Resource::Nofile, usual)?;
    result
}

/// Threads that stop when they leave the kernel, until this is dropped.
pub(super) struct Hold {
    /// Its end ends the tracer. Only that releases threads which are frozen or not yet stopped.
    release: Option<Sender<()>>,
    threads: Vec<i32>,
    /// A dump refuses traced threads, so it waits for this lock.
    _lock: File,
}

impl Hold {
    /// Holds the processes among `pids` whose report is unread, unless a debugger has them.
    pub(super) fn begin(pids: &[i32]) -> io::Result<Self> {
        let lock = File::open(JOB_FILE)?;
        flock(&lock, FlockOperation::LockShared)?;
        let mut reporting = Vec::new();
        wait_until(|| {
            reporting.extend(pids.iter().copied().filter(|pid| is_reporting(*pid)));
            !reporting.is_empty()
        });
        let mut threads = list_threads(&reporting);
        let ((release, released), (report, seized)) = (channel(), channel());
        std::thread::Builder::new().spawn(move || {
            threads.retain(|tid| interrupt_thread(*tid));
            let _ = report.send(threads);
            let _ = released.recv();
        })?;
        Ok(Self {
            release: Some(release),
            threads: seized.recv_timeout(WAIT_TIME).unwrap_or_default(),
            _lock: lock,
        })
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.release = None;
        wait_until(|| !self.threads.iter().any(|tid| is_traced(*tid)));
    }
}

fn wait_until(mut is_done: impl FnMut() -> bool) {
    let until = Instant::now() + WAIT_TIME;
    while !is_done() && Instant::now() < until {
        std::thread::sleep(POLL_TIME);
    }
}

fn is_reporting(pid: i32) -> bool {
    let mut threads = list_threads(&[pid]).into_iter();
    threads.any(|tid| is_sleeping_in(tid, &[REPORT_FUNCTION]))
}

fn is_traced(tid: i32) -> bool {
    let status = read_lossy(format!("/proc/{tid}/status")).unwrap_or_default();
    find_field(&status, "TracerPid:").is_some_and(|tracer| tracer != "0")
}

fn interrupt_thread(tid: i32) -> bool {
    // SAFETY: no pointers into this program's memory.
    let ask = |request| unsafe { libc::ptrace(request, tid, 0usize, 0usize) } == 0;
    ask(libc::PTRACE_SEIZE) && ask(libc::PTRACE_INTERRUPT)
}
