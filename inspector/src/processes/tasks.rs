//! Which tasks of a sandbox ran between two readings. `Inspector::tasks` returns the tables.
//!
//! A task ran if its scheduler counters moved. Those of a task on a CPU, or queued for one, move
//! only at the next tick or switch, so a task that was runnable at either reading counts as having
//! run.

use std::collections::{BTreeSet, HashMap};

use serde::{Deserialize, Serialize};

use crate::ebpf::records::TaskRecord;

/// One task at the moment of a reading.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskInfo {
    /// Thread id on the host.
    pub tid: u32,
    /// Process id on the host.
    pub tgid: u32,
    /// Thread id in the sandbox's pid namespace.
    pub ns_tid: u32,
    /// Process id in the sandbox's pid namespace.
    pub ns_tgid: u32,
    /// Process id of the parent, on the host.
    pub parent_tgid: u32,
    /// Start in nanoseconds since boot. Together with `tid` it identifies the task for good.
    pub start_boottime_ns: u64,
    /// Name, at most 15 bytes.
    pub comm: String,
    /// Whether it has ended and waits to be reaped.
    pub exited: bool,
    /// Whether it was on a CPU or queued for one.
    pub running: bool,
    /// Time on a CPU in nanoseconds.
    pub sum_exec_runtime_ns: u64,
    /// Voluntary context switches.
    pub nvcsw: u64,
    /// Involuntary context switches.
    pub nivcsw: u64,
    /// How often it got a CPU; 0 on kernels that do not count it.
    pub pcount: u64,
}

/// All tasks of a sandbox, in the order of their host thread ids.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskTable {
    /// The tasks.
    pub tasks: Vec<TaskInfo>,
}

/// Why a task counts as having run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RanBecause {
    /// It is only in the later reading.
    New,
    /// It is only in the earlier reading.
    Gone,
    /// Its counters or other fields differ, such as its name or parent.
    Moved,
    /// Its counters are equal, but it was on a CPU or queued for one at a reading.
    Running,
}

/// A task that ran between two readings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskRan {
    /// The task in the later reading, or in the earlier one if it has ended.
    pub task: TaskInfo,
    /// The reason.
    pub because: RanBecause,
}

impl TaskTable {
    /// The host process ids of all processes that have not ended.
    pub(crate) fn living(&self) -> BTreeSet<u32> {
        let living = self.tasks.iter().filter(|t| !t.exited);
        living.map(|t| t.tgid).collect()
    }

    /// Returns the tasks that ran, were born or ended since `earlier`.
    ///
    /// If there are none, no task of the sandbox executed an instruction in between. The only
    /// exception is a task that the host started and that has ended again: the process events show
    /// it.
    #[must_use]
    pub fn ran_since(&self, earlier: &TaskTable) -> Vec<TaskRan> {
        let mut before: HashMap<(u32, u64), &TaskInfo> =
            earlier.tasks.iter().map(|t| (t.identity(), t)).collect();
        let mut ran = Vec::new();
        for now in &self.tasks {
            let because = match before.remove(&now.identity()) {
                None => Some(RanBecause::New),
                Some(was) => now.moved_since(was),
            };
            ran.extend(because.map(|because| TaskRan {
                task: now.clone(),
                because,
            }));
        }
        let mut gone: Vec<_> = before.into_values().cloned().collect();
        gone.sort_by_key(TaskInfo::identity);
        ran.extend(gone.into_iter().map(|task| TaskRan {
            task,
            because: RanBecause::Gone,
        }));
        ran
    }
}

impl TaskInfo {
    fn identity(&self) -> (u32, u64) {
        (self.tid, self.start_boottime_ns)
    }

    fn counters(&self) -> (u64, u64, u64, u64) {
        (
            self.sum_exec_runtime_ns,
            self.nvcsw,
            self.nivcsw,
            self.pcount,
        )
    }

    /// Why this task has run since an earlier reading of it. None if it has not.
    fn moved_since(&self, earlier: &Self) -> Option<RanBecause> {
        if self == earlier {
            return self.running.then_some(RanBecause::Running);
        }
        let runnable = earlier.running || self.running;
        if runnable && self.counters() == earlier.counters() {
            return Some(RanBecause::Running);
        }
        Some(RanBecause::Moved)
    }
}

impl From<TaskRecord> for TaskInfo {
    fn from(raw: TaskRecord) -> Self {
        Self {
            tid: raw.tid,
            tgid: raw.tgid,
            ns_tid: raw.ns_tid,
            ns_tgid: raw.ns_tgid,
            parent_tgid: raw.parent_tgid,
            start_boottime_ns: raw.start_boottime,
            comm: raw.comm,
            exited: raw.exit_state != 0,
            running: raw.running != 0,
            sum_exec_runtime_ns: raw.sum_exec_runtime,
            nvcsw: raw.nvcsw,
            nivcsw: raw.nivcsw,
            pcount: raw.pcount,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn task(tid: u32) -> TaskInfo {
        TaskInfo {
            tid,
            tgid: tid,
            ns_tid: 1,
            ns_tgid: 1,
            parent_tgid: 1,
            start_boottime_ns: 1000,
            comm: "sleep".into(),
            exited: false,
            running: false,
            sum_exec_runtime_ns: 5,
            nvcsw: 1,
            nivcsw: 1,
            pcount: 2,
        }
    }

    fn ran(earlier: Vec<TaskInfo>, later: Vec<TaskInfo>) -> Vec<(u32, RanBecause)> {
        TaskTable { tasks: later }
            .ran_since(&TaskTable { tasks: earlier })
            .into_iter()
            .map(|r| (r.task.tid, r.because))
            .collect()
    }

    #[test]
    fn sleeping_task_has_not_run() {
        assert_eq!(ran(vec![task(7)], vec![task(7)]), []);
    }

    #[test]
    fn task_with_any_changed_field_has_run() {
        for change in [
            |t: &mut TaskInfo| t.sum_exec_runtime_ns += 1,
            |t: &mut TaskInfo| t.nvcsw += 1,
            |t: &mut TaskInfo| t.nivcsw += 1,
            |t: &mut TaskInfo| t.pcount += 1,
            |t: &mut TaskInfo| t.exited = true,
            |t: &mut TaskInfo| t.comm = "cat".into(),
        ] {
            let mut later = task(7);
            change(&mut later);
            assert_eq!(ran(vec![task(7)], vec![later]), [(7, RanBecause::Moved)]);
        }
    }

    #[test]
    fn runnable_task_with_equal_counters_has_run() {
        let mut on_cpu = task(7);
        on_cpu.running = true;
        let both = vec![on_cpu.clone()];
        assert_eq!(ran(both.clone(), both), [(7, RanBecause::Running)]);
        assert_eq!(
            ran(vec![task(7)], vec![on_cpu.clone()]),
            [(7, RanBecause::Running)]
        );
        assert_eq!(ran(vec![on_cpu], vec![task(7)]), [(7, RanBecause::Running)]);
    }

    #[test]
    fn reused_thread_id_is_another_task() {
        let mut other = task(7);
        other.start_boottime_ns = 2000;
        assert_eq!(
            ran(vec![task(7), task(8)], vec![other, task(9)]),
            [
                (7, RanBecause::New),
                (9, RanBecause::New),
                (7, RanBecause::Gone),
                (8, RanBecause::Gone)
            ]
        );
    }
}
