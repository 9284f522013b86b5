//! Stop and removal of sandboxes. The API calls them; failed creations and forks end here too.

use std::time::Duration;

use tidepool_proto::{ErrorKind, TurnNo};
use tidepool_scheduler_core::life_cycle::LifeEvent;

use crate::clock::now_ms;
use crate::error::{Context, Result};
use crate::host::Host;
use crate::host::locator::Location;
use crate::host::sandbox_ref::SandboxRef;
use crate::operations::call_gaps::{CallGap, GapSearch};
use crate::operations::give_up::{Processes, cut_calls, save_in_gap};
use crate::operations::quotas::QuotaShare;
use crate::operations::volume_writers::{
    commit_last_changes, fence_others, release_volumes, save_volumes,
};
use crate::sandbox::{Sandbox, TurnState};

/// The time in which the store has to note a stop.
const MARK_TIME: Duration = Duration::from_secs(5);
/// The end of a sandbox waits at most so long for the removal of its ready instances.
const REMOVAL_TIME: Duration = Duration::from_secs(10);

/// Checkpoints a sandbox and ends it. No host starts it again until it is restored.
pub(crate) async fn stop_sandbox(host: &Host, which: &SandboxRef, files_only: bool) -> Result<()> {
    let sandbox = host.sandboxes.find(which)?;
    let processes = if files_only {
        Processes::Dropped
    } else {
        Processes::Required
    };
    let mut search = GapSearch::default();
    loop {
        let gap = search.wait_for_gap(&sandbox).await;
        let mut state = sandbox.begin_turn().await;
        match save_and_stop(host, &sandbox, &mut state, processes, &gap).await {
            Err(e) if e.is_for_begun_call() => {}
            stopped => return stopped,
        }
    }
}

/// Stops a sandbox if it has been paused for `limit`. Returns whether it did.
pub(crate) async fn stop_if_paused_for(
    host: &Host,
    sandbox: &Sandbox,
    limit: Duration,
) -> Result<bool> {
    let mut state = sandbox.begin_turn().await;
    let Some(local) = state.running.as_mut().map(|running| &mut running.local) else {
        return Ok(false);
    };
    if local.paused_ms == 0 {
        local.paused_ms = now_ms();
    }
    if !local.paused || Duration::from_millis(now_ms().saturating_sub(local.paused_ms)) < limit {
        return Ok(false);
    }
    save_and_stop(
        host,
        sandbox,
        &mut state,
        Processes::Required,
        &CallGap::default(),
    )
    .await?;
    Ok(true)
}

async fn save_and_stop(
    host: &Host,
    sandbox: &Sandbox,
    state: &mut TurnState,
    processes: Processes,
    gap: &CallGap<'_>,
) -> Result<()> {
    if sandbox.running_here(state).is_ok() {
        let occasion = match processes {
            Processes::Dropped => "stop without memory",
            _ => "checkpoint",
        };
        let saved = save_in_gap(host, sandbox, state, (occasion, processes), gap).await;
        saved.context(format!("{} is not stopped", sandbox.record.name))?;
        cut_calls(host, sandbox);
    }
    host.comebacks.remove(sandbox.id);
    end_until_restored(host, sandbox, state).await
}

/// Ends a sandbox that keeps its checkpoints. From now on, a retention rule can let it expire.
async fn end_until_restored(host: &Host, sandbox: &Sandbox, state: &mut TurnState) -> Result<()> {
    if sandbox.sleep.since_ms().is_some() {
        sandbox.in_store(&host.store).end_sleep(state.epoch).await?;
    }
    sandbox.note(LifeEvent::BeginStop(state.epoch));
    sandbox.sent_calls.dismiss();
    let was_paused = state.running.as_ref().is_some_and(|r| r.local.paused);
    host.launcher.tear_down(sandbox, state).await?;
    remove_ready_instances(host, sandbox).await;
    QuotaShare::of(host, sandbox).release().await;
    host.claims.stop_assignment(sandbox.id).await?;
    if was_paused {
        // After a failure, `restore` ends the pause all the same.
        let ended = sandbox.in_store(&host.store).write_pause(state.epoch, None);
        let _ = tokio::time::timeout(MARK_TIME, ended).await;
    }
    if let Err(e) = save_volumes(host, sandbox).await {
        let name = &sandbox.record.name;
        tracing::warn!(sandbox = %name, error = %e, "no rule will expire a stopped sandbox");
        return Ok(());
    }
    // Without the mark the sandbox only stays, so a store that is away must not hold up its end.
    let mark = host.store.client.mark_stopped(sandbox.id, state.epoch);
    let marked = tokio::time::timeout(MARK_TIME, mark).await;
    if !matches!(marked, Ok(Ok(()))) {
        let name = &sandbox.record.name;
        tracing::info!(sandbox = %name, ?marked, "cannot note the stop, so no rule will expire it");
    }
    Ok(())
}

