//! Pauses and resumes sandboxes, for the API: see `docs/design/67-pauses.md`.

use tidepool_proto::api::SandboxInfo;
use tidepool_scheduler_core::life_cycle::LifeEvent;

use crate::clock::now_ms;
use crate::error::{Context, Result};
use crate::host::Host;
use crate::host::sandbox_ref::SandboxRef;
use crate::operations::groups::start_order::finish_restore;
use crate::sandbox::hooks::{Hook, run_hook};
use crate::sandbox::record::LocalRecord;
use crate::sandbox::{RunningSandbox, Sandbox, TurnState};

/// Freezes a sandbox with everything that runs in it, and takes a checkpoint.
pub(crate) async fn pause_sandbox(host: &Host, which: &SandboxRef) -> Result<SandboxInfo> {
    let sandbox = host.sandboxes.find(which)?;
    // Do not pause an agent in the middle of an answer: checkpoints would hold half of it.
    let mut state = sandbox.begin_turn().await;
    pause_instance(host, &sandbox, &mut state).await?;
    Ok(sandbox.info())
}

/// As [`pause_sandbox`], for a caller that has locked the state.
pub(crate) async fn pause_instance(
    host: &Host,
    sandbox: &Sandbox,
    state: &mut TurnState,
) -> Result<()> {
    sandbox.log(host).save(state).await;
    sandbox.collect_incidents(host, state).await?;
    let running = sandbox.running_here(state)?;
    if !running.local.paused {
        run_hook(sandbox, running, Hook::BeforeCheckpoint).await;
        running.local.paused_ms = now_ms();
        set_frozen(host, sandbox, running, true).await?;
    }
    let saved = sandbox.turns(host).save_pause(state).await;
    saved.map(drop).context(format!(
        "{} is frozen, but may run after a failover until you repeat the pause",
        sandbox.record.name
    ))
}

/// Lets a paused sandbox run again.
pub(crate) async fn resume_sandbox(host: &Host, which: &SandboxRef) -> Result<SandboxInfo> {
    let sandbox = host.sandboxes.find(which)?;
    let mut state = sandbox.lock_turn_state().await;
    let epoch = state.epoch;
    let running = sandbox.running_here(&mut state)?;
    // First, so that a resume which fails halfway leaves a pause that is saved again.
    running.local.is_pause_saved = false;
    sandbox.dir.save(&running.local)?;
    sandbox
        .in_store(&host.store)
        .write_pause(epoch, None)
        .await?;
    let paused_ms = running.local.paused.then_some(running.local.paused_ms);
    set_frozen(host, &sandbox, running, false).await?;
    if let Some(since_ms) = paused_ms {
        running
            .proxy
            .iter()
            .for_each(|own| own.calls.restart_waits());
        running.count_pause(now_ms().saturating_sub(since_ms)).await;
    }
    if running.are_jobs_unlisted
        && let Err(e) = host.launcher.take_over_jobs(&sandbox, running, None).await
    {
        set_frozen(host, &sandbox, running, true).await?;
        return Err(e.context(format!("{} stays paused", sandbox.record.name)));
    }
    if std::mem::take(&mut running.local.is_restore_hook_due) {
        finish_restore(host, &sandbox, running).await;
        sandbox.dir.save(&running.local)?;
    }
    Ok(sandbox.info())
}

async fn set_frozen(
    host: &Host,
    sandbox: &Sandbox,
    running: &mut RunningSandbox,
    paused: bool,
) -> Result<()> {
    let _freezer = host.lock_freezer(&sandbox.dir.0).await?;
    let local = LocalRecord {
        paused,
        ..running.local.clone()
    };
    // Saved first: after a crash, the daemon resumes a frozen sandbox unless this is set.
    sandbox.dir.save(&local)?;
    let changed = if paused {
        running.instance.pause().await
    } else {
        running.instance.resume().await
    };
    if let Err(e) = changed {
        sandbox.dir.save(&running.local)?;
        return Err(e);
    }
    running.local = local;
    running.update_pause_mark(host);
    sandbox.note(LifeEvent::SetPaused(paused));
    Ok(())
}
