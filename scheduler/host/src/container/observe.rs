//! Asks the inspector about a sandbox at the end of a turn, and sums the observation up for the
//! capture policy. The other steps of a capture are the main callers.

use tidepool_basics::tasks;
use tidepool_inspector::observation::{Observation, observe, observe_unless_ran};
use tidepool_inspector::summary::summarize;
use tidepool_inspector::{Activity, FileEffects};
use tidepool_scheduler_core::capture_policy::{PreviousCheckpoint, TurnEffects};

use crate::backend::capturer::CaptureRequest;
use crate::container::host::ContainerHost;
use crate::container::observed::ObservedContainer;
use crate::error::{HostError, Result};

/// Reads what happened in the sandbox since the last turn.
pub(crate) async fn observe_turn(
    host: &ContainerHost,
    running: &ObservedContainer,
) -> Result<Observation> {
    observe_needed_parts(host, running, false).await
}

/// As [`observe_turn`]. With `dumps_if_ran`, the observation is partial if a dump is certain.
#[tracing::instrument(name = "observe", level = "debug", skip_all)]
pub(crate) async fn observe_needed_parts(
    host: &ContainerHost,
    running: &ObservedContainer,
    dumps_if_ran: bool,
) -> Result<Observation> {
    let (inspector, slot) = (host.inspector.clone(), running.observed.slot);
    let (init_pid, baseline) = (running.init_pid, running.baseline.clone());
    tasks::spawn_blocking(move || {
        let read = if dumps_if_ran {
            observe_unless_ran
        } else {
            observe
        };
        let observation = read(&inspector, slot, init_pid, &baseline);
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
    tasks::spawn_blocking(move || {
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
    let activity = read_activity_since(host, running, observation).await?;
    let ran = activity.ran.iter().any(|r| r.task.tgid != running.init_pid);
    Ok(!ran && !activity.dirtied && !activity.process_events)
}

pub(crate) async fn read_activity_since(
    host: &ContainerHost,
    running: &ObservedContainer,
    observation: &Observation,
) -> Result<Activity> {
    let (inspector, slot) = (host.inspector.clone(), running.observed.slot);
    let (tasks, mark) = (observation.tasks.clone(), observation.mark);
    let read = move || inspector.activity_since(slot, &mark, &tasks);
    let activity = tasks::spawn_blocking(read).await?;
    activity.map_err(HostError::caused_by)
}

/// Sums an observation up for the rules that decide what to capture.
pub(crate) fn summarize_effects(
    observation: &Observation,
    running: &ObservedContainer,
    request: &CaptureRequest<'_>,
) -> TurnEffects {
    let mut effects = summarize(observation, running.pristine.as_ref());
    effects.previous = PreviousCheckpoint::of(request.previous.map(|(_, manifest)| manifest));
    if request.is_whole && running.ignored.is_some() {
        effects.files.add_ignored();
    }
    effects
}
