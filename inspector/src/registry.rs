//! The registered sandboxes, and the readings of each. `Inspector` and `ThawWatch` share the
//! [`Registry`] behind one lock. Here a *slot* is the number of a registration, and a *cell* is the
//! sandbox's entry in the table of the eBPF programs.
//!
//! `docs/design/01-dirty-inodes.md` explains why no change falls between two readings.

use std::collections::HashMap;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::ebpf::host_writes::UpperRoot;
use crate::ebpf::log_reader::LogReader;
use crate::ebpf::members::MemberReader;
use crate::ebpf::options::InspectorOptions;
use crate::ebpf::probe_set::ProbeSet;
use crate::ebpf::probes::LoadedProbes;
use crate::ebpf::records::{Counters, TaskRecord};
use crate::ebpf::sandbox_table::{CellIndex, MAX_SANDBOXES};
use crate::effects::{Effects, Mark, SandboxSlot, Target};
use crate::environment::ipc::IpcLists;
use crate::environment::memory_writes::{MemoryWrites, WriteNotifier};
use crate::error::InspectorError;
use crate::files::ext4::check_ext4;
use crate::files::mappings::find_mapped_file;
use crate::processes::proc_tasks::{pid_ns_inode, tasks_from_proc};
use crate::processes::tasks::{TaskInfo, TaskRan, TaskTable};

pub(crate) struct Registry {
    probe_set: ProbeSet,
    /// None with the `walk` probe set.
    probes: Option<LoadedProbes>,
    logs: LogReader,
    /// None if the kernel has no fanotify. Then writes to the memory of sleeping processes go
    /// unseen.
    write_notifier: Option<WriteNotifier>,
    max_sandboxes: u32,
    ignore_host_writes: bool,
    own_pid_ns: Option<u64>,
    next_slot: u32,
    /// By slot.
    sandboxes: HashMap<u32, RegisteredSandbox>,
}

struct RegisteredSandbox {
    pid_ns: u32,
    /// None with the `walk` probe set.
    cell: Option<CellIndex>,
    upper: UpperRoot,
    /// Device of the upper directory as in `stat`.
    upper_dev: u64,
    /// Why the probes do not see this file system, if so.
    unsupported: Option<String>,
    /// Reads its tasks fast. None if the kernel lacks this iterator.
    members: Option<Arc<MemberReader>>,
    /// Its System V objects. None before the first reading.
    ipc: Option<IpcLists>,
    memory_writes: MemoryWrites,
    /// The state at the last reading.
    last: KernelState,
    /// With the `syscalls` probe set: whether a file was mapped shared at the last reading.
    had_mapped_file: bool,
}

/// The kernel's counters at the start of a reading.
#[derive(Clone, Copy, Default)]
struct KernelState {
    /// The interval that ended with this reading.
    interval: u64,
    counters: Counters,
    /// Counts host writes that may or may not have been in an upper.
    unresolved_host_writes: u64,
}

/// Activity of a sandbox since a reading.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Activity {
    /// Tasks that ran, were born or ended.
    pub ran: Vec<TaskRan>,
    /// Files changed, or may have changed.
    pub dirtied: bool,
    /// Processes were born, started programs or ended.
    pub process_events: bool,
    /// The later reading of the tasks.
    pub tasks: TaskTable,
}

impl Activity {
    /// Whether nothing happened. Then everything captured in the meantime is one consistent state.
    #[must_use]
    pub fn is_quiet(&self) -> bool {
        self.ran.is_empty() && !self.dirtied && !self.process_events
    }
}

impl Registry {
    pub(crate) fn new(
        probe_set: ProbeSet,
        probes: Option<LoadedProbes>,
        options: &InspectorOptions,
    ) -> Result<Self, InspectorError> {
        let skipped = match &probes {
            Some(probes) => probes.count_skipped_hooks()?,
            None => Default::default(),
        };
        let write_notifier = WriteNotifier::new().inspect_err(|e| {
            tracing::info!(
                error = %e,
                "cannot use fanotify, writes to the memory of sleeping processes go unseen"
            );
        });
        Ok(Self {
            probe_set,
            probes,
            logs: LogReader::new(options, skipped),
            write_notifier: write_notifier.ok(),
            max_sandboxes: options.max_sandboxes.clamp(1, MAX_SANDBOXES),
            ignore_host_writes: options.ignore_outside,
            own_pid_ns: pid_ns_inode(std::process::id()).ok(),
            next_slot: 1,
            sandboxes: HashMap::new(),
        })
    }

