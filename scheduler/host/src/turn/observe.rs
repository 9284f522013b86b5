//! Observing a sandbox at the end of a turn, and summing it up for the rules and for the user.

use tidepool_inspector::FileEffects;
use tidepool_inspector::observation::{Changed, Observation, observe};
use tidepool_proto::CheckpointId;
use tidepool_proto::api::PathChange;
use tidepool_proto::manifest::Manifest;
use tidepool_proto::turn::{Evidence, Verdict};
use tidepool_scheduler_core::capture_policy::{
    FileChanges, PreviousCheckpoint, ProcessChanges, Tristate, TurnEffects,
};

use crate::error::{HostError, Result, chain};
use crate::host::Host;
use crate::sandbox::{RunningSandbox, shorten};
use crate::turn::capture::Capture;
use crate::turn::record::StateChange;

/// Paths and processes named in a turn's evidence.
const SAMPLES: usize = 6;
/// Longest path or reason in evidence, in bytes.
const SAMPLE_LEN: usize = 80;

/// Reads what happened in the sandbox since the last turn.
#[tracing::instrument(name = "observe", level = "debug", skip_all)]
pub(crate) async fn observe_turn(host: &Host, running: &RunningSandbox) -> Result<Observation> {
    let (inspector, slot) = (host.inspector.clone(), running.observed.slot);
    let (init_pid, baseline) = (running.init_pid, running.baseline.clone());
    tokio::task::spawn_blocking(move || {
        let observation = observe(&inspector, slot, init_pid, &baseline);
        observation.map_err(|e| HostError::failed(chain(&e)))
    })
    .await?
}

/// Takes the inodes of the upper that were dirtied since the last reading.
pub(crate) async fn take_file_effects(
    host: &Host,
    running: &RunningSandbox,
) -> Result<FileEffects> {
    let (inspector, slot) = (host.inspector.clone(), running.observed.slot);
    tokio::task::spawn_blocking(move || {
        let effects = inspector.take(slot);
        effects
            .map(|e| e.files)
            .map_err(|e| HostError::failed(chain(&e)))
    })
    .await?
}

/// Whether nothing ran and nothing was dirtied since the observation.
///
/// Init does not count: it runs when the host speaks to it, and writes no files.
pub(crate) async fn is_quiet_since(
    host: &Host,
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
            .map_err(|e| HostError::failed(chain(&e)))?;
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
    let pristine = running.local.pristine.as_ref();
    let holds_memory = observation.ipc || !pristine.is_some_and(|m| m.same_as(&observation.memory));
    if holds_memory && processes.alive == Some(0) {
        processes.alive = Some(1);
    }
    let changed = match observation.memory_changed {
        Changed::No => Tristate::No,
        Changed::Yes => Tristate::Yes,
        Changed::Unknown => Tristate::Unknown,
    };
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
                Some(p) => PreviousCheckpoint::WithProcesses(p.count.max(1)),
                None => PreviousCheckpoint::FilesOnly,
            },
        },
        forced: None,
    }
}

/// Builds the evidence that the turn's record keeps: bounded samples of what was seen.
pub(crate) fn build_evidence(
    capture: &Capture,
    paths: &[PathChange],
    change: &StateChange,
    mut not_covered: Vec<String>,
) -> Evidence {
    let observation = &capture.observation;
    let outside = observation.around.outside.iter();
    not_covered.extend(outside.map(|c| format!("connection {c}: closed by a restore")));
    let differs = observation.differs.as_deref().unwrap_or_default();
    // A restore makes the network anew, and mounts too if it restores no processes.
    let lost = differs
        .iter()
        .filter(|d| d.starts_with("network ") || d.starts_with("mount "));
    not_covered.extend(lost.map(|d| format!("{d}: made inside")));
    let mut happened = observation.happened.clone();
    happened.extend(differs.iter().cloned());
    let paths: Vec<String> = paths.iter().map(|c| c.path.clone()).collect();
    Evidence {
        paths: sample(&paths),
        paths_total: paths.len() as u64,
        processes: sample(&happened),
        processes_total: happened.len() as u64,
        reasons: sample(&list_reasons(capture, change)),
        not_covered: sample(&not_covered),
    }
}

fn sample(list: &[String]) -> Vec<String> {
    let first = list.iter().take(SAMPLES);
    first.map(|text| shorten(text, SAMPLE_LEN)).collect()
}

fn list_reasons(capture: &Capture, change: &StateChange) -> Vec<String> {
    let mut reasons = Vec::new();
    // The record of a Clean turn stays small: it says only which changes were passed over.
    if change.verdict != Verdict::Clean {
        reasons.extend(capture.reasons.iter().cloned());
        reasons.extend(capture.observation.memory.unsure.clone());
        reasons.dedup();
    }
    let Some(ignorable) = &change.ignorable else {
        return reasons;
    };
    if ignorable.ignored_total > 0 {
        let paths = ignorable.ignored.join(", ");
        let total = ignorable.ignored_total;
        reasons.push(format!("{total} changes are ignored: {paths}"));
    }
    if ignorable.rewritten > 0 {
        let rewritten = ignorable.rewritten;
        reasons.push(format!(
            "{rewritten} files were written anew with the same contents"
        ));
    }
    reasons
}
