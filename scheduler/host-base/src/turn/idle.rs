//! Checkpoints of what a sandbox's processes do while no command waits for them: after a lull, and
//! when their work has ended. `host/launcher.rs` begins them for each instance. A sandbox whose
//! processes rest gets no turn.

use std::sync::Arc;
use std::time::Duration;

use tidepool_basics::tasks;
use tidepool_proto::api::files::FILE_TOOL;
use tidepool_proto::mask::Disturbance;
use tidepool_scheduler_core::engine::Urgency;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::backend::capturer::ProcessActivity;
use crate::context::HostContext;
use crate::engine::Priority;
use crate::key::generate_key;
use crate::sandbox::guard::TurnGuard;
use crate::sandbox::{Sandbox, TurnState};
use crate::turn::background::wait_for_end_of_work;
use crate::turn::command::FinishedCommand;

/// After failures, the wait grows up to this many times the configured one.
const MAX_BACKOFF: u32 = 16;
/// How often a checkpoint under way looks for a request that waits for it.
const WAITER_POLL: Duration = Duration::from_millis(50);

/// Checkpoints a sandbox whenever its processes ran and it had no boundary for the configured time,
/// until the returned value is dropped.
pub(crate) fn begin_idle_checkpoints(host: &Arc<HostContext>, sandbox: &Arc<Sandbox>) -> DropGuard {
    let ended = CancellationToken::new();
    if !host.config.checkpoint_idle_after.is_zero() {
        tasks::spawn(repeat_checkpoints(
            host.clone(),
            sandbox.clone(),
            ended.clone(),
        ));
        tasks::spawn(save_ended_work(
            host.clone(),
            sandbox.clone(),
            ended.clone(),
        ));
    }
    ended.drop_guard()
}

async fn repeat_checkpoints(
    host: Arc<HostContext>,
    sandbox: Arc<Sandbox>,
    ended: CancellationToken,
) {
    let mut backoff = 1;
    loop {
        let lull = host.config.checkpoint_idle_after.saturating_mul(backoff);
        let due = wait_until_due(&sandbox, lull);
        let Some(guard) = ended.run_until_cancelled(due).await else {
            return;
        };
        backoff = if take_checkpoint(&host, &sandbox, guard).await {
            1
        } else {
            MAX_BACKOFF.min(backoff * 2)
        };
    }
}

async fn save_ended_work(host: Arc<HostContext>, sandbox: Arc<Sandbox>, ended: CancellationToken) {
    let due = || wait_for_end_of_work(&host, &sandbox);
    while let Some(mut guard) = ended.run_until_cancelled(due()).await {
        let has_run = has_unsaved_activity(&sandbox, &mut guard).await;
        if let Some(running) = &mut guard.running {
            // Only new work may cause the next try.
            let now = running.unsaved_work.now_ms();
            running.unsaved_work.watch.dismiss(now);
        }
        if has_run && !take_checkpoint(&host, &sandbox, guard).await {
            let state = &mut *sandbox.lock_turn_state().await;
            let what = "background work whose checkpoint had failed";
            let incident = Disturbance::UnsavedChanges { what }.judge();
            // The sandbox's `capture_error` shows the failure.
            let _ = sandbox.mask_next_restore(&host, state, incident).await;
        }
    }
}

async fn wait_until_due(sandbox: &Sandbox, lull: Duration) -> TurnGuard<'_> {
    loop {
        sandbox.order().wait_for_lull(lull).await;
        // Asked without a boundary first, since a boundary holds up the answers of a model.
        if !is_due(sandbox, &mut *sandbox.lock_turn_state().await).await {
            continue;
        }
        let mut guard = sandbox.begin_own_turn().await;
        if is_due(sandbox, &mut guard).await {
            return guard;
        }
    }
}

/// Returns whether a process may have run since the last turn, and no command looks after that.
async fn is_due(sandbox: &Sandbox, state: &mut TurnState) -> bool {
    state.find_unsaved_pause().is_some()
        || (!has_command(sandbox) && has_unsaved_activity(sandbox, state).await)
}

async fn has_unsaved_activity(sandbox: &Sandbox, state: &mut TurnState) -> bool {
    // Processes that no checkpoint has may have written files and ended since.
    let had_processes = state.has_process_image() || sandbox.info().lacks_processes.is_some();
    let Ok(running) = sandbox.active_here(state) else {
        return false;
    };
    // The file tool only reads, or ends with a turn of its own. One before that has half a file.
    let is_tool = |pid| sandbox.file_tools().contains(pid);
    match running.capturer.read_activity(&is_tool).await {
        ProcessActivity::Rested => false,
        ProcessActivity::MayHaveRun => true,
        ProcessActivity::NoneLeft => had_processes,
    }
}

/// Returns whether a command runs, which has its own interval. Watchers of files have none.
fn has_command(sandbox: &Sandbox) -> bool {
    let commands = sandbox.running_commands().lock();
    (commands.iter()).any(|running| !running.command.starts_with(FILE_TOOL[0]))
}

/// Returns whether the turn is committed.
async fn take_checkpoint(host: &Arc<HostContext>, sandbox: &Sandbox, guard: TurnGuard<'_>) -> bool {
    let TurnGuard {
        mut state,
        boundary,
    } = guard;
    if state.find_unsaved_pause().is_some() {
        let saved = sandbox.turns(host).save_pause(&mut state).await;
        drop(state);
        return saved.unwrap_or(false);
    }
    let priority = Priority::new(Urgency::Bulk);
    let turn = FinishedCommand {
        priority: priority.clone(),
        is_unasked: true,
        // If the dump fails, files alone must not replace a checkpoint that has processes.
        must_commit: !state.has_process_image(),
        ..FinishedCommand::new(generate_key("idle"), "(idle)".into())
    };
    // A command cannot start before this turn has ended.
    let hurry = async {
        while !has_command(sandbox) {
            tokio::time::sleep(WAITER_POLL).await;
        }
        priority.set_waiting();
        std::future::pending().await
    };
    let committed = tokio::select! {
        turn = sandbox.turns(host).end_turn(&mut state, turn, Some(&boundary)) => turn.is_ok(),
        never = hurry => never,
    };
    // The next turn must find the state free when the boundary ends.
    drop(state);
    committed
}