    pub(crate) fn probe_set(&self) -> ProbeSet {
        self.probe_set
    }

    pub(crate) fn fast_task_readings(&self) -> u64 {
        let members = self.probes.as_ref().and_then(|p| p.members.as_ref());
        members.map_or(0, |members| members.count_readings())
    }

    pub(crate) fn count_sandboxes(&self) -> usize {
        self.sandboxes.len()
    }

    /// The loaded probes. With the `walk` probe set an error says that it cannot do `what`.
    pub(crate) fn require_probes(
        &mut self,
        what: &'static str,
    ) -> Result<&mut LoadedProbes, InspectorError> {
        let set = self.probe_set;
        let missing = InspectorError::NotInSet { what, set };
        self.probes.as_mut().ok_or(missing)
    }

    pub(crate) fn check_registered(&self, slot: SandboxSlot) -> Result<(), InspectorError> {
        self.get(slot).map(|_| ())
    }

    fn get(&self, slot: SandboxSlot) -> Result<&RegisteredSandbox, InspectorError> {
        let sandbox = self.sandboxes.get(&slot.0);
        sandbox.ok_or(InspectorError::UnknownSlot(slot))
    }

    fn get_mut(&mut self, slot: SandboxSlot) -> Result<&mut RegisteredSandbox, InspectorError> {
        let sandbox = self.sandboxes.get_mut(&slot.0);
        sandbox.ok_or(InspectorError::UnknownSlot(slot))
    }

    pub(crate) fn register(&mut self, target: &Target) -> Result<SandboxSlot, InspectorError> {
        let pid_ns = self.check_namespace(target.pid_ns_inode)?;
        let upper_dir = std::fs::metadata(&target.upper_dir);
        let upper_dir = upper_dir.map_err(|source| InspectorError::Upper {
            path: target.upper_dir.clone(),
            source,
        })?;
        let upper = UpperRoot::new(upper_dir.ino(), upper_dir.dev());
        self.forget_namespace(pid_ns);
        let slot = self.allocate_slot()?;
        let unsupported = match self.probe_set {
            ProbeSet::Ctime | ProbeSet::Ext4 => check_ext4(&target.upper_dir).err(),
            _ => None,
        };
        let (cell, at_claim) = self.claim_cell(pid_ns, slot, upper)?.unzip();
        let start = match (&self.probes, cell) {
            (Some(probes), Some(cell)) => begin_reading(probes, cell),
            _ => KernelState::default(),
        };
        self.logs
            .add(slot, cell, start.interval, &at_claim.unwrap_or_default());
        let members = self.probes.as_ref().and_then(|p| p.members.clone());
        let sandbox = RegisteredSandbox {
            pid_ns,
            cell,
            upper,
            upper_dev: upper_dir.dev(),
            unsupported,
            members: members.map(|members| Arc::new(MemberReader::new(members, slot))),
            ipc: None,
            memory_writes: MemoryWrites::default(),
            last: start,
            // A file may have been mapped before the registration.
            had_mapped_file: true,
        };
        self.sandboxes.insert(slot, sandbox);
        tracing::debug!(slot, pid_ns, dev = upper_dir.dev(), "registered sandbox");
        Ok(SandboxSlot(slot))
    }

    /// Checks that the inode can belong to a sandbox's pid namespace, and narrows it to 32 bits.
    fn check_namespace(&self, pid_ns_inode: u64) -> Result<u32, InspectorError> {
        let refuse = |why| InspectorError::Namespace { pid_ns_inode, why };
        if self.own_pid_ns == Some(pid_ns_inode) {
            return Err(refuse("it is the namespace of the watching process itself"));
        }
        u32::try_from(pid_ns_inode)
            .ok()
            .filter(|inode| *inode != 0)
            .ok_or_else(|| refuse("this is not the inode of a namespace"))
    }

    /// Unregisters a sandbox that had this namespace: the kernel reuses inodes of ended namespaces.
    fn forget_namespace(&mut self, pid_ns: u32) {
        let mut sandboxes = self.sandboxes.iter();
        let old = sandboxes.find_map(|(slot, s)| (s.pid_ns == pid_ns).then_some(*slot));
        if let Some(slot) = old {
            tracing::warn!(
                slot,
                pid_ns,
                "pid namespace registered again, unregistered its old slot"
            );
            self.unregister(slot);
        }
    }

