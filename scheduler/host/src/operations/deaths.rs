//! Handling the death of a sandbox: finding its reason, and restoring it after lack of memory.
//! `daemon/startup.rs` starts [`handle_deaths`]; execs and merges also check before they begin.

use std::sync::Arc;

use tidepool_proto::api::*;
use tidepool_proto::{ErrorKind, SandboxId};
use tidepool_scheduler_core::life_cycle::LifeEvent;
use tokio::sync::mpsc::UnboundedReceiver;

use crate::clock::now_ms;
use crate::error::{HostError, Result};
use crate::events::NewEvent;
use crate::host::Host;
use crate::operations::fallback::revive_or_keep_files;
use crate::sandbox::record::{LocalRecord, name_instance};
use crate::sandbox::{RunningSandbox, Sandbox, TurnState};
use crate::turn::oom_kills::count_oom_kills;

/// Handles the deaths that the death watches report, as long as the daemon lives.
pub(crate) async fn handle_deaths(host: Arc<Host>, mut deaths: UnboundedReceiver<SandboxId>) {
    while let Some(id) = deaths.recv().await {
        let Some(sandbox) = host.sandboxes.get(id) else {
            continue;
        };
        let host = host.clone();
        tokio::spawn(async move {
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
    if let Some(running) = died {
        record_death(host, sandbox, &running.local);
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
    let name = &sandbox.record.name;
    match restore_if_owned(host, sandbox, state).await {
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
            let (why, at_ms) = (e.message, now_ms());
            sandbox.note(LifeEvent::RestoreFailed { why, at_ms });
        }
    }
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
) -> Result<RestoreInfo> {
    let known = host.store.client.sandbox(sandbox.id).await?;
    if known.is_none_or(|known| known.epoch != state.epoch) {
        return Err(HostError::conflict("another host has taken it over"));
    }
    revive_or_keep_files(host, sandbox, state).await
}

/// Records why a sandbox died. Call [`handle_death`] afterwards.
pub(crate) fn record_death(host: &Host, sandbox: &Sandbox, local: &LocalRecord) {
    let reason = find_death_reason(host, local);
    let name = name_instance(local.id, local.has_second_name).ok();
    let failed_disk = name
        .as_ref()
        .and_then(|name| host.runtime.find_disk_failure(name));
    let lost_memory = name.and_then(|name| host.runtime.find_memory_loss(&name));
    tracing::warn!(
        sandbox = %sandbox.record.name, ?reason, lost_memory, failed_disk,
        "sandbox died"
    );
    let cause = match reason {
        _ if failed_disk.is_some() => "its disk failed",
        _ if lost_memory.is_some() => "it lost memory pages",
        DeathReason::OutOfMemory => "it ran out of memory",
        DeathReason::Killed => "it was killed",
    };
    let name = &sandbox.record.name;
    let event = NewEvent::new("sandbox.died", format!("sandbox {name} died: {cause}"));
    host.events.note(event.about(name, sandbox.id));
    let at_ms = now_ms();
    sandbox.note(match lost_memory.or(failed_disk) {
        Some(_) => LifeEvent::LostMemory { at_ms },
        None => LifeEvent::Died { reason, at_ms },
    });
    let dead = LocalRecord {
        has_died: true,
        ..local.clone()
    };
    if let Err(e) = sandbox.dir.save(&dead) {
        tracing::debug!(sandbox = %sandbox.record.name, error = %e, "cannot note a death");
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
