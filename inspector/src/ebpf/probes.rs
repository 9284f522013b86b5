//! A loaded probe set: attaches its hooks, drains its logs, reads tasks and counts system calls.
//! `loader` creates it, and the registry owns it.
//!
//! Programs are loaded once and attached only while they are needed: hooks on files and processes
//! while a sandbox is registered, those on system calls while a thaw is watched.

use std::any::Any;
use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::AsFd;
use std::sync::{Arc, Mutex};

use aya::Ebpf;
use aya::maps::{Array, Map, MapData, MapError, RingBuf};
use aya::programs::raw_trace_point::RawTracePointLink;
use aya::programs::{Iter, Program, ProgramError, ProgramFd, RawTracePoint};

use super::bpf_syscall;
use super::disk_writes::{DISK_HOOK, DiskId, DiskLog};
use super::host_writes::{HostWrites, to_kernel_dev};
use super::members::MemberIterator;
use super::programs::{Hook, ProbeObject};
use super::records::{DirtyRecord, EventRecord, TASK_BYTES, TaskRecord};
use super::sandbox_table::SandboxTable;
use super::syscall_counts::{SyscallCounts, TaskSyscalls, WatchId};
use super::waits::{WAIT_ITERATOR, WaitReader};
use crate::error::InspectorError;

pub(super) const PROCESS_HOOKS: [Hook; 3] = [
    Hook::new("tp_fork", "sched_process_fork"),
    Hook::new("tp_exec", "sched_process_exec"),
    Hook::new("tp_exit", "sched_process_exit"),
];
/// Hooks that are attached only during a watch.
pub(super) const WATCH_HOOKS: [Hook; 2] = [
    Hook::new("tp_sys_enter", "sys_enter"),
    Hook::new("tp_signal", "signal_deliver"),
];
/// Attached only while a disk has less room than its limit. Grants come first, so that no request
/// is seen without its grant.
pub(super) const NO_SPACE_HOOKS: [Hook; 5] = [
    Hook::new("tp_write_end", "ext4_da_write_end"),
    Hook::new("tp_blocks_given", "ext4_allocate_blocks"),
    Hook::new("tp_no_space", "sys_exit"),
    Hook::new("tp_write_begin", "ext4_da_write_begin"),
    Hook::new("tp_blocks_asked", "ext4_request_blocks"),
];
/// Reads the tasks of a sandbox among all tasks of the host.
pub(super) const TASK_ITERATOR: &str = "iter_tasks";
/// Reads the tasks of a sandbox alone.
pub(super) const MEMBER_ITERATOR: &str = "iter_members";

/// More tasks than any pids limit allows one sandbox.
const MAX_TASKS: u64 = 1 << 18;

const CANNOT_LIST_TASKS: &str = "cannot list the tasks of the sandbox";

/// A loaded probe set. Dropping it removes the programs from the kernel.
pub(crate) struct LoadedProbes {
    ebpf: Ebpf,
    object: &'static ProbeObject,
    hooks: Vec<Hook>,
    /// Dropping a link detaches its hook. Empty while no sandbox is registered.
    links: Vec<Box<dyn Any + Send>>,
    no_space_links: Vec<Box<dyn Any + Send>>,
    pub(crate) sandboxes: SandboxTable,
    pub(crate) host_writes: HostWrites,
    pub(crate) disks: DiskLog,
    pub(crate) waits: Arc<WaitReader>,
    /// None if this kernel cannot read the tasks of one sandbox alone.
    pub(crate) members: Option<Arc<MemberIterator>>,
    /// The slot whose tasks [`TASK_ITERATOR`] reports.
    wanted_slot: Array<MapData, u32>,
    dirty_log: RingBuf<MapData>,
    event_log: RingBuf<MapData>,
    syscalls: SyscallCounts,
}

/// How often the kernel has skipped a hook since load. It does so if the program is already
/// running on that CPU.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SkippedHooks {
    pub(crate) on_files: u64,
    pub(crate) on_processes: u64,
}

