//! Sandboxes over a reboot of their machine. The daemon's shutdown calls [`end_all_sandboxes`], and
//! its start [`bring_back_sandboxes`].
//!
//! In a cluster, the store's assignments say which sandboxes should run, here or elsewhere. A host
//! that is alone keeps that in its state directory.

use std::sync::Arc;
use std::time::Duration;

use tidepool_basics::tasks;
use tidepool_proto::api::SandboxState;
use tidepool_proto::{Epoch, SandboxId};
use tidepool_scheduler_core::life_cycle::LifeEvent;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;

use crate::clock::now_ms;
use crate::error::{HostError, Result};
use crate::host::Host;
use crate::operations::fallback::{plan_retry, revive_or_keep_files};
use crate::operations::give_up::{
    Processes, cut_calls, note_lost_changes, note_lost_processes, rescue_files, save_instance,
};
use crate::operations::restore::incidents::Occasion;
use crate::sandbox::record::LocalRecord;
use crate::sandbox::{Sandbox, TurnState};
use crate::state::boot::{is_older_than_boot, read_boot_id};
use crate::state::comebacks::Comeback;
use crate::state::limits::count_start_slots;

/// How long the shutdown waits for an agent to finish reading a response.
const RESPONSE_TIME: Duration = Duration::from_secs(5);
/// How long it waits for the last checkpoint of a sandbox.
const COMMIT_TIME: Duration = Duration::from_secs(240);

/// Commits the state of every sandbox and ends it, because the machine shuts down.
pub(crate) async fn end_all_sandboxes(host: &Host) {
    host.launcher.close();
    let mut sandboxes = host.sandboxes.list();
    sandboxes.retain(|s| s.state() != SandboxState::Dead || s.dir.0.exists());
    let end = async |sandbox: &Arc<Sandbox>| {
        if let Err(e) = end_sandbox(host, sandbox).await {
            tracing::warn!(sandbox = %sandbox.record.name, error = %e, "cannot end a sandbox");
        }
    };
    futures::future::join_all(sandboxes.iter().map(end)).await;
}

async fn end_sandbox(host: &Host, sandbox: &Sandbox) -> Result<()> {
    let boundary = sandbox.order().add_boundary();
    let _ = timeout(RESPONSE_TIME, boundary.begin_capture()).await;
    let ended = timeout(COMMIT_TIME, async {
        let mut state = sandbox.lock_turn_state().await;
        if let Ok(running) = sandbox.running_here(&mut state) {
            note_comeback(host, &running.local)?;
            commit_last_state(host, sandbox, &mut state).await;
            cut_calls(host, sandbox);
        }
        host.launcher.tear_down(sandbox, &mut state).await
    });
    if let Ok(ended) = ended.await {
        return ended;
    }
    host.backends.kill(&sandbox.instance_name()?).await?;
    Err(HostError::failed(format!(
        "its last checkpoint took longer than {COMMIT_TIME:?}"
    )))
}

/// Takes the last checkpoint, with the processes if that is possible.
async fn commit_last_state(host: &Host, sandbox: &Sandbox, state: &mut TurnState) {
    if host.membership.as_ref().is_some_and(|m| !m.has_lease()) {
        return note_lost_changes(
            host,
            sandbox,
            state.turn,
            "this host cannot reach its cluster",
        );
    }
    let name = &sandbox.record.name;
    match save_instance(host, sandbox, state, "shutdown", Processes::IfPossible).await {
        Ok(()) => {
            tracing::info!(sandbox = %name, turn = %state.turn, "committed for the shutdown");
            let why = sandbox.info().lacks_processes.unwrap_or_default();
            note_lost_processes(host, sandbox, &why);
        }
        Err(e) => rescue_files(host, sandbox, state, "shutdown", &e).await,
    }
}

/// Returns whether a sandbox was started before this boot.
pub(crate) fn is_of_earlier_boot(sandbox: &Sandbox, local: &LocalRecord) -> bool {
    match &local.boot_id {
        Some(_) => local.boot_id != read_boot_id(),
        None => is_older_than_boot(&sandbox.dir.local()),
    }
}

/// Notes that a sandbox is to be restored when the daemon starts.
pub(crate) fn note_comeback(host: &Host, local: &LocalRecord) -> Result<()> {
    let (epoch, paused) = (local.epoch, local.paused);
    save_comeback(host, local.id, Comeback { epoch, paused })
}

/// As [`note_comeback`], for a sandbox that has no instance yet. Its start cancels the note.
pub(crate) fn note_due_start(host: &Host, id: SandboxId, epoch: Epoch) -> Result<()> {
    let paused = false;
    save_comeback(host, id, Comeback { epoch, paused })
}

fn save_comeback(host: &Host, id: SandboxId, comeback: Comeback) -> Result<()> {
    if host.membership.is_some() {
        return Ok(());
    }
    host.comebacks.save(id, comeback)
}

/// Restores the noted sandboxes in the background. Commands for them wait from now on.
pub(crate) async fn bring_back_sandboxes(host: &Arc<Host>) {
    let starts = Arc::new(Semaphore::new(count_start_slots()));
    for sandbox in host.sandboxes.list() {
        let (host, starts) = (host.clone(), starts.clone());
        let (is_locked, locked) = oneshot::channel::<()>();
        tasks::spawn(async move {
            if let Err(e) = bring_back(&host, &sandbox, &starts, is_locked).await {
                let name = &sandbox.record.name;
                tracing::error!(sandbox = %name, error = %e, "cannot restore after a reboot");
                plan_retry(&host, sandbox.id, &e);
                let (why, at_ms) = (e.message, now_ms());
                sandbox.note(LifeEvent::RestoreFailed { why, at_ms });
            }
        });
        let _ = locked.await;
    }
}

/// Restores a sandbox if it is noted. Drops `is_locked` once no command can get ahead of that.
async fn bring_back(
    host: &Host,
    sandbox: &Arc<Sandbox>,
    starts: &Semaphore,
    is_locked: oneshot::Sender<()>,
) -> Result<()> {
    let Some(comeback) = host.comebacks.load(sandbox.id)? else {
        return Ok(());
    };
    let state = sandbox.lock_dead().await;
    let Some(mut state) = state.filter(|state| state.epoch == comeback.epoch) else {
        host.comebacks.remove(sandbox.id);
        return Ok(());
    };
    sandbox.advance(&state, LifeEvent::BeginStart);
    drop(is_locked);
    let _start = starts.acquire().await;
    let revived = async {
        if comeback.paused {
            // The machine may have ended before the store knew.
            let since_ms = Some(now_ms());
            sandbox
                .in_store(&host.store)
                .write_pause(state.epoch, since_ms)
                .await?;
        }
        revive_or_keep_files(host, sandbox, &mut state, Occasion::Return).await
    };
    if let Err(e) = revived.await {
        sandbox.advance(&state, LifeEvent::Ended);
        // The failed restore may have taken an epoch. The next start tries again.
        let epoch = state.epoch;
        let again = Comeback { epoch, ..comeback };
        return host.comebacks.save(sandbox.id, again).and(Err(e));
    }
    drop(state);
    tracing::info!(
        sandbox = %sandbox.record.name,
        "restored a sandbox that had ended with its host or its disk"
    );
    Ok(())
}
