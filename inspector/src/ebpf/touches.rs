//! Loads `bpf/touches.bpf.c`, and keeps its watches. [`crate::TouchWatch`] is the only user.
//!
//! The hooks run at every system call of the machine, so they are attached only during a watch.

use std::collections::HashMap;
use std::os::fd::AsFd;

use aya::maps::{self, MapData};
use aya::programs::RawTracePoint;
use aya::programs::raw_trace_point::RawTracePointLink;
use aya::{Ebpf, EbpfLoader, include_bytes_aligned};

use super::bpf_syscall::read_recursion_misses;
use super::loader::{choose_log_level, explain_rejection};
use super::probes::{get_program, take_map};
use super::programs::Hook;
use crate::error::InspectorError;

static OBJECT: &[u8] = include_bytes_aligned!(concat!(env!("OUT_DIR"), "/TOUCHES.o"));
const HOOKS: [Hook; 3] = [
    Hook::new("tp_touch_enter", "sys_enter"),
    Hook::new("tp_touch_exit", "sys_exit"),
    Hook::new("tp_touch_signal", "signal_generate"),
];
/// `STREAMS` of the programs.
const MAX_STREAMS: usize = 64;
const FAILED: &str = "cannot watch the servers";

/// `struct touch_watch`.
type WatchValue = [u64; 6 + MAX_STREAMS];
const HAS_LOOKED: usize = 4;
const HAS_CHANGED: usize = 5;

/// The facts of a dump that the programs need.
pub(crate) struct DumpedServers {
    pub(crate) pid_ns: u32,
    pub(crate) init: u32,
    /// The latest start of a dumped task, in nanoseconds since boot.
    pub(crate) youngest_ns: u64,
    pub(crate) has_locks: bool,
    /// The inodes of the pipes between init and servers.
    pub(crate) streams: Vec<u64>,
}

/// Names one watch. A later watch of the same sandbox ends it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct TouchTicket {
    pid_ns: u32,
    serial: u64,
    skipped_hooks: u64,
}

pub(crate) struct TouchProbes {
    ebpf: Ebpf,
    watches: maps::HashMap<MapData, u32, WatchValue>,
    /// By pid namespace.
    live: HashMap<u32, TouchTicket>,
    serial: u64,
    links: Vec<RawTracePointLink>,
}

impl TouchProbes {
    pub(crate) fn load() -> Result<Self, InspectorError> {
        let rules = find_rules();
        let rules = rules.ok_or_else(|| InspectorError::lacking("that needs x86-64".into()))?;
        let mut ebpf = EbpfLoader::new()
            .verifier_log_level(choose_log_level())
            .override_global("RULES", &rules, true)
            .load(OBJECT)
            .map_err(|e| InspectorError::unsupported("the kernel rejects the eBPF maps", e))?;
        for hook in HOOKS {
            let loaded = get_program::<RawTracePoint>(&mut ebpf, hook.program)?.load();
            loaded.map_err(|e| explain_rejection(hook.program, e))?;
        }
        Ok(Self {
            watches: take_map(&mut ebpf, "WATCHES")?,
            ebpf,
            live: HashMap::new(),
            serial: 0,
            links: Vec::new(),
        })
    }

    pub(crate) fn begin(&mut self, servers: &DumpedServers) -> Result<TouchTicket, InspectorError> {
        if servers.streams.len() > MAX_STREAMS {
            let text = format!("they have more than {MAX_STREAMS} streams");
            return Err(InspectorError::lacking(text));
        }
        let mut value: WatchValue = [0; 6 + MAX_STREAMS];
        value[1] = servers.youngest_ns;
        value[2] = servers.init.into();
        value[3] = servers.has_locks.into();
        value[6..][..servers.streams.len()].copy_from_slice(&servers.streams);
        self.serial += 1;
        let ticket = TouchTicket {
            pid_ns: servers.pid_ns,
            serial: self.serial,
            skipped_hooks: self.count_skipped_hooks()?,
        };
        let inserted = self.watches.insert(&ticket.pid_ns, &value, 0);
        inserted.map_err(|e| InspectorError::kernel(FAILED, e))?;
        self.live.insert(ticket.pid_ns, ticket);
        self.attach().inspect_err(|_| self.end(ticket))?;
        Ok(ticket)
    }

    pub(crate) fn end(&mut self, ticket: TouchTicket) {
        if self.live.get(&ticket.pid_ns) == Some(&ticket) {
            self.live.remove(&ticket.pid_ns);
            // An entry that stays only takes room.
            let _ = self.watches.remove(&ticket.pid_ns);
        }
        if self.live.is_empty() {
            self.links.clear();
        }
    }

    /// Describes the first touch since the start of a watch, or the reason for doubt.
    pub(crate) fn find_touch(&self, ticket: TouchTicket, has_new_files: bool) -> Option<String> {
        let is_live = self.live.get(&ticket.pid_ns) == Some(&ticket);
        let Some(value) = self.watches.get(&ticket.pid_ns, 0).ok().filter(|_| is_live) else {
            return Some("the watch has ended".into());
        };
        if value[0] != 0 {
            Some(describe_touch(value[0]))
        } else if value[HAS_LOOKED] != 0 && (value[HAS_CHANGED] != 0 || has_new_files) {
            Some("a server looks at files, and may have seen a change".into())
        } else if self.count_skipped_hooks().ok() != Some(ticket.skipped_hooks) {
            Some("the kernel skipped a hook".into())
        } else {
            None
        }
    }

    fn attach(&mut self) -> Result<(), InspectorError> {
        for hook in &HOOKS[self.links.len()..] {
            let program: &mut RawTracePoint = get_program(&mut self.ebpf, hook.program)?;
            let link = program.attach(hook.target);
            let link = link.and_then(|id| program.take_link(id));
            (self.links).push(link.map_err(|e| InspectorError::kernel(FAILED, e))?);
        }
        Ok(())
    }

    fn count_skipped_hooks(&self) -> Result<u64, InspectorError> {
        let counts = self.ebpf.programs().map(|(_, program)| {
            let fd = program
                .fd()
                .map_err(|e| InspectorError::kernel(FAILED, e))?;
            read_recursion_misses(fd.as_fd()).map_err(|e| InspectorError::kernel(FAILED, e))
        });
        counts.sum()
    }
}

#[cfg(target_arch = "x86_64")]
fn find_rules() -> Option<[[u8; 4]; 512]> {
    Some(super::touch_rules::build_table())
}

#[cfg(not(target_arch = "x86_64"))]
fn find_rules() -> Option<[[u8; 4]; 512]> {
    None
}

/// Words the field `touch`, which has an `enum way`, an `enum role` and a number.
fn describe_touch(touch: u64) -> String {
    let (way, role, number) = (touch >> 48, (touch >> 32) as u16, touch as u32);
    let actor = match role {
        0 => "a command",
        1 => "a server",
        _ => "the host",
    };
    let act = match way {
        2 if role == 0 => "opened a file that may be shared",
        2 => "may have changed a file",
        3 => "used a pipe or a terminal",
        4 => "used a socket",
        5 => "asked for events of watched files",
        6 => "looked at processes in /proc",
        7 => return format!("{actor} sent signal {number}"),
        8 => "used a file lock",
        9 => "started or ended a process",
        _ => "made a call that is not known to be harmless",
    };
    format!("{actor} {act} (system call {number})")
}
