//! Sums observations up for the capture policy. The host does so for a container, and the agent of
//! a microVM for its sandbox.

use tidepool_scheduler_core::capture_policy::{FileChanges, ProcessChanges, Tristate, TurnEffects};

use crate::effects::FileEffects;
use crate::files::memory::MemoryFiles;
use crate::observation::{Changed, Observation};

/// Joins the effects of two readings.
pub fn merge_file_effects(a: &FileEffects, b: FileEffects) -> FileEffects {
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

/// The result lacks the previous checkpoint.
pub fn summarize(observation: &Observation, pristine: Option<&MemoryFiles>) -> TurnEffects {
    let files = summarize_files(&observation.files);
    let mut processes = ProcessChanges {
        alive: Some(observation.processes.alive),
        ran: observation.processes.ran,
        born: observation.processes.born,
        exited: observation.processes.exited,
        lost: observation.processes.lost,
    };
    // Memory-backed files and IPC objects are kept in the process image, even if only init lives.
    // `pristine` describes the memory-backed files of a sandbox that starts without such an image.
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
        // The capture checks this later, once the changed paths are known.
        open_dirty: Tristate::No,
        tmpfs: changed,
        ..TurnEffects::default()
    }
}

/// Counts the changed files, for the capture policy.
pub fn summarize_files(effects: &FileEffects) -> FileChanges {
    match effects {
        FileEffects::Inodes(list) if list.is_empty() => FileChanges::None,
        FileEffects::Inodes(list) => FileChanges::Inodes(list.len() as u64),
        FileEffects::Everything { reason } => FileChanges::Unknown(reason.clone()),
    }
}
