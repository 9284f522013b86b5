//! Asks the inspector about a sandbox at the end of a turn, and sums the observation up for the
//! capture policy. The other steps of a capture are the main callers.

use tidepool_inspector::FileEffects;
use tidepool_inspector::observation::{Changed, Observation, observe};
use tidepool_proto::CheckpointId;
use tidepool_proto::manifest::Manifest;
use tidepool_scheduler_core::capture_policy::{
    FileChanges, PreviousCheckpoint, ProcessChanges, Tristate, TurnEffects,
};

use crate::container::host::ContainerHost;
use crate::container::observed::ObservedContainer;
use crate::error::{HostError, Result};

/// Reads what happened in the sandbox since the last turn.
#[tracing::instrument(name = "observe", level = "debug", skip_all)]
pub(crate) async fn observe_turn(
    host: &ContainerHost,
    running: &ObservedContainer,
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
    host: &ContainerHost,
    running: &ObservedContainer,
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
    host: &ContainerHost,
    running: &ObservedContainer,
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
    running: &ObservedContainer,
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
    // Memory-backed files and IPC objects are kept in the process image, even if only init lives.
    // `pristine` describes the memory-backed files of a sandbox that starts without such an image.
    let pristine = running.pristine.as_ref();
    let holds_memory = observation.ipc || !pristine.is_some_and(|m| m.same_as(&observation.memory));
    if holds_memory && processes.alive == Some(0) {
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
