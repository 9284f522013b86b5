//! Handling the death of a sandbox: finding its reason, and restoring it after lack of memory or a
//! failed disk. `daemon/startup.rs` starts [`handle_deaths`]; execs and merges also check first.

use std::sync::Arc;
use std::time::Instant;

use tidepool_basics::tasks;
use tidepool_proto::api::*;
use tidepool_proto::mask::Disturbance;
use tidepool_proto::{ErrorKind, SandboxId};
use tidepool_scheduler_core::life_cycle::LifeEvent;
use tokio::sync::mpsc::UnboundedReceiver;

use crate::backend::EndCauses;
use crate::clock::now_ms;
use crate::disks::failures::DiskFailure;
use crate::error::{HostError, Result};
use crate::events::NewEvent;
use crate::host::Host;
use crate::operations::fallback::{plan_retry, revive_or_keep_files};
use crate::operations::restore::incidents::Occasion;
use crate::sandbox::record::{LocalRecord, name_instance};
use crate::sandbox::{RunningSandbox, Sandbox, TurnState};
use crate::state::comebacks::Comeback;
use crate::turn::oom_kills::{count_oom_kills, is_harmed_by_shortage};

/// Handles the deaths that the death watches report, as long as the daemon lives.
pub(crate) async fn handle_deaths(host: Arc<Host>, mut deaths: UnboundedReceiver<SandboxId>) {
    while let Some(id) = deaths.recv().await {
        let Some(sandbox) = host.sandboxes.get(id) else {
            continue;
        };
        let host = host.clone();
        tasks::spawn(async move {
            let mut state = sandbox.lock_turn_state().await;
            handle_death(&host, &sandbox, &mut state).await;
        });
    }
}

/// Records the death of a sandbox if its init has ended. Restores the sandbox if it ran out of
/// memory.
pub(crate) async fn handle_death(host: &Host, sandbox: &Arc<Sandbox>, state: &mut TurnState) {
    let has_died = |running: &&RunningSandbox| !running.instance.is_alive();
    let died = state.running.as_ref().filter(has_died);
    let just_died = died.is_some();
    let is_harmed = died.is_some_and(|running| is_harmed_by_shortage(host, running));
    if let Some(running) = died {
        record_death(
            host,
            sandbox,
            &running.local,
            running.instance.explain_end(),
        );
        state.running = None;
        sandbox.advance(state, LifeEvent::Ended);
    }
    // `record_death` sets this after lack of memory, up to a limit of recent restores.
    let restore_due = sandbox.take_due_restore();
    if state.running.is_some() {
        return;
    }
    if !restore_due {
        if just_died && let Err(e) = release_dead(host, sandbox, state).await {
            tracing::warn!(
                sandbox = %sandbox.record.name, error = %e,
                "cannot release a dead sandbox"
            );
        }
        return;
    }
    restore_dead(host, sandbox, state, explain_death(sandbox, is_harmed)).await;
}

/// `is_harmed` says that the host's lack of memory has killed the sandbox.
fn explain_death(sandbox: &Sandbox, is_harmed: bool) -> Occasion {
    match sandbox.info().last_death.map(|death| death.reason) {
        _ if is_harmed => Occasion::Setback(Disturbance::MemoryKill.judge()),
        Some(DeathReason::OutOfMemory) => Occasion::Plan,
        Some(_) => {
            let why = "its disk or its memory has failed";
            Occasion::Setback(Disturbance::Failover { why }.judge())
        }
        None => Occasion::Return,
    }
}

/// Repeats the comebacks that have failed for a passing cause. In a cluster, the reconciler does
/// that.
pub(crate) async fn retry_comebacks(host: &Host) {
    if host.launcher.is_closed() || host.disks.space.is_exhausted().unwrap_or(false) {
        return;
    }
    for id in host.comebacks.take_due_retries(Instant::now()) {
        if let Some(sandbox) = host.sandboxes.get(id)
            && let Some(mut state) = sandbox.lock_dead().await
            && let Ok(Some(comeback)) = host.comebacks.load(id)
            && comeback.epoch == state.epoch
        {
            restore_dead(host, &sandbox, &mut state, explain_death(&sandbox, false)).await;
        }
    }
}

async fn restore_dead(
    host: &Host,
    sandbox: &Arc<Sandbox>,
    state: &mut TurnState,
    occasion: Occasion,
) {
    let name = &sandbox.record.name;
    match restore_if_owned(host, sandbox, state, occasion).await {
        Ok(restored) => {
            tracing::info!(
                sandbox = %name, turn = %restored.turn,
                "restored a sandbox that ran out of memory, or lost memory or its disk"
            );
            let message = format!("restored sandbox {name} at turn {}", restored.turn);
            let event = NewEvent::new("sandbox.restored", message).about(name, sandbox.id);
            host.events.note(event.with("turn", restored.turn));
        }
        Err(e) => {
            tracing::error!(
                sandbox = %name, error = %e,
                "cannot restore a sandbox that ran out of memory, or lost memory or its disk"
            );
            if let Err(e) = renew_comeback(host, sandbox, state, &e) {
                tracing::warn!(sandbox = %name, error = %e, "cannot plan another restore");
            }
            let (why, at_ms) = (e.message, now_ms());
            sandbox.note(LifeEvent::RestoreFailed { why, at_ms });
        }
    }
}

