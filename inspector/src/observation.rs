//! One complete look at a sandbox at a turn boundary. The host daemon calls [`observe`].
//!
//! Tasks are read before files. So a change that a task makes between the two readings is either in
//! the files, or the task shows as having run.
//!
//! The caller decides what to capture, and what to keep as the next [`Baseline`]: only an
//! observation that a checkpoint was made of, or that needed none.

use std::collections::BTreeSet;

use crate::ebpf::probe_set::ProbeSet;
use crate::effects::{FileEffects, Mark, SandboxSlot};
use crate::environment::{Environment, RestingProcesses};
use crate::error::InspectorError;
use crate::files::memory::MemoryFiles;
use crate::inspector::Inspector;
use crate::processes::procfs::read_mount_table;
use crate::processes::tasks::{RanBecause, TaskTable};

/// The previous observation. A comparison with a missing part is unknown: treat it as changed.
#[derive(Clone, Debug, Default)]
pub struct Baseline {
    /// The tasks at the last observation, or at rest after the last thaw.
    pub tasks: Option<TaskTable>,
    /// Memory-backed files.
    pub memory: Option<MemoryFiles>,
    /// Whether System V objects existed.
    pub ipc: bool,
    /// The surroundings of the processes.
    pub around: Option<Environment>,
}

/// Counts of processes, without the sandbox's first one. None is unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Processes {
    /// Processes that live now.
    pub alive: u64,
    /// Living processes that ran since the baseline.
    pub ran: Option<u64>,
    /// Living processes that were born, or got a new thread, since the baseline.
    pub born: Option<u64>,
    /// Processes that have ended, or lost a thread, since the baseline.
    pub exited: Option<u64>,
    /// Process events were lost while processes live.
    pub lost: bool,
}

/// Everything that the inspector knows about a sandbox at a boundary.
#[derive(Clone, Debug)]
pub struct Observation {
    /// Changed files of the upper directory.
    pub files: FileEffects,
    /// All tasks.
    pub tasks: TaskTable,
    /// For [`Inspector::activity_since`].
    pub mark: Mark,
    /// Memory-backed files.
    pub memory: MemoryFiles,
    /// Whether memory-backed files or System V objects changed. Existing System V objects make this
    /// [`Changed::Unknown`], since their contents cannot be read.
    pub memory_changed: Changed,
    /// Whether System V objects exist.
    pub ipc: bool,
    /// The surroundings of the processes.
    pub around: Environment,
    /// The differences of `around` from the baseline. None without a baseline.
    pub differs: Option<Vec<String>>,
    /// Counts of processes, without the first one.
    pub processes: Processes,
    /// For users: `pid comm: event` for each changed process, and a line if the host changed files.
    pub happened: Vec<String>,
    /// Only files and tasks were read, and all other state is unknown. See [`observe_unless_ran`].
    pub is_partial: bool,
}

/// Whether something changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Changed {
    /// It surely did not.
    No,
    /// It did, or the baseline holds an unsure reading.
    Yes,
    /// This cannot be told, for example without a baseline.
    Unknown,
}

/// Observes a sandbox and compares it with a baseline.
///
/// `init` is the host process id of its first process, which runs for the host and is not counted.
///
/// # Errors
/// A reading failed. Treat everything as changed.
pub fn observe(
    inspector: &Inspector,
    slot: SandboxSlot,
    init: u32,
    before: &Baseline,
) -> Result<Observation, InspectorError> {
    let partial = observe_files_and_tasks(inspector, slot, init, before)?;
    add_surroundings(partial, inspector, slot, init, before)
}

/// As [`observe`], but reads only files and tasks if a living process is new or may have run. That
/// alone asks for a dump, which observes the frozen sandbox anyway.
///
/// # Errors
/// As for [`observe`].
pub fn observe_unless_ran(
    inspector: &Inspector,
    slot: SandboxSlot,
    init: u32,
    before: &Baseline,
) -> Result<Observation, InspectorError> {
    let partial = observe_files_and_tasks(inspector, slot, init, before)?;
    let seen = &partial.processes;
    if seen.alive > 0 && (seen.ran, seen.born) != (Some(0), Some(0)) {
        return Ok(partial);
    }
    add_surroundings(partial, inspector, slot, init, before)
}

