//! Saves the present files of a running sandbox, so that a diff, a patch or a merge sees them.
//! Nothing here wakes a sandbox.

use std::sync::Arc;
use std::time::Duration;

use tidepool_basics::tasks;
use tidepool_host_client::calls;

use crate::error::Result;
use crate::host::Host;
use crate::host::locator::Location;
use crate::membership::peers::NO_WAKE;
use crate::operations::checkpoint::{describe_checkpoint, find_newest_checkpoint};
use crate::progress::Reporter;
use crate::sandbox::{Sandbox, TurnState};
use crate::turn::command::FinishedCommand;

/// The longest wait for the host that runs the sandbox.
const HOLDER_TIME: Duration = Duration::from_secs(30);

/// The rights of the caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Write,
    ReadOnly,
}

/// Saves a sandbox whose files have changed, on whichever host it runs. Returns true if the
/// sandbox may still have changes that no checkpoint holds.
pub(crate) async fn save_present(host: &Arc<Host>, sandbox: &Arc<Sandbox>, access: Access) -> bool {
    if sandbox.instance().is_some() {
        return save_present_here(host, sandbox, access).await;
    }
    let asked = tokio::time::timeout(HOLDER_TIME, ask_holder(host, sandbox, access)).await;
    !matches!(asked, Ok(Ok(false)))
}

async fn ask_holder(host: &Host, sandbox: &Sandbox, access: Access) -> Result<bool> {
    let id = sandbox.id.to_string();
    let location = host.locator().locate_sandbox(&sandbox.id.into()).await?;
    let (Some(membership), Location::At(remote)) = (&host.membership, location) else {
        return Ok(false);
    };
    // A diff makes the holder save, and the one from the newest checkpoint costs least.
    let (newest, _) = find_newest_checkpoint(host, sandbox).await?;
    let call = calls::compare_checkpoints(&id, &newest.to_string(), None);
    let headers = Vec::from_iter((access == Access::ReadOnly).then_some((NO_WAKE, "1")));
    let silent = Reporter::silent();
    let diff = membership
        .peers
        .follow(remote.addr, call, &headers, &silent);
    Ok(diff.await?.has_newer_changes.unwrap_or(true))
}

/// As [`save_present`], but asks no other host.
pub(crate) async fn save_present_here(
    host: &Arc<Host>,
    sandbox: &Arc<Sandbox>,
    access: Access,
) -> bool {
    if !may_have_new_files(sandbox).await {
        return false;
    }
    if access == Access::ReadOnly {
        return true;
    }
    let (host, sandbox) = (host.clone(), sandbox.clone());
    // In a task: a client that leaves must not cut the checkpoint short.
    let saved = tasks::spawn(async move {
        let mut state = sandbox.begin_turn().await;
        // If the dump fails, files alone must not replace a checkpoint that has processes.
        let may_lack_processes = !state.has_process_image();
        save_files(&host, &sandbox, &mut state, may_lack_processes).await
    });
    !matches!(saved.await, Ok(Ok(())))
}

/// Saves the edits of a command with a terminal or with input, before a rollback ends it.
pub(crate) async fn save_open_terminals(host: &Host, sandbox: &Sandbox) {
    let has_input = (sandbox.running_commands().lock().iter()).any(|command| command.has_input);
    if !has_input || !may_have_new_files(sandbox).await {
        return;
    }
    let mut state = sandbox.begin_turn().await;
    if let Err(error) = save_files(host, sandbox, &mut state, true).await {
        let name = &sandbox.record.name;
        tracing::warn!(sandbox = %name, %error, "cannot save an open terminal before a rollback");
    }
}

async fn may_have_new_files(sandbox: &Sandbox) -> bool {
    // A start holds the lock, and has no changes.
    if sandbox.instance().is_none() {
        return false;
    }
    match sandbox.running_here(&mut *sandbox.lock_turn_state().await) {
        Ok(running) => !running.local.is_pause_saved && running.capturer.may_have_new_files().await,
        Err(_) => false,
    }
}

async fn save_files(
    host: &Host,
    sandbox: &Sandbox,
    state: &mut TurnState,
    may_lack_processes: bool,
) -> Result<()> {
    sandbox.running_here(state)?;
    let turn = FinishedCommand {
        must_commit: may_lack_processes,
        ..describe_checkpoint()
    };
    sandbox
        .turns(host)
        .end_turn(state, turn, None)
        .await
        .map(drop)
}
