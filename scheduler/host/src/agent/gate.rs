//! Holds the answer of a model back until `sandbox/order.rs` lets it pass. `keeper.rs` makes a
//! [`Gate`] for each request, and the model proxy drives it.

use std::sync::Arc;
use std::time::Instant;

use futures::FutureExt;
use futures::future::BoxFuture;
use tidepool_model_proxy::{Answer, AnswerGate, ProxyError};
use tidepool_proto::ErrorKind;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::agent::sockets::wait_until_read;
use crate::agent::turn::AgentTurn;
use crate::error::Result;
use crate::metrics::AnswerOutcome;
use crate::sandbox::order::PendingAnswer;
use crate::store::journal::Claim;

/// The gate of one answer. Commits run in their own tasks and survive a drop of the gate.
pub(crate) struct Gate {
    turn: Arc<AgentTurn>,
    pending: PendingAnswer,
    /// Yields the answer's entry in the journal, or `None` if it was not journaled.
    claim: BoxFuture<'static, Option<Claim>>,
    /// When dropped, tells the commits that the agent waits no more.
    gone: DropGuard,
}

impl Gate {
    /// Begins the checkpoint for a new request.
    pub(super) fn with_checkpoint(turn: Arc<AgentTurn>) -> Self {
        let boundary = turn.sandbox.order.add_boundary();
        let gate = Self::new(turn.clone(), boundary.add_answer(), None);
        let gone = gate.gone.token().clone();
        tokio::spawn(async move { turn.take_checkpoint(boundary, gone).await });
        gate
    }

    /// A repeated request needs no checkpoint: an agent restored from the last one asks again.
    pub(super) fn for_replay(turn: Arc<AgentTurn>, claim: Claim) -> Self {
        turn.sandbox.metrics.count_answer(AnswerOutcome::Replayed);
        // This boundary is dropped, and so ends, at once. It only gives the answer an id.
        let pending = turn.sandbox.order.add_boundary().add_answer();
        Self::new(turn, pending, Some(claim))
    }

    fn new(turn: Arc<AgentTurn>, pending: PendingAnswer, claim: Option<Claim>) -> Self {
        Self {
            turn,
            pending,
            claim: async { claim }.boxed(),
            gone: CancellationToken::new().drop_guard(),
        }
    }

    /// Decides about an answer whose wait is over. After a `Fenced` commit the answer is withheld,
    /// because another copy may run by now.
    fn judge_release(&self, is_in_time: bool) -> Result<AnswerOutcome, ProxyError> {
        let reason = match self.turn.failure.lock().take() {
            None if is_in_time => return Ok(AnswerOutcome::Safe),
            None => "its checkpoint takes too long".to_owned(),
            Some(e) if e.kind == ErrorKind::Fenced => return Err(e.into()),
            Some(e) => e.message,
        };
        let sandbox = &self.turn.sandbox.record.name;
        tracing::warn!(%sandbox, reason, "an agent goes on although its turn is not safe");
        Ok(AnswerOutcome::Unprotected)
    }
}

impl AnswerGate for Gate {
    async fn wait_to_pass(&mut self) {
        self.turn.priority.set_waiting();
        self.pending.begin_passing().await;
    }

    async fn release(&mut self, answer: Answer, complete_at: Instant) -> Result<(), ProxyError> {
        let (turn, gone) = (self.turn.clone(), self.gone.token().clone());
        let latency = complete_at - turn.asked_at;
        turn.latencies.lock().push(latency.as_micros() as u64);
        let id = self.pending.id;
        let journaling = tokio::spawn(async move {
            let claim = turn.journal_answer(&answer, complete_at, gone).await;
            turn.sandbox.order.end_journaling(id);
            claim
        });
        self.claim = async { journaling.await.ok()? }.boxed();
        let is_in_time = self.pending.wait_to_act().await;
        let metrics = &self.turn.sandbox.metrics;
        metrics.count_answer(self.judge_release(is_in_time)?);
        metrics.count_delay(complete_at.elapsed());
        Ok(())
    }

    async fn finish(self) {
        let is_read = wait_until_read(self.turn.init_pid).await;
        drop(self.pending);
        // An unread answer stays available for a replay.
        if let Some(claim) = self.claim.await.filter(|_| is_read) {
            claim.mark_seen();
        }
    }
}
