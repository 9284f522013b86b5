//! Watches a sandbox from before its thaw until all its threads rest. The host daemon begins a
//! watch with `Inspector::watch_thaw`.
//!
//! This file makes the readings, and [`crate::processes::thaw`] decides from them. Their order
//! matters, as `docs/design/04-what-ran-after-a-thaw.md` explains.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, Mutex};

use crate::ebpf::records::TaskRecord;
use crate::ebpf::syscall_counts::{TaskSyscalls, WatchId};
use crate::effects::SandboxSlot;
use crate::error::InspectorError;
use crate::processes::thaw::{ThawBecause, ThawOutcome, ThawRan, has_stood_still, judge_thaw};
use crate::registry::{Registry, lock, read_task_records};

/// The feature that the `walk` probe set lacks.
const WATCH_A_THAW: &str = "tell a thaw from work";

/// Watches the threads of one sandbox until it is dropped.
///
/// Every system call of the machine costs a little more while any watch lives, so drop it within
/// about a tenth of a second after the thaw. See
/// [`Inspector::watch_thaw`](crate::Inspector::watch_thaw).
#[must_use = "dropping it ends the watch"]
pub struct ThawWatch {
    registry: Arc<Mutex<Registry>>,
    slot: SandboxSlot,
    id: WatchId,
    /// The threads at the start of the watch.
    frozen: Vec<TaskRecord>,
    /// How often the kernel had skipped a watch's hook at the start. A later skip may hide a call.
    skipped_hooks: u64,
}

impl fmt::Debug for ThawWatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ThawWatch")
            .field("slot", &self.slot)
            .field("tasks", &self.frozen.len())
            .finish_non_exhaustive()
    }
}

impl ThawWatch {
    /// Begins to count system calls and signals, then reads the frozen threads. Only then may the
    /// caller thaw them.
    pub(crate) fn begin(
        shared: &Arc<Mutex<Registry>>,
        slot: SandboxSlot,
    ) -> Result<Self, InspectorError> {
        let mut registry = lock(shared);
        registry.check_registered(slot)?;
        let probes = registry.require_probes(WATCH_A_THAW)?;
        let skipped_hooks = probes.count_skipped_watch_hooks()?;
        let id = probes.begin_syscall_watch(slot.0)?;
        drop(registry);
        let mut watch = Self {
            registry: Arc::clone(shared),
            slot,
            id,
            frozen: Vec::new(),
            skipped_hooks,
        };
        watch.frozen = watch.read_tasks()?;
        Ok(watch)
    }

    fn read_tasks(&self) -> Result<Vec<TaskRecord>, InspectorError> {
        read_task_records(&self.registry, self.slot)
    }

    /// None if calls may be missing.
    fn read_syscalls(&self) -> Result<Option<HashMap<u32, TaskSyscalls>>, InspectorError> {
        let mut registry = lock(&self.registry);
        let probes = registry.require_probes(WATCH_A_THAW)?;
        probes.read_syscalls(self.slot.0, self.id)
    }

    fn has_skipped_no_hook(&self) -> bool {
        let mut registry = lock(&self.registry);
        let probes = registry.require_probes(WATCH_A_THAW);
        probes.and_then(|p| p.count_skipped_watch_hooks()).ok() == Some(self.skipped_hooks)
    }

    /// Decides from the activity so far.
    ///
    /// Call it after the thaw, about every millisecond, until the answer is final. If you stop
    /// waiting before that, treat every process as having run.
    ///
    /// `ignore_tgid` is the host process id of the sandbox's init, which runs for the host. Its
    /// threads are ignored, but included in the baseline. If a later watch of the same sandbox has
    /// replaced this one, the answer is that something ran.
    ///
    /// # Errors
    /// [`InspectorError::UnknownSlot`], or a failed call into the kernel.
    pub fn poll(&self, ignore_tgid: u32) -> Result<ThawOutcome, InspectorError> {
        let now = self.read_tasks()?;
        let calls = self.read_syscalls()?;
        let again = self.read_tasks()?;
        let Some(calls) = calls.filter(|_| self.has_skipped_no_hook()) else {
            return Ok(ThawOutcome::Ran(vec![ThawRan {
                task: None,
                because: ThawBecause::Doubt,
            }]));
        };
        Ok(match judge_thaw(&self.frozen, &calls, &now, ignore_tgid) {
            // A thread changed while `now` was read, so `now` is no safe baseline.
            ThawOutcome::Quiet { .. } if !are_equal(&now, &again, ignore_tgid) => {
                ThawOutcome::Pending
            }
            answer => answer,
        })
    }

    /// For a watch that began before a freeze: returns whether no thread has run since. Call it
    /// while the sandbox is frozen. The freeze itself moves the scheduler's counters.
    ///
    /// # Errors
    /// As for [`Self::poll`].
    pub fn has_stood_still(&self, ignore_tgid: u32) -> Result<bool, InspectorError> {
        let now = self.read_tasks()?;
        let calls = self.read_syscalls()?.filter(|_| self.has_skipped_no_hook());
        Ok(calls.is_some_and(|calls| has_stood_still(&self.frozen, &calls, &now, ignore_tgid)))
    }
}

/// Whether two readings are equal in all tasks except those of one process.
fn are_equal(a: &[TaskRecord], b: &[TaskRecord], ignore_tgid: u32) -> bool {
    let others = |t: &&TaskRecord| t.tgid != ignore_tgid;
    a.iter().filter(others).eq(b.iter().filter(others))
}

impl Drop for ThawWatch {
    fn drop(&mut self) {
        if let Ok(probes) = lock(&self.registry).require_probes(WATCH_A_THAW) {
            probes.end_syscall_watch(self.slot.0, self.id);
        }
    }
}
