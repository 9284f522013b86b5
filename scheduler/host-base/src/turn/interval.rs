//! Checkpoints while a long command runs, so that it need not begin anew on another host.
//! `operations/exec/` begins them for each command, and `host/launcher.rs` for the
//! commands of a restored sandbox.

use std::sync::Arc;
use std::time::Duration;

use tidepool_basics::tasks;
use tidepool_scheduler_core::engine::{Urgency, choose_interval};
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::context::HostContext;
use crate::engine::Priority;
use crate::key::generate_key;
use crate::sandbox::Sandbox;
use crate::sandbox::guard::TurnGuard;
use crate::turn::command::FinishedCommand;

/// Checkpoints a sandbox whenever it had no boundary for a while, until the returned value is
/// dropped. `every` is the user's interval: zero for never, `None` to let the host choose.
pub fn begin_checkpoints(
    host: &Arc<HostContext>,
    sandbox: &Arc<Sandbox>,
    every: Option<Duration>,
) -> DropGuard {
    let ended = CancellationToken::new();
    if every != Some(Duration::ZERO) {
        tasks::spawn(repeat_checkpoints(
            host.clone(),
            sandbox.clone(),
            every,
            ended.clone(),
        ));
    }
    ended.drop_guard()
}

async fn repeat_checkpoints(
    host: Arc<HostContext>,
    sandbox: Arc<Sandbox>,
    every: Option<Duration>,
    ended: CancellationToken,
) {
    let mut frozen = Duration::ZERO;
    loop {
        let interval = every.unwrap_or_else(|| choose_interval(frozen));
        let due = async {
            sandbox.order().wait_for_lull(interval).await;
            sandbox.begin_own_turn().await
        };
        let Some(TurnGuard {
            mut state,
            boundary,
        }) = ended.run_until_cancelled(due).await
        else {
            return;
        };
        let Ok(running) = sandbox.active_here(&mut state) else {
            continue;
        };
        // This checkpoint is the last one that an ended job needs.
        for member in running.list_members() {
            let jobs = member.init.list().await.unwrap_or_default();
            for job in jobs.iter().filter(|job| job.status.is_some()) {
                running.jobs.mark_ended(&job.job);
            }
        }
        let mut request = FinishedCommand::new(generate_key("interval"), "(interval)".into());
        let priority = Priority::new(Urgency::Bulk);
        (request.priority, request.is_unasked) = (priority.clone(), true);
        let since = Instant::now();
        // When the command ends, this checkpoint goes on and becomes urgent: the command's own turn
        // waits for it.
        let hurry = async {
            ended.cancelled().await;
            priority.set_waiting();
            std::future::pending().await
        };
        let turn = tokio::select! {
            turn = sandbox.turns(&host).end_turn(&mut state, request, Some(&boundary)) => turn,
            never = hurry => never,
        };
        // A failed turn counts as frozen throughout, so that slow failures are retried less often.
        frozen = turn.map_or(since.elapsed(), |t| {
            Duration::from_micros(t.stats.frozen_us)
        });
    }
}
