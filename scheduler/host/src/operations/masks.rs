//! Reads the mask for a description or an event, and adds the incidents that only a client has
//! seen. The API and the relay of commands call this. See `docs/design/118-book-of-incidents.md`.

use std::time::Duration;

use tidepool_proto::api::{
    DeathReason, Incident, Incidents, SandboxDeath, SandboxInfo, SandboxState,
};
use tidepool_proto::turn_notes::TurnNote;
use tidepool_scheduler_core::incident_book::{IncidentBook, Look};

use crate::error::{HostError, Result};
use crate::host::Host;
use crate::operations::checkpoint::take_checkpoint_of_files;
use crate::sandbox::Sandbox;
use crate::sandbox::members::INIT_TIME;

/// The time for which a look waits for a turn under way. Most descriptions ask for other fields.
pub(crate) const SHORT_WAIT: Duration = Duration::from_secs(1);
/// The same for a trainer's handle, which drops an episode whose mask is unknown.
pub(crate) const HANDLE_WAIT: Duration = Duration::from_secs(10);
/// The same for a removal, which has to wait for that turn anyway.
const REMOVAL_WAIT: Duration = Duration::from_secs(60);

/// Looks for the incidents since the last turn, once a turn under way has ended.
async fn take_look(host: &Host, sandbox: &Sandbox, wait: Duration) -> Look {
    let lock = async {
        sandbox.wait_for_repeated_calls().await;
        sandbox.lock_turn_state().await
    };
    let Ok(mut state) = tokio::time::timeout(wait, lock).await else {
        return Look::Missed;
    };
    // Without a lease the sandbox is frozen, and may go on elsewhere.
    let has_lease = host.lease.as_ref().is_none_or(|lease| lease.is_valid());
    if !has_lease || sandbox.find_undecided_calls().is_some() {
        return Look::Missed;
    }
    let look = sandbox.look_for_incidents(host, &mut state, wait.clamp(INIT_TIME, HANDLE_WAIT));
    let look = look.await.unwrap_or(Look::Missed);
    sandbox.secure_mask(host, &mut state).await;
    look
}

/// Returns the mask of the instance that runs here. `None` if there is no such instance, or if the
/// host cannot vouch for an empty mask after waiting for `wait`.
pub(crate) async fn look_at_mask(
    host: &Host,
    sandbox: &Sandbox,
    wait: Duration,
) -> Option<Incidents> {
    let is_masked = sandbox.is_masked_here();
    let look = take_look(host, sandbox, if is_masked { Duration::ZERO } else { wait }).await;
    let book = sandbox.find_book()?;
    book.lock().vouch(look)
}

/// Reads the mask with which a sandbox would start. `None` if it has no turn yet. `has_failed`
/// says that an instance was killed, as after a failure of its disk.
async fn load_mask(
    host: &Host,
    sandbox: &Sandbox,
    look: Look,
    has_failed: bool,
) -> Result<Option<Incidents>> {
    let head = host.store.read_head(sandbox.id, sandbox.guess_head());
    let Some((turn, manifest)) = head.await?.newest else {
        return Ok(None);
    };
    let notes = host.store.open_notes(&manifest)?;
    let is_cut_off = has_failed && !turn.evidence.has_note(&TurnNote::LastOfInstance);
    let look = if is_cut_off { Look::Missed } else { look };
    Ok(IncidentBook::restore(&notes.mask, &turn).vouch(look))
}

/// Gives this host's description of a sandbox its present mask, or none if that mask is unknown.
pub(crate) async fn complete_mask(
    host: &Host,
    info: &mut SandboxInfo,
    wait: Duration,
) -> Result<()> {
    info.mask = None;
    let Some(sandbox) = host.sandboxes.get(info.id) else {
        return Ok(());
    };
    if matches!(info.state, SandboxState::Running | SandboxState::Paused) {
        info.mask = look_at_mask(host, &sandbox, wait).await;
        return Ok(());
    }
    // Only its restore finds out what a failover or a death has done to a sandbox.
    let has_ended = (sandbox.try_lock_turn_state()).is_some_and(|state| state.running.is_none());
    let rests = has_ended && info.state == SandboxState::Dead && info.stranded.is_none();
    let look = if rests { Look::Complete } else { Look::Missed };
    let is_failure = |death: &SandboxDeath| death.reason == DeathReason::Killed;
    let has_failed = info.last_death.as_ref().is_some_and(is_failure);
    info.mask = load_mask(host, &sandbox, look, has_failed).await?;
    Ok(())
}

/// Takes an empty mask out of a listing if only a look could confirm it. A listing takes no looks.
pub(crate) fn omit_unproven_mask(host: &Host, info: &mut SandboxInfo) {
    if info.mask.as_ref().is_some_and(Incidents::is_empty)
        && let Some(sandbox) = host.sandboxes.get(info.id)
        && sandbox.state() == SandboxState::Running
        && (sandbox.try_lock_turn_state()).is_none_or(|state| sandbox.may_have_programs(&state))
    {
        info.mask = None;
    }
}

/// Returns whether a sandbox that is about to be removed is masked, or `None` if that is unknown.
pub(crate) async fn is_masked_at_end(host: &Host, sandbox: &Sandbox) -> Option<bool> {
    let mut mask = look_at_mask(host, sandbox, REMOVAL_WAIT).await;
    if mask.is_none() && sandbox.state() == SandboxState::Dead {
        let mut info = host.locator().show_sandbox(&sandbox.id.into()).await.ok()?;
        complete_mask(host, &mut info, SHORT_WAIT).await.ok()?;
        mask = info.mask;
    }
    Some(!mask?.is_empty())
}

/// Masks a sandbox that runs here, and commits a checkpoint with that mask. Returns the mask.
pub(crate) async fn add_to_mask(
    host: &Host,
    sandbox: &Sandbox,
    seen: Incident,
) -> Result<Incidents> {
    if !seen.masked {
        return Err(HostError::invalid("only a masked incident joins a mask"));
    }
    let mut state = sandbox.begin_turn().await;
    let book = sandbox.running_here(&mut state)?.book.clone();
    let incident = Incident::new(seen.kind, true, &seen.message);
    sandbox.note_seen_incident(host, &mut state, &incident);
    let previous = state.previous.as_ref();
    let notes = previous.map(|(_, manifest)| host.store.open_notes(manifest));
    if (notes.transpose()?).is_none_or(|own| book.lock().needs_checkpoint(&own.mask)) {
        take_checkpoint_of_files(host, sandbox, &mut state).await?;
    }
    let mask = state.read_mask();
    drop(state);
    host.events.flush().await;
    Ok(mask)
}