    fn allocate_slot(&mut self) -> Result<u32, InspectorError> {
        let limit = self.max_sandboxes;
        let full = InspectorError::TooManySandboxes { limit };
        if self.sandboxes.len() >= limit as usize {
            return Err(full);
        }
        let slot = self.next_slot;
        self.next_slot = slot.checked_add(1).ok_or(full)?;
        Ok(slot)
    }

    /// Makes a sandbox known to the eBPF programs. None with the `walk` probe set.
    fn claim_cell(
        &mut self,
        pid_ns: u32,
        slot: u32,
        upper: UpperRoot,
    ) -> Result<Option<(CellIndex, Counters)>, InspectorError> {
        let limit = self.max_sandboxes;
        let Some(probes) = &mut self.probes else {
            return Ok(None);
        };
        probes.attach()?;
        let (cell, counters) = probes
            .sandboxes
            .claim(pid_ns, slot, upper.dev, self.logs.quota())
            .ok_or(InspectorError::TooManySandboxes { limit })?;
        if !self.ignore_host_writes
            && let Err(e) = probes.host_writes.add_upper(upper, cell)
        {
            probes.sandboxes.release(cell);
            return Err(InspectorError::kernel(
                "cannot watch the upper directory for host writes",
                e,
            ));
        }
        Ok(Some((cell, counters)))
    }

    pub(crate) fn unregister(&mut self, slot: u32) {
        let Some(sandbox) = self.sandboxes.remove(&slot) else {
            return;
        };
        self.logs.remove(slot);
        let Some(probes) = &mut self.probes else {
            return;
        };
        if let Some(cell) = sandbox.cell {
            probes.host_writes.remove_upper(sandbox.upper, cell);
            probes.sandboxes.release(cell);
        }
        if self.sandboxes.is_empty() {
            probes.detach();
            // The remaining entries belong to nobody; this empties the logs.
            self.logs.drain(probes);
        }
    }

    pub(crate) fn take_lack_of_space(&self, slot: SandboxSlot) -> bool {
        let cell = self.sandboxes.get(&slot.0).and_then(|own| own.cell);
        let found = self.probes.as_ref().zip(cell);
        found.is_some_and(|(probes, cell)| probes.sandboxes.take_no_space(cell))
    }

    pub(crate) fn read_mark(&self, slot: SandboxSlot) -> Mark {
        let cell = self.sandboxes.get(&slot.0).and_then(|own| own.cell);
        let read = |(probes, cell): (&LoadedProbes, _)| probes.sandboxes.read_counters(cell);
        let counters = self.probes.as_ref().zip(cell).map(read);
        counters.as_ref().map(Mark::from).unwrap_or_default()
    }

    pub(crate) fn drain_logs(&mut self) {
        if let Some(probes) = &mut self.probes {
            self.logs.drain(probes);
            probes.disks.drain();
        }
    }

    pub(crate) fn take(&mut self, slot: SandboxSlot) -> Result<Effects, InspectorError> {
        let cell = self.get(slot)?.cell;
        let (Some(probes), Some(cell)) = (&mut self.probes, cell) else {
            return self.take_without_probes(slot);
        };
        // This order loses no change: begin an interval, read the counters, drain the logs.
        let now = begin_reading(probes, cell);
        self.logs.drain_until(probes, slot.0, &now.counters);
        self.logs.check_skipped_hooks(probes)?;
        let mapped_file = match self.probe_set {
            ProbeSet::Syscalls => find_mapped_file(&self.read_tasks(slot)?.living())
                .map_err(|e| InspectorError::kernel("cannot read the mappings of a process", e))?,
            _ => None,
        };

        let probe_set = self.probe_set;
        let sandbox = self.get_mut(slot)?;
        let doubt = sandbox.find_doubt(&now, mapped_file.as_ref(), probe_set);
        sandbox.had_mapped_file = mapped_file.is_some();
        let upper_dev = sandbox.upper_dev;
        let before = std::mem::replace(&mut sandbox.last, now).counters;

        let pending = self.logs.pending(slot)?;
        if let Some(reason) = doubt {
            pending.assume_everything(reason);
        }
        if now.counters.events_lost != before.events_lost {
            pending.events_lost = true;
        }
        let effects = Effects {
            files: pending.take_files(upper_dev, now.interval),
            born: std::mem::take(&mut pending.born),
            execs: std::mem::take(&mut pending.execs),
            exited: std::mem::take(&mut pending.exited),
            from_outside: now.counters.outside != before.outside,
            process_events_lost: std::mem::take(&mut pending.events_lost),
            mark: Mark::from(&now.counters),
        };
        // The host may have moved a file into the upper unseen, so forget which inodes are outside.
        // See "Same tick" in docs/design/03-changes-from-the-host.md.
        if probe_set == ProbeSet::Ctime
            && now.counters.logged != before.logged
            && let Some(probes) = &self.probes
        {
            probes.host_writes.forget_known_inodes();
        }
        Ok(effects)
    }