impl LoadedProbes {
    pub(super) fn new(
        mut ebpf: Ebpf,
        object: &'static ProbeObject,
        hooks: Vec<Hook>,
        has_member_iterator: bool,
    ) -> Result<Self, InspectorError> {
        let sandboxes = SandboxTable::map(take_array(&mut ebpf, "SANDBOXES")?.fd().as_fd())
            .map_err(|e| InspectorError::kernel("cannot map the table of sandboxes", e))?;
        let uppers = take_map(&mut ebpf, "UPPERS")?;
        let host_writes =
            HostWrites::map(take_array(&mut ebpf, "OUTSIDE")?.fd().as_fd(), uppers)
                .map_err(|e| InspectorError::kernel("cannot map the record of host writes", e))?;
        let waits = WaitReader {
            iterator: share_iterator(&mut ebpf, WAIT_ITERATOR)?,
            timers: Mutex::new(take_map(&mut ebpf, "TIMERS")?),
        };
        let mut members = None;
        if has_member_iterator {
            let program = share_iterator(&mut ebpf, MEMBER_ITERATOR)?;
            let walks = take_map(&mut ebpf, "WALKS")?;
            members = Some(Arc::new(MemberIterator::new(program, walks)));
        }
        Ok(Self {
            waits: Arc::new(waits),
            sandboxes,
            host_writes,
            disks: DiskLog::new(
                take_map(&mut ebpf, "DISKS")?,
                take_map(&mut ebpf, "DISK_LOG")?,
            ),
            wanted_slot: take_map(&mut ebpf, "WANTED")?,
            dirty_log: take_map(&mut ebpf, "LOG")?,
            event_log: take_map(&mut ebpf, "EVENTS")?,
            syscalls: SyscallCounts::new(
                take_map(&mut ebpf, "WATCHED")?,
                take_map(&mut ebpf, "CALLS")?,
            ),
            links: Vec::new(),
            no_space_links: Vec::new(),
            members,
            hooks,
            object,
            ebpf,
        })
    }

    /// Attaches the hooks on files and processes, unless they are attached already.
    pub(crate) fn attach(&mut self) -> Result<(), InspectorError> {
        if !self.links.is_empty() {
            return Ok(());
        }
        let mut links = Vec::new();
        for hook in &self.hooks {
            let link = attach_hook(&mut self.ebpf, *hook).map_err(|e| {
                let (target, needs) = (hook.target, self.object.needs);
                InspectorError::unsupported(&format!("cannot attach to {target} ({needs})"), e)
            })?;
            links.push(link);
        }
        self.links = links;
        Ok(())
    }

    /// Detaches the hooks on files and processes.
    pub(crate) fn detach(&mut self) {
        self.links.clear();
    }

    /// Attaches or detaches the hooks that see calls fail on a full disk.
    pub(crate) fn watch_lack_of_space(&mut self, is_wanted: bool) -> Result<(), InspectorError> {
        if !is_wanted {
            self.no_space_links.drain(..).rev().for_each(drop);
        } else if self.no_space_links.is_empty() {
            let links = NO_SPACE_HOOKS.map(|hook| attach_hook(&mut self.ebpf, hook));
            self.no_space_links = (links.into_iter().collect::<Result<_, _>>())
                .map_err(|e| InspectorError::kernel("cannot watch full disks", e))?;
        }
        Ok(())
    }

    /// Passes on all logged dirty inodes, up to an entry that is just being written.
    pub(crate) fn drain_dirty_log(&mut self, mut handle: impl FnMut(DirtyRecord)) {
        while let Some(item) = self.dirty_log.next() {
            if let Some(dirty) = DirtyRecord::decode(&item) {
                handle(dirty);
            }
        }
    }

