//! Journals the answer to one request of an agent, as a turn record. `gate.rs` starts that commit.

use std::sync::Arc;
use std::time::Instant;

use tidepool_model_proxy::{Answer, TurnRequest};
use tidepool_proto::TurnNo;
use tidepool_proto::turn::{Conversation, Evidence, Verdict};
use tidepool_store_client::Commit;
use tokio_util::sync::CancellationToken;

use crate::agent::instance::AgentInstance;
use crate::engine::Priority;
use crate::error::{HostError, Result};
use crate::key::generate_key;
use crate::sandbox::lost_time::estimate_saving;
use crate::store::journal::{Claim, store_answer};
use crate::turn::commit::commit_turn;
use crate::turn::record::build_host_record;

/// One request of an agent to its model.
pub(super) struct AgentTurn {
    pub(super) instance: AgentInstance,
    pub(super) request: TurnRequest,
    pub(super) asked_at: Instant,
    pub(super) asked_ms: u64,
    pub(super) priority: Priority,
}

impl AgentTurn {
    /// Journals the answer, which the model completed at `complete_at`. `stored` is its entry if it
    /// comes from the journal; it is written again only if a restore would miss that entry.
    pub(super) async fn journal_answer(
        self: Arc<Self>,
        answer: Answer,
        complete_at: Instant,
        stored: Option<Claim>,
        gone: CancellationToken,
    ) -> Result<Claim> {
        answer.check_fits_journal().map_err(HostError::failed)?;
        if let Some(stored) = stored {
            let _state = self.instance.lock_state().await?;
            if stored.survives_restore() {
                return Ok(stored);
            }
            stored.mark_seen();
        }
        let (this, key, answer) = (&self, &generate_key("answer"), &answer);
        let commit = |is_retry| async move {
            if is_retry {
                this.recommit_answer(key, answer, complete_at).await
            } else {
                this.commit_answer(key, answer, complete_at).await
            }
        };
        let is_awaited = || !gone.is_cancelled();
        self.instance.retry_commit(is_awaited, commit).await
    }

    /// Repeats a commit that failed. The store may have it all the same, and a second record would
    /// let the answer be replayed twice.
    async fn recommit_answer(
        &self,
        key: &str,
        answer: &Answer,
        complete_at: Instant,
    ) -> Result<Claim> {
        let (host, sandbox) = (&self.instance.host, &self.instance.sandbox);
        let Some(found) = host.store.find_turn(sandbox.id, key).await? else {
            return self.commit_answer(key, answer, complete_at).await;
        };
        let mut state = self.instance.lock_state().await?;
        sandbox.turns(host).refresh(&mut state).await?;
        if let Some(stored) = found.record.conversation.answer
            && found.record.turn == state.turn
        {
            sandbox.publish(&state);
            return Ok(self.instance.journal.add_claimed(state.turn, stored));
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
        let (host, sandbox) = (&self.instance.host, &self.instance.sandbox);
        let upload = sandbox.turns(host).begin_upload(&self.priority);
        let mut wait = sandbox.begin_store_wait();
        wait.allow(estimate_saving(answer.body.len() as u64, 0));
        let (answer, uploaded) =
            store_answer(&host.store, upload, self.request.meaning, answer).await?;
        drop(wait);
        let mut state = self.instance.lock_state().await?;
        sandbox.turns(host).refresh(&mut state).await?;
        if state.unsaved == Some(state.turn) {
            // A restore runs that command again only while its turn is the newest.
            return Err(HostError::failed("the last command has no checkpoint"));
        }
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
        let divergence = state.untold_divergence.as_deref();
        record.evidence.not_covered = Vec::from_iter(divergence.map(Evidence::describe_divergence));
        sandbox.add_page(&state, &mut record, None);
        record.conversation = Conversation {
            unseen_from: Some(self.instance.journal.mark_unseen(turn)),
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
        let _wait = sandbox.begin_store_wait();
        let committed = commit_turn(host, &sandbox.record, commit, &uploaded.names).await;
        // The store may have a failed commit all the same. `stale` makes the next turn ask.
        committed.inspect_err(|_| state.stale = true)?;
        state.turn = turn;
        sandbox.publish(&state);
        Ok(self.instance.journal.add_claimed(turn, answer))
    }
}
