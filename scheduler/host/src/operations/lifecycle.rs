//! Pause, stop and removal of sandboxes. The API calls them; failed creations and forks end here
//! too.

use tidepool_proto::api::*;
use tidepool_scheduler_core::life_cycle::LifeEvent;

use crate::error::Result;
use crate::host::Host;
use crate::operations::checkpoint::take_last_checkpoint;
use crate::sandbox::{Sandbox, TurnState};

/// Pauses or resumes a sandbox with everything that runs in it.
pub(crate) async fn set_paused(host: &Host, which: &str, paused: bool) -> Result<SandboxInfo> {
    let sandbox = host.sandboxes.find(which)?;
    // Do not pause an agent in the middle of an answer: checkpoints would hold half of it.
    let boundary = sandbox.order().add_boundary();
    if paused {
        boundary.begin_capture().await;
    }
    let mut state = sandbox.lock_turn_state().await;
    let running = sandbox.running_here(&mut state)?;
    let _freezer = host.lock_freezer(&sandbox.dir.0).await?;
    let was_paused = std::mem::replace(&mut running.local.paused, paused);
    // Saved first: after a crash, the daemon resumes a frozen sandbox unless this is set.
    if let Err(e) = sandbox.dir.save(&running.local) {
        running.local.paused = was_paused;
        return Err(e);
    }
    let changed = if paused {
        host.runtime.pause(&running.name).await
    } else {
        host.runtime.resume(&running.name).await
    };
    if let Err(e) = changed {
        running.local.paused = was_paused;
        sandbox.dir.save(&running.local)?;
        return Err(e.into());
    }
    sandbox.note(LifeEvent::SetPaused(paused));
    Ok(sandbox.info())
}

/// Checkpoints a sandbox and ends it. No host starts it again until it is restored.
pub(crate) async fn stop_sandbox(host: &Host, which: &str) -> Result<()> {
    let sandbox = host.sandboxes.find(which)?;
    let mut state = sandbox.begin_turn().await;
    if sandbox.running_here(&mut state).is_ok() {
        take_last_checkpoint(host, &sandbox, &mut state).await?;
    }
    host.comebacks.remove(sandbox.id);
    host.launcher.tear_down(&sandbox, &mut state).await?;
    host.claims.stop_assignment(sandbox.id).await
}

/// Removes a sandbox from this host, and on request its checkpoints from the store.
pub(crate) async fn remove_sandbox(
    host: &Host,
    which: &str,
    delete_checkpoints: bool,
) -> Result<()> {
    let sandbox = host.sandboxes.find(which)?;
    let mut state = sandbox.lock_turn_state().await;
    // This cancels a restore that is due after lack of memory, or after a reboot.
    host.comebacks.remove(sandbox.id);
    sandbox.note(LifeEvent::Dismissed);
    if delete_checkpoints {
        if state.running.is_none()
            && let Some(known) = host.store.client.sandbox(sandbox.id).await?
        {
            // Other hosts may have run it meanwhile, and the store refuses an old epoch.
            state.epoch = known.epoch;
        }
        delete_sandbox(host, &sandbox, &mut state).await
    } else {
        host.launcher.tear_down(&sandbox, &mut state).await?;
        host.claims.stop_assignment(sandbox.id).await
    }
}

/// Deletes a sandbox whose creation failed and was not reported. If that fails too, the cluster
/// tries again; a host without one does so at its next start.
pub(crate) async fn discard_sandbox(host: &Host, sandbox: &Sandbox, state: &mut TurnState) {
    if let Err(e) = delete_sandbox(host, sandbox, state).await {
        let name = &sandbox.record.name;
        tracing::warn!(sandbox = %name, error = %e, "cannot delete unfinished sandbox");
    }
}

/// Removes a sandbox from this host, and its checkpoints from the store.
pub(crate) async fn delete_sandbox(
    host: &Host,
    sandbox: &Sandbox,
    state: &mut TurnState,
) -> Result<()> {
    host.launcher.tear_down(sandbox, state).await?;
    let client = &host.store.client;
    client.remove_sandbox(sandbox.id, state.epoch).await?;
    host.sandboxes.remove(sandbox.id);
    host.claims.forget_assignment(sandbox.id).await
}
