//! The processes of lease guards from outside: the daemon starts, finds, continues and ends them.

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, getuid, pidfd_open, pidfd_send_signal};

use super::process::ARGUMENT;
use crate::error::{Context, HostError, Result};
use crate::state::lease_memory::LeaseMemory;

/// One process of a guard. It runs on if this is dropped.
pub(super) struct GuardHandle(OwnedFd);

impl GuardHandle {
    /// Starts the two processes of a guard.
    pub(super) fn start_twins(
        dir: &Path,
        cgroup_parent: &str,
        lease: &LeaseMemory,
    ) -> Result<Vec<Self>> {
        // An upgrade may have replaced the file of this binary.
        let mut command = Command::new("/proc/self/exe");
        command.arg0(std::env::args_os().next().unwrap_or_default());
        command.arg(ARGUMENT).arg(dir).arg(cgroup_parent);
        command.stdin(lease.0.try_clone().context("sharing the lease")?);
        command.stdout(Stdio::piped()).stderr(Stdio::null());
        // Signals of a terminal are for the daemon only.
        command.current_dir("/").process_group(0);
        let mut child = command.spawn().context("running this binary")?;
        let first = Self::open(&child.id().to_string());
        let mut report = BufReader::new(child.stdout.take().expect("its stdout is a pipe"));
        std::thread::spawn(move || child.wait());
        let mut line = String::new();
        report.read_line(&mut line).context("reading its report")?;
        match (first, Self::open(line.trim())) {
            (Some(first), Some(twin)) => Ok(vec![first, twin]),
            (first, _) => {
                first.into_iter().for_each(Self::kill);
                Err(HostError::failed(format!(
                    "it ended at once: {}",
                    line.trim()
                )))
            }
        }
    }

    /// Finds the guards, of any release, for a state directory at this path.
    pub(super) fn find_all(dir: &Path) -> Result<Vec<Self>> {
        let processes = fs::read_dir("/proc").context("listing processes")?;
        let names = (processes.flatten()).filter_map(|entry| entry.file_name().into_string().ok());
        // Open first: the handle then cannot be that of a later process with this pid.
        let open_guard = |pid: String| Self::open(&pid).filter(|_| is_guard(&pid, dir));
        Ok(names.filter_map(open_guard).collect())
    }

    fn open(pid: &str) -> Option<Self> {
        let pid = Pid::from_raw(pid.parse().ok()?)?;
        pidfd_open(pid, PidfdFlags::empty()).ok().map(Self)
    }

    /// Lets the process go on if it is stopped. Returns false if it has ended.
    pub(super) fn keep_running(&self) -> bool {
        pidfd_send_signal(&self.0, Signal::CONT).is_ok() && !self.ends_within(0)
    }

    pub(super) fn kill(self) {
        let _ = pidfd_send_signal(&self.0, Signal::KILL);
        // One that takes longer hangs on a disk, and freezes nothing afterwards.
        self.ends_within(500);
    }

    /// Waits for less than a second.
    fn ends_within(&self, millis: i64) -> bool {
        let limit = Timespec {
            tv_sec: 0,
            tv_nsec: millis * 1_000_000,
        };
        poll(&mut [PollFd::new(&self.0, PollFlags::IN)], Some(&limit)) == Ok(1)
    }
}

fn is_guard(pid: &str, dir: &Path) -> bool {
    // Anybody can choose such arguments, and a container may have another directory at this path.
    let namespace = |pid| fs::read_link(format!("/proc/{pid}/ns/pid")).ok();
    let read = |file| fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default();
    let own_user = format!("\nUid:\t{}\t", getuid().as_raw());
    let arguments = [ARGUMENT.as_bytes(), dir.as_os_str().as_bytes()];
    namespace(pid) == namespace("self")
        && String::from_utf8_lossy(&read("status")).contains(&own_user)
        && (read("cmdline").split(|b| *b == 0).skip(1).take(2)).eq(arguments)
}