fn observe_files_and_tasks(
    inspector: &Inspector,
    slot: SandboxSlot,
    init: u32,
    before: &Baseline,
) -> Result<Observation, InspectorError> {
    let tasks = inspector.tasks(slot)?;
    let effects = inspector.take(slot)?;
    // The `walk` probe set has no events. The tables are enough: events only add tasks that were
    // born and ended in between.
    let lost = effects.process_events_lost && inspector.probes() != ProbeSet::Walk;
    let (processes, mut happened) = compare_processes(&tasks, before.tasks.as_ref(), init, lost);
    if effects.from_outside {
        happened.push("something outside of the sandbox touched files of it".to_owned());
    }
    let unread = std::io::Error::other("left to the dump");
    Ok(Observation {
        files: effects.files,
        tasks,
        mark: effects.mark,
        memory: MemoryFiles::read_with_mounts(init, Err(&unread)),
        memory_changed: Changed::Unknown,
        ipc: true,
        around: Environment::unreadable(&unread),
        differs: None,
        processes,
        happened,
        is_partial: true,
    })
}

fn add_surroundings(
    partial: Observation,
    inspector: &Inspector,
    slot: SandboxSlot,
    init: u32,
    before: &Baseline,
) -> Result<Observation, InspectorError> {
    let tasks = &partial.tasks;
    let mounts = read_mount_table(init);
    let memory = MemoryFiles::read_with_mounts(init, mounts.as_deref());
    let ipc = inspector.has_ipc_objects(slot, init)?;

    let alive = find_living(tasks, init);
    let mut around = match &mounts {
        Ok(mounts) => read_environment(init, tasks, &alive, mounts, before),
        Err(e) => Environment::unreadable(e),
    };
    let ids: BTreeSet<(u32, u32)> = tasks
        .tasks
        .iter()
        .filter(|t| alive.contains(&t.tgid))
        .map(|t| (t.tgid, t.ns_tgid))
        .collect();
    let writes = inspector.read_memory_writes(slot, init, ids)?;
    around.objects.extend(writes);
    Ok(Observation {
        memory_changed: compare_memory(before, &memory, ipc, &around),
        differs: before.around.as_ref().map(|b| around.changes_since(b)),
        memory,
        ipc,
        around,
        is_partial: false,
        ..partial
    })
}

/// Reads the surroundings, and saves work for processes that have not run since the baseline.
fn read_environment(
    init: u32,
    tasks: &TaskTable,
    alive: &BTreeSet<u32>,
    mounts: &[u8],
    before: &Baseline,
) -> Environment {
    let resting = before.tasks.as_ref().map(|t| find_resting(tasks, t, alive));
    let resting = resting.as_ref().zip(before.around.as_ref());
    let resting = resting.map(|(pids, earlier)| RestingProcesses { earlier, pids });
    Environment::read_with_mounts(init, alive, mounts, resting)
}

fn compare_memory(
    before: &Baseline,
    memory: &MemoryFiles,
    ipc: bool,
    around: &Environment,
) -> Changed {
    // Memory-backed file systems in another mount namespace are not read.
    let has_unread_mounts = around.count_mount_namespaces() > 1;
    if ipc || has_unread_mounts || memory.unsure.is_some() {
        return Changed::Unknown;
    }
    // The System V objects of the baseline are gone.
    if before.ipc {
        return Changed::Yes;
    }
    match before.memory.as_ref().map(|m| m.same_as(memory)) {
        Some(true) => Changed::No,
        Some(false) => Changed::Yes,
        None => Changed::Unknown,
    }
}

