//! The journaled answers that the agents of a sandbox may still ask for.
//!
//! An answer is replayed only to a copy of the sandbox that has not seen it. So an agent that
//! repeats a request on purpose gets a new answer from its model. The host's `store/journal.rs`
//! keeps one [`AnswerJournal`] for each running sandbox.

use std::collections::BTreeMap;

use tidepool_proto::TurnNo;
use tidepool_proto::turn::ModelAnswer;

/// An unseen answer expires this many turns after it was journaled. It is dropped only when a later
/// answer is inserted or the journal is loaded, and can be replayed until then.
pub const REPLAY_TURNS: u64 = 256;

#[derive(Debug)]
struct UnseenAnswer {
    answer: ModelAnswer,
    /// It is on its way to an agent.
    is_claimed: bool,
}

/// The answers that the running copy of a sandbox has not seen, by the turn that journaled them.
#[derive(Debug, Default)]
pub struct AnswerJournal(BTreeMap<TurnNo, UnseenAnswer>);

impl AnswerJournal {
    /// Adds an answer and drops expired ones. `is_claimed` says that its agent still waits for it.
    pub fn insert(&mut self, turn: TurnNo, answer: ModelAnswer, is_claimed: bool) {
        self.0.retain(|old, _| old.0 + REPLAY_TURNS > turn.0);
        self.0.insert(turn, UnseenAnswer { answer, is_claimed });
    }

    /// Claims the oldest unclaimed answer to a request whose hash is `meaning`.
    pub fn claim_answer(&mut self, meaning: &[u8; 32]) -> Option<(TurnNo, ModelAnswer)> {
        let mut free = self.0.iter_mut().filter(|(_, unseen)| !unseen.is_claimed);
        let (turn, unseen) = free.find(|(_, unseen)| unseen.answer.meaning == *meaning)?;
        unseen.is_claimed = true;
        Some((*turn, unseen.answer.clone()))
    }

    /// Offers a claimed answer again, since it did not reach its agent.
    pub fn end_claim(&mut self, turn: TurnNo) {
        if let Some(unseen) = self.0.get_mut(&turn) {
            unseen.is_claimed = false;
        }
    }

    /// Forgets an answer that its agent has read.
    pub fn remove(&mut self, turn: TurnNo) {
        self.0.remove(&turn);
    }

    /// Returns the turn of the oldest answer that a checkpoint taken now has not seen.
    pub fn oldest_turn(&self) -> Option<TurnNo> {
        self.0.keys().next().copied()
    }
}

#[cfg(test)]
mod tests {
    use tidepool_proto::turn::Output;

    use super::*;

    fn build_answer(meaning: u8) -> ModelAnswer {
        ModelAnswer {
            meaning: [meaning; 32],
            head: Vec::new(),
            body: Output::Inline(Vec::new()),
        }
    }

    #[test]
    fn answer_is_replayed_until_an_agent_has_read_it() {
        let mut journal = AnswerJournal::default();
        journal.insert(TurnNo(3), build_answer(1), false);
        assert!(journal.claim_answer(&[2; 32]).is_none());
        assert!(journal.claim_answer(&[1; 32]).is_some());
        assert!(journal.claim_answer(&[1; 32]).is_none(), "on its way");
        assert_eq!(journal.oldest_turn(), Some(TurnNo(3)));
        journal.end_claim(TurnNo(3));
        assert!(journal.claim_answer(&[1; 32]).is_some());
        journal.remove(TurnNo(3));
        journal.end_claim(TurnNo(3));
        assert_eq!(journal.oldest_turn(), None);
    }

    #[test]
    fn answer_that_nobody_asks_for_expires() {
        let mut journal = AnswerJournal::default();
        journal.insert(TurnNo(3), build_answer(1), false);
        journal.insert(TurnNo(3 + REPLAY_TURNS), build_answer(2), true);
        assert!(journal.claim_answer(&[1; 32]).is_none());
    }
}