/// Keeps the comeback of a sandbox alive, if it has one, after its restore has failed with `error`.
fn renew_comeback(
    host: &Host,
    sandbox: &Sandbox,
    state: &TurnState,
    error: &HostError,
) -> Result<()> {
    let Some(comeback) = host.comebacks.load(sandbox.id)? else {
        return Ok(());
    };
    if error.kind == ErrorKind::Conflict {
        host.comebacks.remove(sandbox.id);
        return Ok(());
    }
    // The failed restore may have taken an epoch.
    let epoch = state.epoch;
    if epoch != comeback.epoch {
        host.comebacks
            .save(sandbox.id, Comeback { epoch, ..comeback })?;
    }
    plan_retry(host, sandbox.id, error);
    Ok(())
}

/// Gives up a dead sandbox, so that a user can restore it on any host. Removes its files here
/// now, because no other host could do that later.
async fn release_dead(host: &Host, sandbox: &Sandbox, state: &mut TurnState) -> Result<()> {
    if host.membership.is_none() {
        return Ok(());
    }
    match host.claims.stop_assignment(sandbox.id).await {
        // After a conflict, another host has taken the sandbox over.
        Err(e) if e.kind != ErrorKind::Conflict => Err(e),
        _ => host.launcher.tear_down(sandbox, state).await,
    }
}

/// Restores the newest checkpoint, unless another host has taken the sandbox over.
async fn restore_if_owned(
    host: &Host,
    sandbox: &Arc<Sandbox>,
    state: &mut TurnState,
    occasion: Occasion,
) -> Result<RestoreInfo> {
    let known = host.store.client.sandbox(sandbox.id).await?;
    if known.is_none_or(|known| known.epoch != state.epoch) {
        return Err(HostError::conflict("another host has taken it over"));
    }
    revive_or_keep_files(host, sandbox, state, occasion).await
}

/// Records why a sandbox died. `own_end` is the instance's account, if it has ended itself. Call
/// [`handle_death`] afterwards.
pub(crate) fn record_death(
    host: &Host,
    sandbox: &Sandbox,
    local: &LocalRecord,
    own_end: Option<String>,
) {
    let reason = find_death_reason(host, local);
    let name = name_instance(local.id, local.has_second_name).ok();
    let causes = name.map(|name| host.backends.explain_end(&name));
    let EndCauses {
        failed_disk,
        lost_memory,
    } = causes.unwrap_or_default();
    tracing::warn!(
        sandbox = %sandbox.record.name, ?reason, lost_memory, ?failed_disk, own_end,
        "sandbox died"
    );
    let loss = describe_loss(failed_disk.as_ref(), lost_memory.as_deref());
    let cause = loss.as_deref().unwrap_or(match reason {
        DeathReason::OutOfMemory => "it ran out of memory",
        DeathReason::Killed => own_end.as_deref().unwrap_or("it was killed"),
    });
    let name = &sandbox.record.name;
    let event = NewEvent::new("sandbox.died", format!("sandbox {name} died: {cause}"));
    host.events.note(event.about(name, sandbox.id));
    let at_ms = now_ms();
    let has_lost_writes = lost_memory.is_none() && failed_disk == Some(DiskFailure::LostWrites);
    sandbox.note(match (loss, reason, own_end) {
        _ if has_lost_writes => LifeEvent::LostWrites { at_ms },
        (Some(why), ..) => LifeEvent::LostContents { why, at_ms },
        (None, DeathReason::Killed, Some(why)) => LifeEvent::EndedItself { why, at_ms },
        (None, ..) => LifeEvent::Died { reason, at_ms },
    });
    if failed_disk.is_some() {
        note_failed_disk(host, sandbox);
    }
    let dead = LocalRecord {
        has_died: true,
        ..local.clone()
    };
    if let Err(e) = sandbox.dir.save(&dead) {
        tracing::debug!(sandbox = %sandbox.record.name, error = %e, "cannot note a death");
    }
}

/// Says which part of a sandbox could not be supplied, and why.
fn describe_loss(failed_disk: Option<&DiskFailure>, lost_memory: Option<&str>) -> Option<String> {
    let (what, why) = match (failed_disk, lost_memory) {
        (Some(failure), _) => ("its disk failed", failure.to_string()),
        (None, Some(why)) => ("it lost memory pages", why.to_owned()),
        (None, None) => return None,
    };
    // A note that was written on a full disk is empty.
    let separator = if why.is_empty() { "" } else { ": " };
    Some(format!("{what}{separator}{why}"))
}

/// The host's disk may still be full, so the restore may fail, and the daemon may end before the
/// next try.
fn note_failed_disk(host: &Host, sandbox: &Sandbox) {
    host.disks.note_failure();
    let death = sandbox.info().last_death;
    if host.membership.is_none()
        && death.is_some_and(|death| death.not_restored.is_none())
        && let Err(e) = host.comebacks.link(sandbox.id, &sandbox.dir.local())
    {
        tracing::warn!(sandbox = %sandbox.record.name, error = %e, "cannot note a comeback");
    }
}

fn find_death_reason(host: &Host, local: &LocalRecord) -> DeathReason {
    // `local.oom_kills` counts only the kills that init outlived.
    if count_oom_kills(host, local) > local.oom_kills {
        DeathReason::OutOfMemory
    } else {
        DeathReason::Killed
    }
}
