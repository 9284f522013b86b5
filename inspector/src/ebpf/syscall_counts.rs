//! Counts of system calls and signals behind a [`ThawWatch`](crate::ThawWatch). `probes` owns them.
//!
//! The hooks run at every system call of the machine, so they are attached only while a watch
//! lives. Watch ids are never reused: a late entry of an old watch cannot count for a new one.

use std::collections::{HashMap, HashSet};

use aya::maps::{self, MapData, MapError};
use aya::programs::raw_trace_point::RawTracePointLink;

use crate::error::InspectorError;

/// `struct call_key`: watch id, thread id.
type CallKey = [u32; 2];
/// `struct watch`: the id in the first four bytes, then how often a task found no room in `CALLS`.
type WatchValue = [u64; 2];
/// `struct task_calls`.
type TaskCallsValue = [u64; 9];

const CANNOT_COUNT: &str = "cannot count the system calls of the sandbox";

/// Number of one watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct WatchId(u32);

/// A system call at its entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SyscallEntry {
    /// Number of the call; -1 if the task is not in 64-bit code on x86-64.
    pub(crate) nr: i64,
    pub(crate) ip: u64,
    pub(crate) sp: u64,
    pub(crate) si: u64,
    pub(crate) dx: u64,
    pub(crate) r10: u64,
    /// The task's voluntary context switches before the call.
    pub(crate) nvcsw: u64,
}

/// Activity of one task since its watch began.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct TaskSyscalls {
    pub(crate) tgid: u32,
    /// System calls entered.
    pub(crate) count: u32,
    /// Signals delivered.
    pub(crate) signals: u32,
    pub(crate) first: SyscallEntry,
}

impl From<TaskCallsValue> for TaskSyscalls {
    fn from(v: TaskCallsValue) -> Self {
        let [count, signals] = split_words(v[0]);
        let [tgid, _] = split_words(v[1]);
        Self {
            tgid,
            count,
            signals,
            first: SyscallEntry {
                nr: v[2].cast_signed(),
                ip: v[3],
                sp: v[4],
                si: v[5],
                dx: v[6],
                r10: v[7],
                nvcsw: v[8],
            },
        }
    }
}

/// The two 32-bit fields that share eight bytes, in the order of their addresses.
fn split_words(both: u64) -> [u32; 2] {
    let b = both.to_ne_bytes();
    [
        u32::from_ne_bytes([b[0], b[1], b[2], b[3]]),
        u32::from_ne_bytes([b[4], b[5], b[6], b[7]]),
    ]
}

/// Eight bytes whose first 32-bit field is `first`, and whose second one is 0.
fn first_word(first: u32) -> u64 {
    let f = first.to_ne_bytes();
    u64::from_ne_bytes([f[0], f[1], f[2], f[3], 0, 0, 0, 0])
}

pub(crate) struct SyscallCounts {
    watched: maps::HashMap<MapData, u32, WatchValue>,
    calls: maps::HashMap<MapData, CallKey, TaskCallsValue>,
    /// The current watch of each slot.
    live: HashMap<u32, WatchId>,
    next: u32,
    /// Dropping them detaches the hooks.
    links: Vec<RawTracePointLink>,
}

impl SyscallCounts {
    pub(super) fn new(
        watched: maps::HashMap<MapData, u32, WatchValue>,
        calls: maps::HashMap<MapData, CallKey, TaskCallsValue>,
    ) -> Self {
        Self {
            watched,
            calls,
            live: HashMap::new(),
            next: 1,
            links: Vec::new(),
        }
    }

    pub(super) fn is_attached(&self) -> bool {
        !self.links.is_empty()
    }

    pub(super) fn keep_attached(&mut self, links: Vec<RawTracePointLink>) {
        self.links = links;
    }

    /// Begins a watch of a sandbox. This ends an earlier watch of the same sandbox.
    pub(super) fn begin(&mut self, slot: u32) -> Result<WatchId, InspectorError> {
        self.remove_old_entries();
        let id = WatchId(self.next);
        self.watched
            .insert(&slot, &[first_word(id.0), 0], 0)
            .map_err(|e| InspectorError::kernel(CANNOT_COUNT, e))?;
        self.next += 1;
        self.live.insert(slot, id);
        Ok(id)
    }

    pub(super) fn end(&mut self, slot: u32, id: WatchId) {
        if self.live.get(&slot) == Some(&id) {
            self.live.remove(&slot);
            // If this fails, the slot's next watch replaces the entry.
            let _ = self.watched.remove(&slot);
        }
        if self.live.is_empty() {
            self.links.clear();
        }
        self.remove_old_entries();
    }

    /// Reads the counts of a watch by thread id. None if the watch is over, or if a task found no
    /// room.
    pub(super) fn read(
        &self,
        slot: u32,
        id: WatchId,
    ) -> Result<Option<HashMap<u32, TaskSyscalls>>, InspectorError> {
        if self.live.get(&slot) != Some(&id) {
            return Ok(None);
        }
        let mut found = HashMap::new();
        for entry in self.calls.iter() {
            let ([watch, tid], value) =
                entry.map_err(|e| InspectorError::kernel(CANNOT_COUNT, e))?;
            if watch == id.0 {
                found.insert(tid, value.into());
            }
        }
        // After the entries, so that a task that found no room while they were read counts too.
        match self.watched.get(&slot, 0) {
            Ok([_, 0]) => Ok(Some(found)),
            Ok(_) | Err(MapError::KeyNotFound) => Ok(None),
            Err(e) => Err(InspectorError::kernel(CANNOT_COUNT, e)),
        }
    }

    /// Removes the entries of watches that are over. An entry that stays only takes room.
    fn remove_old_entries(&mut self) {
        let live: HashSet<u32> = self.live.values().map(|id| id.0).collect();
        let old: Vec<CallKey> = self
            .calls
            .keys()
            .filter_map(Result::ok)
            .filter(|[watch, _]| !live.contains(watch))
            .collect();
        for key in old {
            let _ = self.calls.remove(&key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn task_calls_are_decoded_at_their_offsets() {
        let mut v: TaskCallsValue = std::array::from_fn(|i| i as u64);
        v[0] = first_word(3) + (first_word(4) << 32);
        v[1] = first_word(77);
        let calls = TaskSyscalls::from(v);
        assert_eq!((calls.count, calls.signals, calls.tgid), (3, 4, 77));
        assert_eq!((calls.first.nr, calls.first.nvcsw), (2, 8));
    }
}
