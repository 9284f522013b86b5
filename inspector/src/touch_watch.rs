//! Watches the dumped processes of a sandbox, its *servers*, for contact with anything else. The
//! host daemon begins a watch after a dump.
//!
//! `docs/design/101-untouched-servers.md` explains why their dump stays usable until then.

use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::ebpf::touches::{DumpedServers, TouchProbes, TouchTicket};
use crate::effects::SandboxSlot;
use crate::environment::Environment;
use crate::files::memory::MemoryFiles;
use crate::inspector::Inspector;
use crate::observation::Observation;
use crate::processes::proc_tasks::pid_ns_inode;
use crate::processes::procfs::{list_numbers, open_directory, read_at, read_link_at};
use crate::processes::tasks::TaskTable;

/// Every system call of the machine costs a little more while any watch lives.
#[must_use = "dropping it ends the watch"]
pub struct TouchWatch {
    probes: Arc<Mutex<TouchProbes>>,
    ticket: TouchTicket,
    /// The servers, their CPU time and their surroundings at the dump.
    servers: BTreeSet<u32>,
    cpu_time: Duration,
    memory: MemoryFiles,
    around: Environment,
}

impl TouchWatch {
    /// Begins to watch a sandbox that is frozen since its dump and the observation `dumped`.
    ///
    /// # Errors
    /// The reason why it cannot be watched, in one line.
    pub fn begin(
        inspector: &Inspector,
        slot: SandboxSlot,
        init: u32,
        dumped: &Observation,
    ) -> Result<Self, String> {
        let probes = inspector.load_touch_probes()?;
        let tasks = inspector.tasks(slot).map_err(|e| e.describe_briefly())?;
        let mut servers = tasks.living();
        // A dump that is tried again lets the processes run for a moment.
        if servers != dumped.tasks.living() {
            return Err("they changed during the dump".into());
        }
        servers.remove(&init);
        let unreadable = |e: io::Error| format!("cannot read a process: {e}");
        let cpu_time = sum_cpu_time(&servers).map_err(unreadable)?;
        let described = describe_servers(init, &servers, &tasks).map_err(unreadable)?;
        let ticket = lock(&probes).begin(&described);
        let ticket = ticket.map_err(|e| e.describe_briefly())?;
        Ok(Self {
            probes,
            ticket,
            servers,
            cpu_time,
            memory: dumped.memory.clone(),
            around: dumped.around.select_reachable(),
        })
    }

    /// Describes the first touch that the probes saw, or a reason to doubt them.
    #[must_use]
    pub fn find_touch(&self) -> Option<String> {
        lock(&self.probes).find_touch(self.ticket, false)
    }

    /// Does the same for a caller that has found changed files, which the host may have written.
    #[must_use]
    pub fn find_touch_by_files(&self) -> Option<String> {
        lock(&self.probes).find_touch(self.ticket, true)
    }

    /// Describes a change of dumped state that others can reach. Call [`Self::find_touch`] after
    /// the observation too: a server may have consumed a change.
    #[must_use]
    pub fn find_change(&self, now: &Observation) -> Option<String> {
        // Init is no server.
        if now.tasks.living().difference(&self.servers).count() > 1 {
            return Some("a new process lives on".into());
        }
        if now.around.count_mount_namespaces() > 1 || !now.memory.same_as(&self.memory) {
            return Some("a memory file system may have changed".into());
        }
        let changes = now.around.select_reachable().changes_since(&self.around);
        changes.into_iter().next()
    }

    /// Reads the CPU time that the servers have used since the dump. None if one has ended.
    #[must_use]
    pub fn read_cpu_time(&self) -> Option<Duration> {
        sum_cpu_time(&self.servers).ok()?.checked_sub(self.cpu_time)
    }
}

impl Drop for TouchWatch {
    fn drop(&mut self) {
        lock(&self.probes).end(self.ticket);
    }
}

fn lock(probes: &Mutex<TouchProbes>) -> MutexGuard<'_, TouchProbes> {
    probes.lock().unwrap_or_else(PoisonError::into_inner)
}

fn describe_servers(
    init: u32,
    servers: &BTreeSet<u32>,
    tasks: &TaskTable,
) -> io::Result<DumpedServers> {
    let (of_init, of_servers) = (Descriptors::read([&init])?, Descriptors::read(servers)?);
    let starts = tasks.tasks.iter().map(|task| task.start_boottime_ns);
    Ok(DumpedServers {
        pid_ns: u32::try_from(pid_ns_inode(init)?).map_err(io::Error::other)?,
        init,
        youngest_ns: starts.max().unwrap_or(u64::MAX),
        has_locks: of_servers.has_locks,
        streams: Vec::from_iter(&of_init.pipes & &of_servers.pipes),
    })
}

#[derive(Default)]
struct Descriptors {
    /// The inodes of pipes.
    pipes: BTreeSet<u64>,
    has_locks: bool,
}

impl Descriptors {
    fn read<'a>(pids: impl IntoIterator<Item = &'a u32>) -> io::Result<Self> {
        let mut found = Self::default();
        for pid in pids {
            let process = open_directory(format!("/proc/{pid}"))?;
            for fd in list_numbers(&format!("/proc/{pid}/fd"))? {
                let name = read_link_at(&process, &format!("fd/{fd}"))?;
                if let Some(inode) = name.strip_prefix("pipe:[") {
                    let inode = inode.trim_end_matches(']').parse::<u64>();
                    found.pipes.insert(inode.map_err(io::Error::other)?);
                } else if name.starts_with('/') && !found.has_locks {
                    let info = read_at(&process, &format!("fdinfo/{fd}"))?;
                    found.has_locks = String::from_utf8_lossy(&info).contains("\nlock:");
                }
            }
        }
        Ok(found)
    }
}

/// The clock of a process includes its threads that have ended.
fn sum_cpu_time(pids: &BTreeSet<u32>) -> io::Result<Duration> {
    let read = |pid: &u32| {
        let (mut clock, mut time) = (0, libc::timespec::default());
        // SAFETY: both pointers are to values on this stack.
        let has_failed = unsafe {
            libc::clock_getcpuclockid(pid.cast_signed(), &raw mut clock) != 0
                || libc::clock_gettime(clock, &raw mut time) != 0
        };
        if has_failed {
            return Err(io::Error::from_raw_os_error(libc::ESRCH));
        }
        Ok(Duration::new(time.tv_sec as u64, time.tv_nsec as u32))
    };
    pids.iter().map(read).sum()
}