/// Removes a sandbox from this host, and on request its checkpoints from the store.
pub(crate) async fn remove_sandbox(
    host: &Host,
    which: &SandboxRef,
    delete_checkpoints: bool,
) -> Result<()> {
    let sandbox = host.sandboxes.find(which)?;
    if delete_checkpoints && sandbox.record.writes_volumes() {
        return Box::pin(remove_writer(host, &sandbox)).await;
    }
    let mut state = sandbox.lock_turn_state().await;
    dismiss(host, &sandbox);
    if delete_checkpoints {
        if state.running.is_none()
            && let Some(known) = host.store.client.sandbox(sandbox.id).await?
        {
            // Other hosts may have run it meanwhile, and the store refuses an old epoch.
            state.epoch = known.epoch;
            // An arrival after this check changes the epoch again.
            refuse_moved(host, &sandbox).await?;
        }
        delete_sandbox(host, &sandbox, &mut state).await
    } else {
        sandbox.log(host).save(&state).await;
        end_until_restored(host, &sandbox, &mut state).await
    }
}

/// Fails if a move has ended while a removal waited. The new host would keep the sandbox running.
async fn refuse_moved(host: &Host, sandbox: &Sandbox) -> Result<()> {
    let which = SandboxRef::from(sandbox.id);
    match host.locator().locate_sandbox(&which).await {
        Ok(moved @ Location::At(_)) => Err(moved.describe(&which)),
        Err(e) if e.kind == ErrorKind::Unavailable => Err(e),
        _ => Ok(()),
    }
}

/// Deletes a sandbox whose volumes get its last files.
async fn remove_writer(host: &Host, sandbox: &Sandbox) -> Result<()> {
    let mut state = commit_last_changes(host, sandbox).await;
    dismiss(host, sandbox);
    if state.running.is_none() {
        refuse_moved(host, sandbox).await?;
        fence_others(host, sandbox, &mut state).await?;
    }
    delete_sandbox(host, sandbox, &mut state).await
}

async fn remove_ready_instances(host: &Host, sandbox: &Sandbox) {
    let why = "the sandbox was stopped or removed";
    let removal = host.ready.discard_all_of(sandbox.id, why);
    let _ = tokio::time::timeout(REMOVAL_TIME, removal.wait()).await;
}

/// Cancels a restore that is due after lack of memory, or after a reboot.
fn dismiss(host: &Host, sandbox: &Sandbox) {
    host.comebacks.remove(sandbox.id);
    sandbox.note(LifeEvent::Dismissed);
}

/// Deletes a sandbox whose creation failed and was not reported. If that fails too, the cluster
/// tries again, or [`delete_unfinished`] on a host without a cluster.
pub(crate) async fn discard_sandbox(host: &Host, sandbox: &Sandbox, state: &mut TurnState) {
    if let Err(e) = delete_sandbox(host, sandbox, state).await {
        let name = &sandbox.record.name;
        tracing::warn!(sandbox = %name, error = %e, "cannot delete unfinished sandbox");
        if host.membership.is_none() {
            host.undeleted.lock().push(sandbox.id);
        }
    }
}

/// Frees the names of failed creations. A full disk fails both the creation and its deletion.
pub(crate) async fn delete_unfinished(host: &Host) {
    let undeleted = std::mem::take(&mut *host.undeleted.lock());
    for sandbox in undeleted.iter().filter_map(|id| host.sandboxes.get(*id)) {
        let mut state = sandbox.lock_turn_state().await;
        // Its first turn may have arrived after all, and a user may have restored it.
        let is_unused = state.turn == TurnNo(0) && state.running.is_none();
        if is_unused && delete_sandbox(host, &sandbox, &mut state).await.is_err() {
            host.undeleted.lock().push(sandbox.id);
        }
    }
}

/// Removes a sandbox from this host, and its checkpoints from the store.
pub(crate) async fn delete_sandbox(
    host: &Host,
    sandbox: &Sandbox,
    state: &mut TurnState,
) -> Result<()> {
    sandbox.note(LifeEvent::BeginStop(state.epoch));
    sandbox.sent_calls.dismiss();
    host.launcher.tear_down(sandbox, state).await?;
    remove_ready_instances(host, sandbox).await;
    QuotaShare::of(host, sandbox).release().await;
    save_volumes(host, sandbox).await?;
    let client = &host.store.client;
    client.remove_sandbox(sandbox.id, state.epoch).await?;
    release_volumes(host, sandbox).await;
    host.disks.replaced.discard_of_sandbox(sandbox.id);
    host.sandboxes.remove(sandbox.id);
    host.comebacks.remove(sandbox.id);
    host.claims.forget_assignment(sandbox.id).await
}
