//! Holds the answer of a model back until `sandbox/order.rs` lets it pass. `keeper.rs` makes a
//! [`Gate`] for each request, and the model proxy drives it.

use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use tidepool_basics::tasks;
use tidepool_model_proxy::{Answer, AnswerGate, Peer, ProxyError};
use tidepool_proto::ErrorKind;
use tidepool_scheduler_core::engine::ModelLatencies;
use tokio::sync::OwnedRwLockReadGuard;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::agent::checkpoint::RequestCheckpoints;
use crate::agent::sockets::{STALL_TIME, wait_until_read};
use crate::agent::turn::AgentTurn;
use crate::error::HostError;
use crate::metrics::AnswerOutcome;
use crate::sandbox::call_watch::{Outcome, WatchedCall};
use crate::sandbox::order::{ANSWER_TIME, PassedHead, PendingAnswer};
use crate::sandbox::sleep::Work;
use crate::store::journal::Claim;

/// The gate of one answer. Commits run in their own tasks and survive a drop of the gate.
pub(crate) struct Gate {
    /// It ends before `pending`, which keeps captures waiting. `None` for an agent outside.
    pub(super) call: Option<WatchedCall>,
    pub(super) pending: PendingAnswer,
    pub(super) head: Option<PassedHead>,
    pub(super) entry: JournalEntry,
    pub(super) checkpoints: Arc<RequestCheckpoints>,
    pub(super) latencies: Arc<Mutex<ModelLatencies>>,
    /// The agent's end of the connection, if the agent is inside the sandbox.
    pub(super) peer: Option<Peer>,
    /// When dropped, tells the commit of the answer that the agent waits no more.
    pub(super) gone: DropGuard,
    /// A turn on a WebSocket has no HTTP request that would count as work.
    pub(super) _work: Work,
    /// A planned stop waits for this.
    pub(super) _under_way: OwnedRwLockReadGuard<()>,
}

/// The place of an answer in the journal.
pub(super) struct JournalEntry {
    turn: Arc<AgentTurn>,
    /// The entry that a replay comes from, until the journaling begins.
    replayed: Option<Claim>,
    /// Yields the entry, or `None` if the answer was not journaled.
    journaling: Option<JoinHandle<Option<Claim>>>,
    failure: Arc<Mutex<Option<HostError>>>,
}

impl JournalEntry {
    pub(super) fn new(turn: Arc<AgentTurn>, replayed: Option<Claim>) -> Self {
        Self {
            turn,
            replayed,
            journaling: None,
            failure: Arc::default(),
        }
    }

    /// Journals the answer in a task of its own, which calls `on_end` last.
    fn begin_journaling(
        &mut self,
        answer: Answer,
        complete_at: Instant,
        gone: CancellationToken,
        on_end: impl FnOnce() + Send + 'static,
    ) {
        let (turn, failure) = (self.turn.clone(), self.failure.clone());
        let journaled = turn.journal_answer(answer, complete_at, self.replayed.take(), gone);
        self.journaling = Some(tasks::spawn(async move {
            let claim = journaled.await.map_err(|e| *failure.lock() = Some(e));
            on_end();
            claim.ok()
        }));
    }

    async fn into_claim(self) -> Option<Claim> {
        match self.journaling {
            Some(journaling) => journaling.await.ok()?,
            None => self.replayed,
        }
    }
}

impl Gate {
    fn set_outcome(&mut self, outcome: Outcome) {
        if let Some(call) = &mut self.call {
            call.outcome = outcome;
        }
    }

    /// Decides about an answer whose wait is over. After a `Fenced` commit the answer is withheld,
    /// because another copy may run by now.
    fn judge_release(&self, is_in_time: bool) -> Result<AnswerOutcome, ProxyError> {
        let sandbox = &self.entry.turn.instance.sandbox;
        let own = self.entry.failure.lock().take();
        let failures = [own, self.checkpoints.find_failure()].into_iter().flatten();
        let reason = match failures.max_by_key(|e| e.kind == ErrorKind::Fenced) {
            Some(e) if e.kind == ErrorKind::Fenced => return Err(e.into()),
            Some(e) => e.message,
            None if !is_in_time => {
                let answers = &self.entry.turn.instance.host.config.answers;
                let limit = answers.checkpoint_limit;
                format!("its checkpoint takes longer than {limit}")
            }
            None if sandbox.order().is_overdue() && !self.entry.turn.instance.must_succeed() => {
                "streams have prevented a checkpoint for five minutes".to_owned()
            }
            None => return Ok(AnswerOutcome::Safe),
        };
        let sandbox = &sandbox.record.name;
        tracing::warn!(%sandbox, reason, "an agent goes on although its turn is not safe");
        Ok(AnswerOutcome::Unprotected)
    }
}

