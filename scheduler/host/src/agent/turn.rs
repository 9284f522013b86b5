//! The two commits of an agent's turn: the checkpoint at its request, and then the answer.
//! `gate.rs` starts both.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tidepool_model_proxy::{Answer, TurnRequest};
use tidepool_proto::turn::{Conversation, Verdict};
use tidepool_proto::{ErrorKind, TurnNo};
use tidepool_scheduler_core::engine::ModelLatencies;
use tidepool_store_client::Commit;
use tokio_util::sync::CancellationToken;

use crate::config::SlowCheckpoint;
use crate::context::HostContext;
use crate::engine::Priority;
use crate::error::{HostError, Result};
use crate::key::generate_key;
use crate::sandbox::order::Boundary;
use crate::sandbox::{Sandbox, TurnState};
use crate::store::journal::{Claim, Journal, store_answer};
use crate::turn::command::FinishedCommand;
use crate::turn::commit::commit_turn;
use crate::turn::record::build_host_record;

/// The time between two tries of a commit that an agent has to wait for.
const RETRY: Duration = Duration::from_secs(1);

/// One request of an agent to its model.
pub(super) struct AgentTurn {
    pub(super) host: Arc<HostContext>,
    pub(super) sandbox: Arc<Sandbox>,
    /// Tells the agent's copy of the sandbox from one that was restored meanwhile.
    pub(super) init_pid: u32,
    pub(super) journal: Arc<Journal>,
    pub(super) latencies: Arc<Mutex<ModelLatencies>>,
    pub(super) request: TurnRequest,
    pub(super) asked_at: Instant,
    pub(super) asked_ms: u64,
    pub(super) priority: Priority,
    /// The error of a commit that was given up.
    pub(super) failure: Mutex<Option<HostError>>,
}

impl AgentTurn {
    /// Checkpoints the sandbox. Gives up if the agent is `gone` before the capture begins.
    pub(super) async fn take_checkpoint(&self, boundary: Boundary, gone: CancellationToken) {
        if gone
            .run_until_cancelled(boundary.begin_capture())
            .await
            .is_none()
        {
            return;
        }
        // With `None`, the answer is held until the commit, not only until the capture. A retry
        // needs that: it must not capture an agent with half an answer.
        let boundary = (!self.must_succeed()).then_some(&boundary);
        self.retry_commit(&gone, |_| self.commit_checkpoint(boundary))
            .await;
    }

    /// Journals the answer, which the model completed at `complete_at`. Returns `None` on failure.
    pub(super) async fn journal_answer(
        &self,
        answer: &Answer,
        complete_at: Instant,
        gone: CancellationToken,
    ) -> Option<Claim> {
        let key = &generate_key("answer");
        let commit = |is_retry| async move {
            if is_retry {
                self.recommit_answer(key, answer, complete_at).await
            } else {
                self.commit_answer(key, answer, complete_at).await
            }
        };
        self.retry_commit(&gone, commit).await
    }

    fn must_succeed(&self) -> bool {
        self.host.config.answers.slow_checkpoint == SlowCheckpoint::Block
    }

    /// Tries a commit. With `--slow-checkpoint block`, retries unless it is `Fenced` or the agent
    /// is `gone`. On giving up, stores the error in `failure` and returns `None`.
    /// `commit` is told whether an earlier try has failed.
    async fn retry_commit<T, F>(
        &self,
        gone: &CancellationToken,
        commit: impl Fn(bool) -> F,
    ) -> Option<T>
    where
        F: Future<Output = Result<T>>,
    {
        let mut is_retry = false;
        loop {
            match commit(std::mem::replace(&mut is_retry, true)).await {
                Ok(done) => return Some(done),
                Err(e)
                    if e.kind == ErrorKind::Fenced
                        || gone.is_cancelled()
                        || !self.must_succeed() =>
                {
                    *self.failure.lock() = Some(e);
                    return None;
                }
                Err(_) => tokio::time::sleep(RETRY).await,
            }
        }
    }

