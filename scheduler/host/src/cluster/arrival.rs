//! Restores a sandbox that the store has assigned to this host. `reconciler.rs` calls this.
//!
//! A host that fails hands the sandbox to the next one. The last one restores the files alone, if
//! the sandbox accepts that. Otherwise it is stranded: `sandbox show` says why, and the hosts try
//! again now and then. A host that fails again goes back to an older checkpoint, if accepted.
//!
//! A lack of memory is no failure: the sandbox waits, and `mover.rs` looks for another host.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::FutureExt;
use tidepool_basics::tasks;
use tidepool_proto::api::{Arrival, RestoreInfo, RestoreRequest};
use tidepool_proto::hosts::{Assignment, MAX_REASON};
use tidepool_proto::{CheckpointId, ErrorKind, HostId, SandboxId, TurnNo};
use tidepool_scheduler_core::life_cycle::{LifeEvent, Whereabouts};

use crate::clock::now_ms;
use crate::cluster::arrival_events::ArrivalEvents;
use crate::context::HostContext;
use crate::error::{HostError, Result};
use crate::host::Host;
use crate::membership::Membership;
use crate::membership::moves::Wait;
use crate::operations::fallback::revive_or_keep_files;
use crate::operations::gaps::find_loss_ms;
use crate::operations::lifecycle::delete_sandbox;
use crate::operations::restore::Restore;
use crate::operations::restore::incidents::Occasion;
use crate::sandbox::{Sandbox, TurnState, shorten};
use crate::state::room::Promise;

/// The most turns that a sandbox may lose.
const MAX_LOST_TURNS: u32 = 1000;
/// The most older checkpoints that are tried.
const MAX_TRIES: usize = 8;

/// Restores a sandbox that was given to this host, or lets it wait for memory.
pub(super) async fn start_assigned(
    host: &Host,
    membership: &Membership,
    id: SandboxId,
    assignment: &Assignment,
) -> Result<()> {
    let (client, me) = (&host.store.client, membership.id());
    let Some(stored) = client.sandbox(id).await? else {
        return Ok(client.forget_sandbox(me, assignment).await?);
    };
    let sandbox = host.sandboxes.learn_sandbox(&stored)?.ok_or_else(|| {
        HostError::invalid("it belongs to a domain whose key this host does not have")
    })?;
    let Some(mut state) = sandbox.lock_dead().await else {
        return Ok(());
    };
    let now = client.assignment(id).await?.assignment;
    if now.is_none_or(|now| now.version != assignment.version) {
        // A user stopped it here meanwhile, or another host has it.
        return Ok(());
    }
    if stored.last_turn == TurnNo(0) {
        // Its host died before the creation was reported. The first commit may still be under way,
        // so forbid it with a new epoch and look again.
        state.epoch = client.acquire_sandbox(id, assignment.version).await?;
        let now = client.sandbox(id).await?;
        if now.is_none_or(|now| now.last_turn == TurnNo(0)) {
            return delete_sandbox(host, &sandbox, &mut state).await;
        }
    }
    let Some(_promise) = admit_or_wait(host, membership, &sandbox, assignment).await else {
        sandbox.note(LifeEvent::Located(Whereabouts::Pending));
        drop(state);
        // This host describes the sandbox during the wait. A failure must not end the wait.
        let _ = host.locator().refresh_stopped(&sandbox).await;
        return Ok(());
    };
    if sandbox.assignment() != assignment.version {
        // The restore needs this only at its end.
        let (context, own): (Arc<HostContext>, _) = ((**host).clone(), assignment.clone());
        let search = tasks::spawn(async move { find_loss_ms(&context, &own).await });
        let lost_ms = search.map(|found| found.unwrap_or(0));
        sandbox.absence.lock().host_lost_ms = Some(lost_ms.boxed().shared());
    }
    let restored = restore_assigned(host, me, &sandbox, &mut state, assignment).await;
    sandbox.absence.lock().host_lost_ms = None;
    if restored.is_err() {
        // Requests that wait for the state must go on to the next host, and not find it dead.
        sandbox.note(LifeEvent::Located(Whereabouts::Pending));
    }
    restored
}

/// Sets memory aside for the restore. Returns `None` if the sandbox has to wait for that.
async fn admit_or_wait(
    host: &Host,
    membership: &Membership,
    sandbox: &Sandbox,
    assignment: &Assignment,
) -> Option<Promise> {
    let (moves, version) = (&membership.moves, assignment.version);
    let mut demand = match host.store.head(sandbox.id).await {
        Ok(Some((_, manifest, _))) => host.describe_stored(sandbox, &manifest),
        // The restore meets the same error, and knows the ways out.
        _ => host.describe_existing(sandbox, 0),
    };
    let has_run_here = sandbox.assignment() == version;
    if let Some(measured) = moves.find_eviction(sandbox.id).filter(|_| has_run_here) {
        demand.memory_bytes = demand.memory_bytes.max(measured);
    }
    if !moves.is_closed()
        && let Ok(promise) = host.room.admit(&demand, Some(sandbox.id))
    {
        moves.end_wait(sandbox.id);
        return Some(promise);
    }
    let wait = Wait {
        version,
        demand,
        is_evicted: has_run_here,
        is_bound: has_run_here && !sandbox.record.spec.mounts.is_empty(),
    };
    moves.note_wait(sandbox.id, wait);
    None
}

