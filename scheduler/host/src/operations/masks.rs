//! Reads the mask of a sandbox that does not run here, and adds the incidents that only a client
//! has seen. The API and the relay of commands call this. See `docs/design/105-incidents.md`.

use tidepool_proto::api::{Incident, Incidents, SandboxInfo};
use tidepool_scheduler_core::incident_book::IncidentBook;

use crate::error::{HostError, Result};
use crate::host::Host;
use crate::operations::checkpoint::take_checkpoint_of_files;
use crate::sandbox::Sandbox;
use crate::sandbox::members::INIT_TIME;

/// Reads the mask with which a sandbox would start. `None` if it has no turn yet.
async fn load_mask(host: &Host, sandbox: &Sandbox) -> Result<Option<Incidents>> {
    let head = host.store.read_head(sandbox.id, sandbox.guess_head());
    let Some((turn, manifest)) = head.await?.newest else {
        return Ok(None);
    };
    let book = IncidentBook::restore(&host.store.open_notes(&manifest)?.mask, &turn);
    Ok(Some(book.mask().clone()))
}

/// Gives the description of a sandbox its mask, if no instance has told that mask.
pub(crate) async fn complete_mask(host: &Host, info: &mut SandboxInfo) -> Result<()> {
    if let (None, Some(sandbox)) = (&info.mask, host.sandboxes.get(info.id)) {
        info.mask = load_mask(host, &sandbox).await?;
    }
    Ok(())
}

/// Looks for incidents since the last turn, unless a turn is under way.
pub(crate) async fn refresh_mask(host: &Host, sandbox: &Sandbox) {
    sandbox.wait_for_repeated_calls().await;
    if let Some(mut state) = sandbox.try_lock_turn_state() {
        // After a failure, the next turn finds the incidents.
        let _ = tokio::time::timeout(INIT_TIME, sandbox.collect_incidents(host, &mut state)).await;
    }
}

/// Returns whether a sandbox that is about to be removed is masked, or `None` if that is unknown.
pub(crate) async fn is_masked_at_end(host: &Host, sandbox: &Sandbox) -> Option<bool> {
    refresh_mask(host, sandbox).await;
    let mask = match sandbox.info().mask {
        Some(mask) => mask,
        None => load_mask(host, sandbox).await.ok()??,
    };
    Some(!mask.is_empty())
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
