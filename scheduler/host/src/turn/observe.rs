//! Asks the inspector about a sandbox at the end of a turn, and sums the observation up for the
//! capture policy. The other steps of `turn/` are the main callers.

use tidepool_inspector::FileEffects;
use tidepool_inspector::observation::{Changed, Observation, observe};
use tidepool_proto::CheckpointId;
use tidepool_proto::manifest::Manifest;
use tidepool_proto::turn::Evidence;
use tidepool_scheduler_core::capture_policy::{
    FileChanges, PreviousCheckpoint, ProcessChanges, Tristate, TurnEffects,
};

use crate::context::HostContext;
use crate::error::{HostError, Result};
use crate::sandbox::record::{LocalRecord, name_instance};
use crate::sandbox::{RunningSandbox, Sandbox};

/// Reads what happened in the sandbox since the last turn.
#[tracing::instrument(name = "observe", level = "debug", skip_all)]
pub(crate) async fn observe_turn(
    host: &HostContext,
    running: &RunningSandbox,
) -> Result<Observation> {
    let (inspector, slot) = (host.inspector.clone(), running.observed.slot);
    let (init_pid, baseline) = (running.init_pid, running.baseline.clone());
    tokio::task::spawn_blocking(move || {
        let observation = observe(&inspector, slot, init_pid, &baseline);
        observation.map_err(HostError::caused_by)
    })
    .await?
}

/// Takes the inodes of the upper that were dirtied since the last reading.
pub(crate) async fn take_file_effects(
    host: &HostContext,
    running: &RunningSandbox,
) -> Result<FileEffects> {
    let (inspector, slot) = (host.inspector.clone(), running.observed.slot);
    tokio::task::spawn_blocking(move || {
        let effects = inspector.take(slot);
        effects.map(|e| e.files).map_err(HostError::caused_by)
    })
    .await?
}

/// Whether nothing ran and nothing was dirtied since the observation.
///
/// Init does not count: it runs when the host speaks to it, and writes no files.
pub(crate) async fn is_quiet_since(
    host: &HostContext,
    running: &RunningSandbox,
    observation: &Observation,
) -> Result<bool> {
    let (inspector, slot, init_pid) = (
        host.inspector.clone(),
        running.observed.slot,
        running.init_pid,
    );
    let (tasks, mark) = (observation.tasks.clone(), observation.mark);
    tokio::task::spawn_blocking(move || {
        let activity = inspector
            .activity_since(slot, &mark, &tasks)
            .map_err(HostError::caused_by)?;
        let ran = activity.ran.iter().any(|r| r.task.tgid != init_pid);
        Ok(!ran && !activity.dirtied && !activity.process_events)
    })
    .await?
}

/// Joins the effects of two readings.
pub(crate) fn merge_file_effects(a: &FileEffects, b: FileEffects) -> FileEffects {
    match (a, b) {
        (FileEffects::Inodes(a), FileEffects::Inodes(mut b)) => {
            b.extend_from_slice(a);
            b.sort_unstable();
            b.dedup();
            FileEffects::Inodes(b)
        }
        (FileEffects::Everything { reason }, _) => FileEffects::Everything {
            reason: reason.clone(),
        },
        (_, everything) => everything,
    }
}

/// Sums an observation up for the rules that decide what to capture.
pub(crate) fn summarize_effects(
    observation: &Observation,
    running: &RunningSandbox,
    previous: Option<&(CheckpointId, Manifest)>,
) -> TurnEffects {
    let files = match &observation.files {
        FileEffects::Inodes(list) if list.is_empty() => FileChanges::None,
        FileEffects::Inodes(list) => FileChanges::Inodes(list.len() as u64),
        FileEffects::Everything { reason } => FileChanges::Unknown(reason.clone()),
    };
    let mut processes = ProcessChanges {
        alive: Some(observation.processes.alive),
        ran: observation.processes.ran,
        born: observation.processes.born,
        exited: observation.processes.exited,
        lost: observation.processes.lost,
    };
    running.jobs.add_to(&mut processes);
    // Memory-backed files and IPC objects are kept in the process image, even if only init lives.
    // `pristine` describes the memory-backed files of a sandbox that starts without such an image.
    let pristine = running.local.pristine.as_ref();
    let holds_memory = observation.ipc || !pristine.is_some_and(|m| m.same_as(&observation.memory));
    // A frozen init cannot tell whether it keeps the result of a command.
    let may_hold_jobs = running.are_jobs_unlisted && !running.local.is_pause_saved;
    if (holds_memory || may_hold_jobs) && processes.alive == Some(0) {
        // The count omits init. Count it here, or the policy would drop the process image.
        processes.alive = Some(1);
    }
    let changed = match observation.memory_changed {
        Changed::No => Tristate::No,
        Changed::Yes => Tristate::Yes,
        Changed::Unknown => Tristate::Unknown,
    };
    // Whether kernel state changed that processes hold: pipes, sockets, terminals, limits.
    // `around` is that state now. `differs` lists its changes, and is `None` without a baseline.
    let held = match (&observation.differs, observation.around.unsure.is_some()) {
        (_, true) | (None, _) => Tristate::Unknown,
        (Some(differs), _) if differs.is_empty() => Tristate::No,
        (Some(_), _) => Tristate::Yes,
    };
    TurnEffects {
        held,
        files,
        processes,
        // `may_be_held` checks this later, once the changed paths are known.
        open_dirty: Tristate::No,
        tmpfs: changed,
        previous: match previous {
            None => PreviousCheckpoint::None,
            Some((_, m)) => match &m.processes {
                // An image of init alone has a count of 0, which the policy takes for no image.
                Some(p) => PreviousCheckpoint::WithProcesses(p.count.max(1)),
                None => PreviousCheckpoint::FilesOnly,
            },
        },
        forced: None,
    }
}

/// Counts all processes that the kernel killed in a sandbox for lack of memory. 0 if nothing is
/// left of the sandbox.
pub(crate) fn count_oom_kills(host: &HostContext, local: &LocalRecord) -> u64 {
    let name = name_instance(local.id, local.has_second_name).ok();
    name.and_then(|name| host.runtime.count_oom_kills(&name).ok())
        .unwrap_or_default()
}

/// Notes processes that the kernel killed since the last turn for lack of memory, while init
/// lived on. Returns their line of evidence.
pub(crate) fn note_oom_kills(
    host: &HostContext,
    sandbox: &Sandbox,
    running: &mut RunningSandbox,
) -> Option<String> {
    let kills = count_oom_kills(host, &running.local);
    let new = kills
        .checked_sub(running.local.oom_kills)
        .filter(|n| *n > 0)?;
    running.local.oom_kills = kills;
    if let Err(e) = sandbox.dir.save(&running.local) {
        tracing::debug!(sandbox = %sandbox.record.name, error = %e, "cannot note killed processes");
    }
    Some(Evidence::describe_oom_kills(new))
}
