//! Turns whose result is committed before their checkpoint. `operations/exec/` ends commands this
//! way, and `operations/exec/rerun.rs` makes up for a checkpoint that was lost.
//!
//! Only a checkpoint or a rollback may follow such a turn. So a command has to run again exactly if
//! its turn is the newest one: `docs/design/66-journaled-results.md`.

use std::time::Instant;

use serde::{Deserialize, Serialize};
use tidepool_proto::api::{ExecRequest, ResultDurability, TurnInfo};
use tidepool_proto::turn::{TurnRecord, Verdict};
use tidepool_proto::{Epoch, ErrorKind, TurnNo};
use tidepool_store_client::Commit;

use crate::error::{HostError, Result};
use crate::sandbox::TurnState;
use crate::sandbox::lost_time::estimate_saving;
use crate::sandbox::order::Boundary;
use crate::store::records::{StoredTurn, name_deferred_checkpoint};
use crate::turn::Turns;
use crate::turn::command::FinishedCommand;
use crate::turn::commit::commit_turn;
use crate::turn::record::build_host_record;

/// The content of [`tidepool_proto::turn::ExecResult::rerun`], as JSON.
#[derive(Debug, Serialize, Deserialize)]
pub struct Rerun {
    pub request: ExecRequest,
    /// The instance that has the command's effects.
    pub epoch: Epoch,
}

impl Rerun {
    /// Returns `None` for a turn whose checkpoint has its effects.
    pub fn of(record: &TurnRecord) -> Result<Option<Self>> {
        let parsed = record.rerun().map(serde_json::from_slice).transpose();
        parsed.map_err(|e| {
            let text = format!("the command of turn {} cannot be read: {e}", record.turn);
            HostError::new(ErrorKind::Corruption, text).with_source(e)
        })
    }
}

impl Turns<'_> {
    /// Commits the result of a command without a checkpoint. `rerun` is an encoded [`Rerun`].
    pub async fn journal_result(
        self,
        state: &mut TurnState,
        command: FinishedCommand,
        rerun: Vec<u8>,
    ) -> Result<TurnInfo> {
        let turn = TurnNo(state.turn.0 + 1);
        // Set first: the store may have a failed commit all the same.
        state.unsaved = Some(turn);
        let committed = self.commit_result(state, command, rerun).await;
        match &committed {
            Ok(_) => state.turn = turn,
            Err(_) => state.forget_observations(),
        }
        self.sandbox.publish(state);
        committed.map_err(|e| self.sandbox.explain_failure(state, e))
    }

    async fn commit_result(
        self,
        state: &mut TurnState,
        command: FinishedCommand,
        rerun: Vec<u8>,
    ) -> Result<TurnInfo> {
        let (since, turn) = (Instant::now(), TurnNo(state.turn.0 + 1));
        let (Some((base, _)), Some(output)) = (&state.previous, command.output) else {
            return Err(HostError::failed(
                "a result needs a command and a checkpoint",
            ));
        };
        let mut record =
            build_host_record(turn, &command.key, command.command, Verdict::Clean, *base);
        let upload = self.begin_upload(&command.priority);
        let order = output.order.clone();
        let mut wait = self.sandbox.begin_store_wait();
        wait.allow(estimate_saving(
            output.stdout.end() + output.stderr.end(),
            0,
        ));
        let result = output.journal(&self.host.store.key, &upload).await;
        let uploaded = upload.finish().await?;
        record.result.insert(result?).rerun = Some(rerun);
        if let Some(proxy) = state.running.as_ref().and_then(|r| r.proxy.as_ref()) {
            record.conversation.unseen_from =
                proxy.journal.find_unseen_from(&self.host.store).await?;
        }
        if let Some(ledger) = state.running.as_ref().and_then(|r| r.ledger()) {
            record.evidence.add_egress(&ledger.notes.list_untold());
        }
        record.started_ms = command.started_ms;
        record.evidence.reasons = vec!["its checkpoint is the next turn".into()];
        order.add_to(&mut record.evidence);
        let page = self
            .sandbox
            .add_page(state, &mut record, command.end.as_ref());
        record.stats.sent_bytes = uploaded.sent.bytes;
        record.stats.sent_chunks = uploaded.sent.chunks;
        record.stats.exposed_us = since.elapsed().as_micros() as u64;
        let (key, sealed) = self.host.store.seal_turn(self.sandbox.id, &record);
        let bytes = sealed.len();
        let commit = Commit {
            sandbox: self.sandbox.id,
            epoch: state.epoch,
            turn,
            key,
            record: sealed,
            manifest: None,
            session: uploaded.session,
            round: uploaded.sent.round,
            base: Some(*base),
        };
        commit_turn(self.host, &self.sandbox.record, commit, &uploaded.names).await?;
        if let Some((running, page)) = state.running.as_mut().zip(page) {
            self.sandbox.note_committed_page(running, turn, &page);
        }
        Ok(StoredTurn { record, bytes }.info())
    }

    /// Saves the effects of the newest turn, if only its result is committed.
    pub async fn take_deferred_checkpoint(
        self,
        state: &mut TurnState,
        boundary: Option<&Boundary>,
    ) -> Result<()> {
        self.refresh(state).await?;
        // Otherwise its commit has failed, or a checkpoint that seemed to fail is committed.
        state.unsaved = state.unsaved.filter(|turn| *turn == state.turn);
        let Some(turn) = state.unsaved else {
            return Ok(());
        };
        let description = format!("(checkpoint of turn {turn})");
        let command = FinishedCommand::of_command(name_deferred_checkpoint(turn), description);
        let ended = self.end_turn(state, command, boundary).await;
        ended.map(drop)
    }

    /// Reads the newest turn, if this sandbox can have one without a checkpoint.
    pub async fn load_newest_if_journaled(self) -> Result<Option<TurnRecord>> {
        match self.sandbox.record.durability {
            ResultDurability::Committed => Ok(None),
            ResultDurability::Journaled => self.host.store.newest_turn(self.sandbox.id).await,
        }
    }
}

impl TurnState {
    /// Takes over a divergence that an earlier instance or daemon could not tell any more.
    pub fn inherit_divergence(&mut self, newest: Option<&TurnRecord>) {
        let untold = newest.filter(|record| record.result.is_none());
        self.untold_divergence = untold.and_then(|r| r.evidence.divergence().map(String::from));
    }
}