    /// Passes on all logged process events. None is a record that cannot be decoded.
    pub(crate) fn drain_event_log(&mut self, mut handle: impl FnMut(Option<EventRecord>)) {
        while let Some(item) = self.event_log.next() {
            handle(EventRecord::decode(&item));
        }
    }

    pub(crate) fn count_skipped_hooks(&self) -> Result<SkippedHooks, InspectorError> {
        Ok(SkippedHooks {
            on_files: self.count_skipped(self.object.file_hooks)?,
            on_processes: self.count_skipped(&PROCESS_HOOKS)?,
        })
    }

    /// How often the kernel has skipped a hook of a thaw watch since load.
    pub(crate) fn count_skipped_watch_hooks(&self) -> Result<u64, InspectorError> {
        self.count_skipped(&WATCH_HOOKS)
    }

    pub(crate) fn count_skipped_disk_hooks(&self) -> Result<u64, InspectorError> {
        self.count_skipped(&[DISK_HOOK])
    }

    /// Begins to log the writes of a device, whose number is as in `stat`.
    pub(crate) fn watch_disk(&mut self, dev: u64) -> Result<DiskId, InspectorError> {
        const FAILED: &str = "cannot watch the writes of a disk";
        if self.disks.link.is_none() && !self.disks.is_left_out {
            let link = attach_hook(&mut self.ebpf, DISK_HOOK);
            self.disks.link = Some(link.map_err(|e| InspectorError::kernel(FAILED, e))?);
        }
        let id = self.disks.add_disk(to_kernel_dev(dev));
        id.map_err(|e| InspectorError::kernel(FAILED, e))
    }

    fn count_skipped(&self, hooks: &[Hook]) -> Result<u64, InspectorError> {
        let mut total = 0u64;
        for hook in hooks {
            let program = self.ebpf.program(hook.program);
            let fd = program
                .ok_or_else(|| InspectorError::Object(format!("program {}", hook.program)))?
                .fd()
                .map_err(|e| InspectorError::kernel("an eBPF program is not loaded", e))?;
            let skipped = bpf_syscall::read_recursion_misses(fd.as_fd())
                .map_err(|e| InspectorError::kernel("cannot read an eBPF program's state", e))?;
            total = total.wrapping_add(skipped);
        }
        Ok(total)
    }

    /// Begins to count the system calls of a sandbox's tasks. Once this returns, no call is missed.
    pub(crate) fn begin_syscall_watch(&mut self, slot: u32) -> Result<WatchId, InspectorError> {
        let id = self.syscalls.begin(slot)?;
        if !self.syscalls.is_attached() {
            match self.attach_watch_hooks() {
                Ok(links) => self.syscalls.keep_attached(links),
                Err(e) => {
                    self.syscalls.end(slot, id);
                    return Err(e);
                }
            }
        }
        Ok(id)
    }

    fn attach_watch_hooks(&mut self) -> Result<Vec<RawTracePointLink>, InspectorError> {
        let mut links = Vec::new();
        for hook in WATCH_HOOKS {
            let program: &mut RawTracePoint = get_program(&mut self.ebpf, hook.program)?;
            let link = program.attach(hook.target);
            let link = link.and_then(|id| program.take_link(id));
            links.push(link.map_err(|e| InspectorError::kernel("cannot watch system calls", e))?);
        }
        Ok(links)
    }

    /// Ends a watch. The last one detaches the hooks.
    pub(crate) fn end_syscall_watch(&mut self, slot: u32, id: WatchId) {
        self.syscalls.end(slot, id);
    }

    /// Reads the counts of a watch by thread id. None if the watch is over or its counts are
    /// incomplete.
    pub(crate) fn read_syscalls(
        &self,
        slot: u32,
        id: WatchId,
    ) -> Result<Option<HashMap<u32, TaskSyscalls>>, InspectorError> {
        self.syscalls.read(slot, id)
    }