async fn restore_assigned(
    host: &Host,
    me: HostId,
    sandbox: &Arc<Sandbox>,
    state: &mut TurnState,
    assignment: &Assignment,
) -> Result<()> {
    let began_ms = now_ms();
    let events = ArrivalEvents::begin(host, me, sandbox, assignment);
    let is_last = !host.locator().has_untried_host(assignment).await?;
    let revived = if is_last {
        revive_or_keep_files(host, sandbox, state, events.find_occasion()).await
    } else {
        let restore = Restore::unattended(host, sandbox, events.find_occasion());
        restore.revive(state, &RestoreRequest::default()).await
    };
    if let Err(e) = &revived {
        events.note_failure(e, is_last);
    }
    let (restored, went_back) = match revived {
        Ok(restored) => (restored, None),
        Err(e) if may_go_back(sandbox, me, assignment, &e) => {
            let why = shorten(&e.message, MAX_REASON);
            let older = restore_older(host, sandbox, state, events.find_occasion()).await?;
            (older.ok_or(e)?, Some(why))
        }
        Err(e) => return Err(e),
    };
    let arrival = Arrival {
        reason: assignment.reason.clone(),
        // The newest checkpoint also covers later turns that changed nothing.
        turn: match went_back {
            Some(_) => restored.turn,
            None => restored.sandbox.turn,
        },
        went_back,
        assigned_ms: assignment.changed_ms,
        began_ms,
        fetched_ms: began_ms + restored.fetch_ms,
        restored_ms: began_ms + restored.duration_ms,
        fetched_bytes: restored.fetched_bytes,
    };
    events.note_success(&arrival, &restored);
    sandbox.notices.lock().arrival = Some(arrival);
    tracing::info!(
    sandbox = %sandbox.record.name, turn = %restored.turn, took_ms = restored.duration_ms,
    reason = assignment.reason, "restored a sandbox that was given to this host"
    );
    Ok(())
}

/// Returns whether an older checkpoint may replace the newest one, whose restore failed with
/// `error`.
fn may_go_back(sandbox: &Sandbox, me: HostId, assignment: &Assignment, error: &HostError) -> bool {
    // An unavailable store may answer at the next try.
    let is_lasting =
        error.concerns_processes || matches!(error.kind, ErrorKind::Corruption | ErrorKind::Failed);
    let has_tried_before = assignment.refusals().any(|id| id == me.0);
    sandbox.record.accept_older && is_lasting && has_tried_before
}

/// Tries older checkpoints, newest first. Returns `None` if none can be restored.
async fn restore_older(
    host: &Host,
    sandbox: &Arc<Sandbox>,
    state: &mut TurnState,
    occasion: Occasion,
) -> Result<Option<RestoreInfo>> {
    let restore = Restore::unattended(host, sandbox, occasion);
    for checkpoint in list_older_checkpoints(host, sandbox).await? {
        let older = RestoreRequest {
            checkpoint: Some(checkpoint.to_string()),
            ..RestoreRequest::default()
        };
        match restore.revive(state, &older).await {
            Ok(restored) => return Ok(Some(restored)),
            Err(e) => {
                let name = &sandbox.record.name;
                tracing::warn!(
                    sandbox = %name, %checkpoint, error = %e,
                    "cannot restore an older checkpoint"
                );
            }
        }
    }
    Ok(None)
}

/// Lists the checkpoints that a sandbox had before its newest one, newest first.
async fn list_older_checkpoints(host: &Host, sandbox: &Sandbox) -> Result<Vec<CheckpointId>> {
    let client = &host.store.client;
    let Some(known) = client.sandbox(sandbox.id).await? else {
        return Ok(Vec::new());
    };
    let from = known.last_turn.0.saturating_sub(MAX_LOST_TURNS.into()) + 1;
    let turns = (host.store).read_turns(sandbox.id, TurnNo(from), MAX_LOST_TURNS);
    let turns = turns.await?.into_iter().rev();
    let history: Vec<CheckpointId> = turns.map(|turn| turn.record.checkpoint).collect();
    let existing = client.manifests(sandbox.id).await?;
    let existing: BTreeSet<CheckpointId> = existing.into_iter().map(|(_, id, _)| id).collect();
    let ancestors = list_ancestors(&history).into_iter();
    Ok(ancestors
        .filter(|id| existing.contains(id))
        .take(MAX_TRIES)
        .collect())
}

/// Lists the checkpoints that led to the newest one, the latest first. `history` has the checkpoint
/// of each turn, the newest first.
fn list_ancestors(history: &[CheckpointId]) -> Vec<CheckpointId> {
    let mut ancestors = Vec::new();
    let mut rest = history;
    while let Some(id) = rest.first() {
        ancestors.push(*id);
        // A rollback repeats a checkpoint. Those in between led to a state that was given up.
        let made_at = rest.iter().rposition(|other| other == id).unwrap_or(0);
        rest = &rest[made_at + 1..];
    }
    // Leave out the newest checkpoint itself.
    ancestors.split_off(ancestors.len().min(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn states_that_were_given_up_are_no_ancestors() {
        let history = |ids: &[u8]| -> Vec<CheckpointId> {
            ids.iter().map(|id| CheckpointId([*id; 32])).collect()
        };
        let ancestors = |ids: &[u8]| list_ancestors(&history(ids));
        assert_eq!(ancestors(&[3, 2, 2, 1]), history(&[2, 1]));
        // Checkpoint 4 was made after a rollback from 3 to 1.
        assert_eq!(ancestors(&[4, 1, 3, 2, 1]), history(&[1]));
        assert_eq!(ancestors(&[]), []);
    }
}