/// The living processes without the first one.
fn find_living(tasks: &TaskTable, init: u32) -> BTreeSet<u32> {
    let mut living = tasks.living();
    living.remove(&init);
    living
}

/// The living processes that have not run since an earlier reading.
fn find_resting(now: &TaskTable, earlier: &TaskTable, alive: &BTreeSet<u32>) -> BTreeSet<u32> {
    let ran = now.ran_since(earlier);
    let ran: BTreeSet<u32> = ran.iter().map(|r| r.task.tgid).collect();
    alive.difference(&ran).copied().collect()
}

/// Counts the processes that ran, were born or ended, and describes each of them.
fn compare_processes(
    now: &TaskTable,
    baseline: Option<&TaskTable>,
    init: u32,
    lost: bool,
) -> (Processes, Vec<String>) {
    let alive = find_living(now, init);
    let mut happened = Vec::new();
    let Some(baseline) = baseline else {
        // Without a baseline the counts are unknown, unless no process lives.
        let count = alive.is_empty().then_some(0);
        let seen = Processes {
            alive: alive.len() as u64,
            ran: count,
            born: count,
            exited: count,
            lost: false,
        };
        return (seen, happened);
    };
    let (mut ran, mut born, mut exited) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    let changed = now.ran_since(baseline).into_iter();
    for r in changed.filter(|r| r.task.tgid != init) {
        let t = &r.task;
        let (set, event) = match r.because {
            _ if t.exited => (&mut exited, "ended"),
            RanBecause::New => (&mut born, "was born"),
            RanBecause::Gone => (&mut exited, "ended"),
            RanBecause::Moved | RanBecause::Running => (&mut ran, "ran"),
        };
        if set.insert(t.tgid) {
            happened.push(format!("{} {}: {event}", t.ns_tgid, t.comm));
        }
    }
    let seen = Processes {
        alive: alive.len() as u64,
        ran: Some(ran.len() as u64),
        born: Some(born.len() as u64),
        exited: Some(exited.len() as u64),
        lost: lost && !alive.is_empty(),
    };
    (seen, happened)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::TaskInfo;

    fn task(tgid: u32) -> TaskInfo {
        TaskInfo {
            tid: tgid,
            tgid,
            ns_tid: tgid,
            ns_tgid: tgid,
            parent_tgid: 1,
            start_boottime_ns: 5,
            comm: "sleep".into(),
            exited: false,
            running: false,
            sum_exec_runtime_ns: 1,
            nvcsw: 1,
            nivcsw: 1,
            pcount: 1,
        }
    }

    fn table(tasks: &[TaskInfo]) -> TaskTable {
        TaskTable {
            tasks: tasks.to_vec(),
        }
    }

    #[test]
    fn first_process_is_not_counted() {
        let (seen, _) = compare_processes(&table(&[task(1)]), None, 1, true);
        assert_eq!((seen.alive, seen.ran, seen.lost), (0, Some(0), false));
    }

    #[test]
    fn changes_are_unknown_without_a_baseline() {
        let (seen, _) = compare_processes(&table(&[task(1), task(2)]), None, 1, false);
        assert_eq!((seen.alive, seen.ran, seen.born), (1, None, None));
    }

    #[test]
    fn processes_that_ran_were_born_or_ended_are_counted_apart() {
        let mut ran = task(2);
        ran.nvcsw += 1;
        let mut ended = task(5);
        ended.exited = true;
        let now = table(&[task(1), ran, task(3), task(4), ended]);
        let before = table(&[task(2), task(3), task(5), task(6)]);
        let (seen, happened) = compare_processes(&now, Some(&before), 1, true);
        let alive = find_living(&now, 1);
        assert_eq!(find_resting(&now, &before, &alive), BTreeSet::from([3]));
        let counts = (seen.alive, seen.ran, seen.born, seen.exited);
        assert_eq!(counts, (3, Some(1), Some(1), Some(2)));
        assert!(seen.lost && happened.contains(&"2 sleep: ran".to_owned()));
    }
}