    /// Reads all tasks of one sandbox by visiting every task of the host.
    pub(crate) fn read_tasks(&mut self, slot: u32) -> Result<Vec<TaskRecord>, InspectorError> {
        let run = self.run_task_iterator(slot)?;
        let limit = MAX_TASKS * TASK_BYTES as u64;
        let mut bytes = Vec::with_capacity(32 * 1024);
        let len = run.take(limit).read_to_end(&mut bytes);
        let len = len.map_err(|e| InspectorError::kernel(CANNOT_LIST_TASKS, e))?;
        let tasks: Option<Vec<_>> = bytes.chunks(TASK_BYTES).map(TaskRecord::decode).collect();
        match tasks {
            Some(tasks) if (len as u64) < limit => Ok(tasks),
            _ => Err(InspectorError::kernel(
                CANNOT_LIST_TASKS,
                io::Error::other("the kernel's list is truncated"),
            )),
        }
    }

    fn run_task_iterator(&mut self, slot: u32) -> Result<File, InspectorError> {
        self.wanted_slot
            .set(0, &slot, 0)
            .map_err(|e| InspectorError::kernel(CANNOT_LIST_TASKS, e))?;
        let iterator: &mut Iter = get_program(&mut self.ebpf, TASK_ITERATOR)?;
        let link = iterator.attach().and_then(|id| iterator.take_link(id));
        let link = link.map_err(|e| InspectorError::kernel(CANNOT_LIST_TASKS, e))?;
        link.into_file()
            .map_err(|e| InspectorError::kernel(CANNOT_LIST_TASKS, e))
    }
}

/// Returns a handle of an iterator for use outside the registry's lock.
fn share_iterator(ebpf: &mut Ebpf, name: &str) -> Result<ProgramFd, InspectorError> {
    let program = get_program::<Iter>(ebpf, name)?.fd();
    let shared = program
        .map_err(io::Error::other)
        .and_then(ProgramFd::try_clone);
    shared.map_err(|e| InspectorError::kernel("cannot use an iterator over tasks", e))
}

/// Attaches a hook. Dropping the returned link detaches it.
fn attach_hook(ebpf: &mut Ebpf, hook: Hook) -> Result<Box<dyn Any + Send>, ProgramError> {
    Ok(match ebpf.program_mut(hook.program) {
        Some(Program::BtfTracePoint(program)) => {
            let link = program.attach()?;
            Box::new(program.take_link(link)?)
        }
        Some(Program::RawTracePoint(program)) => {
            let link = program.attach(hook.target)?;
            Box::new(program.take_link(link)?)
        }
        Some(Program::FEntry(program)) => {
            let link = program.attach()?;
            Box::new(program.take_link(link)?)
        }
        _ => return Err(ProgramError::UnexpectedProgramType),
    })
}

pub(super) fn get_program<'a, P>(
    ebpf: &'a mut Ebpf,
    name: &str,
) -> Result<&'a mut P, InspectorError>
where
    &'a mut P: TryFrom<&'a mut Program, Error = ProgramError>,
{
    let missing = || InspectorError::Object(format!("program {name} of the expected kind"));
    let program = ebpf.program_mut(name).ok_or_else(missing)?;
    <&mut P>::try_from(program).map_err(|_| missing())
}

/// Takes a map out of the object, with the type that the caller expects.
pub(super) fn take_map<M>(ebpf: &mut Ebpf, name: &str) -> Result<M, InspectorError>
where
    M: TryFrom<Map, Error = MapError>,
{
    let map = ebpf.take_map(name);
    let map = map.ok_or_else(|| InspectorError::Object(format!("map {name}")))?;
    M::try_from(map).map_err(|e| InspectorError::Object(format!("a usable map {name} ({e})")))
}

fn take_array(ebpf: &mut Ebpf, name: &str) -> Result<MapData, InspectorError> {
    match ebpf.take_map(name) {
        Some(Map::Array(array)) => Ok(array),
        _ => Err(InspectorError::Object(format!("an array named {name}"))),
    }
}