    fn take_without_probes(&mut self, slot: SandboxSlot) -> Result<Effects, InspectorError> {
        let upper_dev = self.get(slot)?.upper_dev;
        let pending = self.logs.pending(slot)?;
        pending.assume_everything("no probe watches files: all of them are looked at");
        Ok(Effects {
            files: pending.take_files(upper_dev, 0),
            born: Vec::new(),
            execs: Vec::new(),
            exited: Vec::new(),
            from_outside: false,
            process_events_lost: true,
            mark: Mark::default(),
        })
    }

    pub(crate) fn note_init(&mut self, slot: SandboxSlot, init: u32) {
        if let Ok(Some(members)) = self.find_members(slot) {
            members.link_to(init);
        }
    }

    fn find_members(&self, slot: SandboxSlot) -> Result<Option<Arc<MemberReader>>, InspectorError> {
        Ok(self.get(slot)?.members.clone())
    }

    fn read_tasks(&mut self, slot: SandboxSlot) -> Result<TaskTable, InspectorError> {
        if self.probes.is_none() {
            return tasks_from_proc(u64::from(self.get(slot)?.pid_ns))
                .map_err(|e| InspectorError::kernel("cannot list the tasks of the sandbox", e));
        }
        let members = self.find_members(slot)?;
        match members.and_then(|members| members.read()) {
            Some(tasks) => Ok(build_table(tasks)),
            None => self.search_all_tasks(slot).map(build_table),
        }
    }

    /// Finds the tasks of a sandbox among all of the host, and prepares faster readings.
    fn search_all_tasks(&mut self, slot: SandboxSlot) -> Result<Vec<TaskRecord>, InspectorError> {
        let members = self.find_members(slot)?;
        let tasks = self.require_probes("read registers")?.read_tasks(slot.0)?;
        if let Some(members) = members {
            members.link_to_any(&tasks);
        }
        Ok(tasks)
    }

    /// `now` has to be read just before.
    pub(crate) fn activity_since(
        &mut self,
        slot: SandboxSlot,
        mark: &Mark,
        tasks: &TaskTable,
        now: TaskTable,
    ) -> Result<Activity, InspectorError> {
        let ran = now.ran_since(tasks);
        self.check_registered(slot)?;
        let current = self.read_mark(slot);
        let skipped_hooks = match &self.probes {
            Some(probes) => self.logs.has_new_skipped_hooks(probes)?,
            None => false,
        };
        // Without probes, a change needs a task that ran.
        let may_have_dirtied = self.probe_set == ProbeSet::Walk && !ran.is_empty();
        Ok(Activity {
            dirtied: skipped_hooks || current.files != mark.files || may_have_dirtied,
            process_events: skipped_hooks || current.events != mark.events,
            ran,
            tasks: now,
        })
    }

    /// Returns the writes that the memory of the sandbox's processes has received through `/proc`.
    pub(crate) fn read_memory_writes(
        &mut self,
        slot: SandboxSlot,
        init: u32,
    ) -> Result<&MemoryWrites, InspectorError> {
        let watched = self.write_notifier.as_ref().map(|notifier| {
            let watched = notifier.watch_procfs(init);
            notifier.drain(|notice| {
                for sandbox in self.sandboxes.values_mut() {
                    sandbox.memory_writes.record(notice);
                }
            });
            watched
        });
        let writes = &mut self.get_mut(slot)?.memory_writes;
        match watched {
            Some(Ok(procfs)) => writes.set_procfs(procfs),
            Some(Err(e)) => {
                tracing::warn!(slot = slot.0, error = %e, "cannot watch writes to process memory");
                writes.count_unknown();
            }
            None => {}
        }
        Ok(writes)
    }

