//! The checkpoints at the requests of an agent. `keeper.rs` joins each request to one. All requests
//! that arrive before a capture begins share it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tidepool_basics::tasks;
use tidepool_scheduler_core::turn::{BoundaryId, Occasion};

use crate::agent::instance::AgentInstance;
use crate::agent::turn::AgentTurn;
use crate::engine::Priority;
use crate::error::{HostError, Result};
use crate::key::generate_key;
use crate::sandbox::order::{Boundary, PendingAnswer};
use crate::turn::command::FinishedCommand;

/// Init reports no shorter freeze.
const NOTICED_FREEZE: Duration = Duration::from_secs(1);

/// The checkpoints at the requests of one instance.
#[derive(Default)]
pub(super) struct RequestCheckpoints {
    /// The newest boundary, and the priority of its checkpoint.
    newest: Mutex<Option<(BoundaryId, Priority)>>,
    /// The time at which a model first finished an answer since the newest boundary began.
    answered_at: Mutex<Option<Instant>>,
    /// The error of the last checkpoint, if it was given up.
    failure: Mutex<Option<HostError>>,
}

impl RequestCheckpoints {
    /// Joins a request to the boundary that waits for its capture, or to a new one.
    pub(super) fn join(self: &Arc<Self>, turn: &Arc<AgentTurn>) -> PendingAnswer {
        let order = turn.instance.sandbox.order();
        let mut newest = self.newest.lock();
        if let Some(pending) = newest.as_ref().and_then(|(id, _)| order.try_join(*id)) {
            return pending;
        }
        let boundary = order.add_boundary_for(Occasion::Request);
        let pending = order.try_join(boundary.id);
        *self.answered_at.lock() = None;
        *newest = Some((boundary.id, turn.priority.clone()));
        tasks::spawn(self.clone().take_checkpoint(turn.clone(), boundary));
        pending.expect("the boundary's capture had not begun")
    }

    /// Notes that an answer waits for the newest checkpoint.
    pub(super) fn set_waiting(&self) {
        if let Some((_, priority)) = &*self.newest.lock() {
            priority.set_waiting();
        }
    }

    pub(super) fn note_answer(&self) {
        self.answered_at.lock().get_or_insert_with(Instant::now);
    }

    pub(super) fn find_failure(&self) -> Option<HostError> {
        self.failure.lock().clone()
    }

    async fn take_checkpoint(self: Arc<Self>, first: Arc<AgentTurn>, boundary: Boundary) {
        boundary.begin_capture().await;
        // Its answers are abandoned, or have passed under the last checkpoint.
        if !boundary.is_awaited() {
            return;
        }
        let instance = &first.instance;
        // With `None`, answers are held until the commit, not only until the capture. A retry
        // needs that: it must not capture an agent with half an answer.
        let passes_early = (!instance.must_succeed()).then_some(&boundary);
        let commit = |_| {
            let description = format!("(request to {})", first.request.model);
            let mut request = FinishedCommand::new(generate_key("request"), description);
            request.priority = first.priority.clone();
            self.commit_checkpoint(instance, request, passes_early)
        };
        let committed = instance.retry_commit(|| boundary.is_awaited(), commit);
        let failure = committed.await.err();
        *self.failure.lock() = failure;
    }

    async fn commit_checkpoint(
        &self,
        instance: &AgentInstance,
        mut request: FinishedCommand,
        boundary: Option<&Boundary>,
    ) -> Result<()> {
        let (host, sandbox) = (&instance.host, &instance.sandbox);
        let mut state = instance.lock_state().await?;
        // A resumable agent needs only its files. Its first turn is committed under the resume key,
        // which tells a repeated exec that the agent has begun.
        if let Some(key) = sandbox.running_here(&mut state)?.jobs.find_resume_key() {
            request.is_files_only = true;
            if host.store.find_turn(sandbox.id, &key).await?.is_none() {
                request.key = key;
            }
        }
        let began_at = Instant::now();
        let turn = sandbox.turns(host).end_turn(&mut state, request, boundary);
        let stats = turn.await?.stats;
        let frozen = Duration::from_micros(stats.frozen_us);
        if frozen >= NOTICED_FREEZE {
            // The agent would have waited for its model anyway, so that part is like a user's
            // pause.
            let thawed_at = began_at + Duration::from_micros(stats.captured_us);
            let answered_at = self.answered_at.lock().unwrap_or(thawed_at);
            let hidden = frozen.saturating_sub(thawed_at.saturating_duration_since(answered_at));
            let running = sandbox.running_here(&mut state)?;
            running.count_pause(hidden.as_millis() as u64).await;
        }
        Ok(())
    }
}