impl AnswerGate for Gate {
    async fn wait_for_capture(&mut self) {
        self.checkpoints.set_waiting();
        self.pending.wait_for_capture().await;
        if self.peer.is_some() {
            self.head = Some(self.entry.turn.instance.sandbox.order().pass_head().await);
        }
    }

    async fn wait_to_pass(&mut self) {
        self.entry.turn.priority.set_waiting();
        self.checkpoints.set_waiting();
        let instance = &self.entry.turn.instance;
        let _wait = instance.sandbox.begin_client_wait(&instance.host);
        self.pending.begin_passing().await;
    }

    fn mark_complete(&mut self) {
        self.checkpoints.note_answer();
        self.pending.mark_complete();
    }

    fn mark_cut(&mut self) {
        self.set_outcome(Outcome::Cut);
    }

    async fn release(&mut self, answer: Answer, complete_at: Instant) -> Result<(), ProxyError> {
        let (turn, is_replay) = (self.entry.turn.clone(), self.entry.replayed.is_some());
        let (order, id) = (turn.instance.sandbox.order().clone(), self.pending.id);
        let (gone, on_end) = (self.gone.token().clone(), move || order.end_journaling(id));
        self.entry
            .begin_journaling(answer, complete_at, gone, on_end);
        let wait = (turn.instance.sandbox).begin_client_wait(&turn.instance.host);
        let is_in_time = self.pending.wait_to_act().await;
        drop(wait);
        let outcome = self.judge_release(is_in_time)?;
        let metrics = turn.instance.sandbox.metrics();
        if is_replay {
            metrics.count_answer(AnswerOutcome::Replayed);
            return Ok(());
        }
        metrics.count_answer(outcome);
        // An answer that a retry took over may have been complete before the retry came.
        let complete_at = complete_at.max(turn.asked_at);
        metrics.count_delay(complete_at.elapsed());
        let latency = complete_at - turn.asked_at;
        self.latencies.lock().push(latency.as_micros() as u64);
        Ok(())
    }

    async fn finish(mut self, written: impl Future<Output = ()> + Send) {
        let instance = self.entry.turn.instance.handle.clone();
        let mark_stalled = || self.pending.set_stalled(true);
        let read = async {
            let mut written = std::pin::pin!(written);
            if timeout(STALL_TIME, &mut written).await.is_err() {
                mark_stalled();
                written.await;
            }
            if let Some(peer) = self.peer {
                wait_until_read(&*instance, peer, mark_stalled).await;
            }
        };
        // An agent may never read its answer. It has it all the same, so nobody else gets it.
        let _ = timeout(ANSWER_TIME, read).await;
        self.pending.set_stalled(false);
        self.set_outcome(Outcome::Answered);
        self.call = None;
        // Before `pending` is dropped: the next checkpoint has to know that it has seen the answer.
        if let Some(claim) = self.entry.into_claim().await {
            claim.mark_seen();
        }
    }

    async fn abandon(self, answer: impl Future<Output = Option<(Answer, Instant)>> + Send) {
        let (mut entry, gone) = (self.entry, self.gone.token().clone());
        drop((
            self.call,
            self.pending,
            self.head,
            self.gone,
            self._under_way,
        ));
        if entry.replayed.is_none() && entry.journaling.is_none() {
            let Some((answer, complete_at)) = answer.await else {
                return;
            };
            entry.begin_journaling(answer, complete_at, gone, || ());
        }
        // Dropping the claim offers the answer to the retry.
        drop(entry.into_claim().await);
    }
}