    async fn lock_state(&self) -> Result<tokio::sync::MutexGuard<'_, TurnState>> {
        let state = self.sandbox.turn_state.lock().await;
        if !self.sandbox.runs_as(self.init_pid) {
            let text = "the agent's copy of the sandbox has ended";
            return Err(HostError::new(ErrorKind::Fenced, text));
        }
        Ok(state)
    }

    async fn commit_checkpoint(&self, boundary: Option<&Boundary>) -> Result<()> {
        let (host, sandbox) = (&self.host, &self.sandbox);
        let mut state = self.lock_state().await?;
        let description = format!("(request to {})", self.request.model);
        let mut request = FinishedCommand::new(generate_key("request"), description);
        request.priority = self.priority.clone();
        // A resumable agent needs only its files. Its first turn is committed under the resume key,
        // which tells a repeated exec that the agent has begun.
        if let Some(key) = sandbox.running_here(&mut state)?.jobs.find_resume_key() {
            request.is_files_only = true;
            if host.store.find_turn(sandbox.id, &key).await?.is_none() {
                request.key = key;
            }
        }
        sandbox
            .end_turn(host, &mut state, request, boundary)
            .await?;
        Ok(())
    }

    /// Repeats a commit that failed. The store may have it all the same, and a second record would
    /// let the answer be replayed twice.
    async fn recommit_answer(
        &self,
        key: &str,
        answer: &Answer,
        complete_at: Instant,
    ) -> Result<Claim> {
        let (host, sandbox) = (&self.host, &self.sandbox);
        let Some(found) = host.store.find_turn(sandbox.id, key).await? else {
            return self.commit_answer(key, answer, complete_at).await;
        };
        let mut state = self.lock_state().await?;
        sandbox.refresh(host, &mut state).await?;
        if let Some(stored) = found.record.conversation.answer
            && found.record.turn == state.turn
        {
            sandbox.publish(&state, sandbox.info().state);
            return Ok(self.journal.add_claimed(state.turn, stored));
        }
        drop(state);
        // A later turn did not know of this record, so a restore may skip it. Write a new one.
        self.commit_answer(&generate_key("answer"), answer, complete_at)
            .await
    }

    /// Commits a record that holds the answer and names the last checkpoint.
    #[tracing::instrument(name = "journal", level = "debug", skip_all)]
    async fn commit_answer(
        &self,
        key: &str,
        answer: &Answer,
        complete_at: Instant,
    ) -> Result<Claim> {
        let (host, sandbox) = (&self.host, &self.sandbox);
        let upload = sandbox.begin_upload(host, &self.priority);
        let (answer, uploaded) =
            store_answer(&host.store, upload, self.request.meaning, answer).await?;
        let mut state = self.lock_state().await?;
        sandbox.refresh(host, &mut state).await?;
        let Some((checkpoint, _)) = state.previous else {
            return Err(HostError::failed("the sandbox has no checkpoint"));
        };
        let turn = TurnNo(state.turn.0 + 1);
        let description = format!("(answer of {})", self.request.model);
        let mut record = build_host_record(turn, key, description, Verdict::Clean, checkpoint);
        // The answer has been held back this long. The record ends when the model completed it.
        let exposed = complete_at.elapsed();
        record.started_ms = self.asked_ms;
        record.ended_ms = record.ended_ms.saturating_sub(exposed.as_millis() as u64);
        record.stats.exposed_us = exposed.as_micros() as u64;
        record.stats.sent_bytes = uploaded.sent.bytes;
        record.conversation = Conversation {
            unseen_from: Some(self.journal.mark_unseen(turn)),
            answer: Some(answer.clone()),
        };
        let (key, record) = host.store.seal_turn(sandbox.id, &record);
        let commit = Commit {
            sandbox: sandbox.id,
            epoch: state.epoch,
            turn,
            key,
            record,
            manifest: None,
            session: uploaded.session,
            round: uploaded.sent.round,
            base: Some(checkpoint),
        };
        let committed = commit_turn(host, &sandbox.record, commit, &uploaded.names).await;
        // The store may have a failed commit all the same. `stale` makes the next turn ask.
        committed.inspect_err(|_| state.stale = true)?;
        state.turn = turn;
        sandbox.publish(&state, sandbox.info().state);
        Ok(self.journal.add_claimed(turn, answer))
    }
}
