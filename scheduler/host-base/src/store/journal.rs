//! The answers of a sandbox's model in the store. `scheduler/core` decides which to replay.
//! `agent/` adds and replays answers. An answer is *unseen* in a state whose agent has not read it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tidepool_model_proxy::{Answer, Meaning, TurnRequest};
use tidepool_proto::turn::{MAX_INLINE_ANSWER, ModelAnswer, Output};
use tidepool_proto::{ErrorKind, SandboxId, TurnNo};
use tidepool_scheduler_core::journal::{AnswerJournal, Asker, REPLAY_TURNS};
use tokio::sync::OnceCell;

use crate::error::{HostError, Result};
use crate::store::output::{read_journaled, store_bytes};
use crate::store::records::StoredTurn;
use crate::store::transfer::{Store, Upload, Uploaded};

/// The journal of one running copy of a sandbox.
pub(crate) struct Journal {
    sandbox: SandboxId,
    loaded: OnceCell<()>,
    /// This copy ran under an earlier daemon.
    is_adopted: AtomicBool,
    /// The answers that this copy has not seen.
    answers: Mutex<AnswerJournal>,
    /// The first answer that the last checkpoint has not seen.
    unseen_from: Mutex<Option<TurnNo>>,
}

impl Journal {
    pub(crate) fn new(sandbox: SandboxId) -> Self {
        Self {
            sandbox,
            loaded: OnceCell::new(),
            is_adopted: AtomicBool::new(false),
            answers: Mutex::default(),
            unseen_from: Mutex::default(),
        }
    }

    /// Keeps the stored answers from a copy that was not restored: it may have seen any of them.
    /// The caller holds the sandbox's turn state, so the journal is not loaded yet.
    pub(crate) fn mark_adopted(&self) {
        self.is_adopted.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_loaded(&self) -> bool {
        self.loaded.initialized()
    }

    /// Reads the answers that the newest checkpoint has not seen, once. The caller holds the
    /// sandbox's turn state.
    pub(crate) async fn load(&self, store: &Store) -> Result<()> {
        self.loaded
            .get_or_try_init(|| self.read_unseen(store))
            .await?;
        Ok(())
    }

    async fn read_unseen(&self, store: &Store) -> Result<()> {
        let newest = store.newest_turn(self.sandbox).await?;
        let Some((Some(first), last)) = newest.map(|r| (r.conversation.unseen_from, r.turn)) else {
            return Ok(());
        };
        let first = first.max(TurnNo((last.0 + 1).saturating_sub(REPLAY_TURNS)));
        self.set_unseen_from(Some(first));
        if self.is_adopted.load(Ordering::Relaxed) {
            return Ok(());
        }
        let turns = store.read_turns(self.sandbox, first, REPLAY_TURNS as u32);
        for StoredTurn { record, .. } in turns.await? {
            if let Some(answer) = record.conversation.answer {
                let mut answers = self.answers.lock();
                answers.insert(record.turn, answer, Asker::EarlierCopy);
            }
        }
        Ok(())
    }

    /// Returns the turn of the first answer that a checkpoint taken now has not seen, if any.
    pub(crate) async fn find_first_unseen(&self, store: &Store) -> Result<Option<TurnNo>> {
        self.load(store).await?;
        Ok(self.answers.lock().find_first_unseen())
    }

    /// Remembers the result of [`Self::find_first_unseen`], once its checkpoint is committed.
    pub(crate) fn set_unseen_from(&self, turn: Option<TurnNo>) {
        *self.unseen_from.lock() = turn;
    }

    /// Returns the turn of the first answer that the last checkpoint has not seen.
    pub(crate) async fn find_unseen_from(&self, store: &Store) -> Result<Option<TurnNo>> {
        self.load(store).await?;
        Ok(*self.unseen_from.lock())
    }

    /// Notes that the last checkpoint has not seen the answer in `turn`. Returns the turn of its
    /// first unseen answer, which may be an earlier one.
    pub(crate) fn mark_unseen(&self, turn: TurnNo) -> TurnNo {
        *self.unseen_from.lock().get_or_insert(turn)
    }

    /// Adds an answer that is on its way to its agent.
    pub(crate) fn add_claimed(self: &Arc<Self>, turn: TurnNo, answer: ModelAnswer) -> Claim {
        self.answers.lock().insert(turn, answer, Asker::ThisCopy);
        Claim(self.clone(), turn)
    }

    /// Finds the answer to a repeated request.
    pub(crate) async fn find_answer(
        self: &Arc<Self>,
        store: &Store,
        request: &TurnRequest,
    ) -> Result<Option<FoundAnswer>> {
        let mut meanings = [&request.meaning]
            .into_iter()
            .chain(&request.earlier_meanings);
        let Some(unseen) = meanings.find_map(|m| self.answers.lock().claim_answer(&m.0)) else {
            return Ok(None);
        };
        let (turn, stored) = (unseen.turn, unseen.answer);
        let claim = Claim(self.clone(), turn);
        let head = serde_json::from_slice(&stored.head).map_err(|e| {
            let text = format!("the answer in turn {turn} cannot be read: {e}");
            HostError::new(ErrorKind::Corruption, text)
        })?;
        let body = read_journaled(store, stored.body).await?.into();
        Ok(Some(FoundAnswer {
            claim,
            answer: Answer { head, body },
            asker: unseen.asker,
        }))
    }
}

/// A journaled answer to a repeated request.
pub(crate) struct FoundAnswer {
    pub(crate) claim: Claim,
    pub(crate) answer: Answer,
    pub(crate) asker: Asker,
}

/// An answer on its way to an agent. If dropped without `mark_seen`, it can be replayed.
pub(crate) struct Claim(Arc<Journal>, TurnNo);

impl Claim {
    pub(crate) fn mark_seen(self) {
        self.0.answers.lock().mark_seen(self.1);
    }

    /// Returns whether a restore of the last checkpoint would offer this answer. The caller holds
    /// the sandbox's turn state.
    pub(crate) fn survives_restore(&self) -> bool {
        self.0.unseen_from.lock().is_some_and(|from| from <= self.1)
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.0.answers.lock().end_claim(self.1);
    }
}

/// Converts an answer to its stored form, and uploads its body if it is long.
pub(crate) async fn store_answer(
    store: &Store,
    upload: Upload,
    meaning: Meaning,
    answer: &Answer,
) -> Result<(ModelAnswer, Uploaded)> {
    let body = if answer.body.len() <= MAX_INLINE_ANSWER {
        Ok(Output::Inline(answer.body.to_vec()))
    } else {
        store_bytes(&store.key, &upload, answer.body.clone()).await
    };
    // Before `body?`: if sending failed, the upload's error has the cause.
    let uploaded = upload.finish().await?;
    let stored = ModelAnswer {
        meaning: meaning.0,
        head: serde_json::to_vec(&answer.head).expect("a head has only text keys"),
        body: body?,
    };
    Ok((stored, uploaded))
}