    /// Whether System V objects exist in the sandbox whose first process is `init`.
    pub(crate) fn has_ipc_objects(
        &mut self,
        slot: SandboxSlot,
        init: u32,
    ) -> Result<bool, InspectorError> {
        let sandbox = self.get_mut(slot)?;
        let mut read = || {
            let lists = match sandbox.ipc.take() {
                Some(lists) if lists.belong_to(init)? => lists,
                _ => IpcLists::open(init)?,
            };
            sandbox.ipc.insert(lists).has_objects()
        };
        read().map_err(|e| InspectorError::kernel("cannot list the sandbox's IPC objects", e))
    }
}

impl RegisteredSandbox {
    /// The first reason why the logged inodes may not be all changed files, if there is one.
    fn find_doubt(
        &self,
        now: &KernelState,
        mapped_file: Option<&PathBuf>,
        probe_set: ProbeSet,
    ) -> Option<String> {
        let before = &self.last;
        if now.unresolved_host_writes != before.unresolved_host_writes {
            return Some("the host changed a file that may be in the upper directory".into());
        }
        if now.counters.overflow != before.counters.overflow {
            return Some("there was no room in the log for all changed inodes".into());
        }
        if let Some(reason) = &self.unsupported {
            return Some(reason.clone());
        }
        if now.counters.calls != before.counters.calls {
            let number = now.counters.last_call;
            return Some(format!(
                "a system call (number {number}) may have changed files"
            ));
        }
        if now.counters.rings > 0 {
            return Some("an asynchronous ring may change files without system calls".into());
        }
        // A store to a shared mapping needs no system call. A file that was mapped at the last
        // reading counts too: it may have been changed and unmapped since.
        if let Some(path) = mapped_file {
            return Some(format!("{} is mapped shared", path.display()));
        }
        if self.had_mapped_file && probe_set == ProbeSet::Syscalls {
            return Some("a file was mapped shared".into());
        }
        None
    }
}

/// Begins a new interval, then reads the counters.
fn begin_reading(probes: &LoadedProbes, cell: CellIndex) -> KernelState {
    let (interval, counters) = probes.sandboxes.begin_interval(cell);
    KernelState {
        interval,
        counters,
        unresolved_host_writes: probes.host_writes.count_unresolved(),
    }
}

impl From<&Counters> for Mark {
    fn from(counters: &Counters) -> Self {
        Self {
            files: (counters.logged, counters.overflow, counters.calls),
            events: counters.events,
        }
    }
}

fn build_table(mut tasks: Vec<TaskRecord>) -> TaskTable {
    tasks.sort_unstable_by_key(|task| task.tid);
    let tasks = tasks.into_iter().map(TaskInfo::from).collect();
    TaskTable { tasks }
}

/// Reads the tasks of a sandbox. Only a search among all tasks of the host holds the lock.
pub(crate) fn read_tasks(
    registry: &Mutex<Registry>,
    slot: SandboxSlot,
) -> Result<TaskTable, InspectorError> {
    match read_members(registry, slot)? {
        Some(tasks) => Ok(build_table(tasks)),
        None => lock(registry).read_tasks(slot),
    }
}

/// As [`read_tasks`], with registers and signals. It needs probes.
pub(crate) fn read_task_records(
    registry: &Mutex<Registry>,
    slot: SandboxSlot,
) -> Result<Vec<TaskRecord>, InspectorError> {
    let mut tasks = match read_members(registry, slot)? {
        Some(tasks) => tasks,
        None => lock(registry).search_all_tasks(slot)?,
    };
    tasks.sort_unstable_by_key(|task| task.tid);
    Ok(tasks)
}

fn read_members(
    registry: &Mutex<Registry>,
    slot: SandboxSlot,
) -> Result<Option<Vec<TaskRecord>>, InspectorError> {
    let members = lock(registry).find_members(slot)?;
    Ok(members.and_then(|members| members.read()))
}

/// Locks the registry. It is valid after every step, so a panic of another thread does not matter.
pub(crate) fn lock(registry: &Mutex<Registry>) -> MutexGuard<'_, Registry> {
    registry.lock().unwrap_or_else(PoisonError::into_inner)
}
