//! The journaled answers that the agents of a sandbox may still ask for.
//!
//! An answer is offered only to a restored copy that has not seen it, or to the retry of a request
//! whose client hung up before the answer's end. So an agent that repeats a request on purpose gets
//! a new answer. The host's `store/journal.rs` keeps one [`AnswerJournal`] for each copy.

use std::collections::BTreeMap;

use tidepool_proto::TurnNo;
use tidepool_proto::turn::ModelAnswer;

/// An unseen answer expires this many turns after it was journaled. It is dropped only when a later
/// answer is inserted or the journal is loaded, and can be replayed until then.
pub const REPLAY_TURNS: u64 = 256;

/// The copy of the sandbox that asked the model for an answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Asker {
    EarlierCopy,
    ThisCopy,
}

/// An answer that the running copy has not seen.
#[derive(Debug, Clone)]
pub struct UnseenAnswer {
    pub turn: TurnNo,
    pub answer: ModelAnswer,
    pub asker: Asker,
    /// It is on its way to an agent.
    is_claimed: bool,
}

/// The answers that the running copy of a sandbox has not seen, by the turn that journaled them.
#[derive(Debug, Default)]
pub struct AnswerJournal {
    unseen: BTreeMap<TurnNo, UnseenAnswer>,
    newest_seen: Option<TurnNo>,
}

impl AnswerJournal {
    /// Adds an answer and drops expired ones. An answer of this copy starts out claimed.
    pub fn insert(&mut self, turn: TurnNo, answer: ModelAnswer, asker: Asker) {
        self.unseen.retain(|old, _| old.0 + REPLAY_TURNS > turn.0);
        let unseen = UnseenAnswer {
            turn,
            answer,
            asker,
            is_claimed: asker == Asker::ThisCopy,
        };
        self.unseen.insert(turn, unseen);
    }

    /// Claims the oldest unclaimed answer to a request whose hash is `meaning`.
    pub fn claim_answer(&mut self, meaning: &[u8; 32]) -> Option<UnseenAnswer> {
        let mut free = self.unseen.values_mut().filter(|unseen| !unseen.is_claimed);
        let unseen = free.find(|unseen| unseen.answer.meaning == *meaning)?;
        unseen.is_claimed = true;
        Some(unseen.clone())
    }

    /// Offers a claimed answer again, since its end was never sent to an agent.
    pub fn end_claim(&mut self, turn: TurnNo) {
        if let Some(unseen) = self.unseen.get_mut(&turn) {
            unseen.is_claimed = false;
        }
    }

    /// Forgets an answer that was sent to its agent.
    pub fn mark_seen(&mut self, turn: TurnNo) {
        self.unseen.remove(&turn);
        self.newest_seen = self.newest_seen.max(Some(turn));
    }

    /// Returns the turn from which on a checkpoint taken now has seen no answer. A restore offers
    /// all answers from there on, so an unseen answer before a seen one has to be left out.
    pub fn find_first_unseen(&self) -> Option<TurnNo> {
        let mut turns = self.unseen.keys().copied();
        turns.find(|turn| Some(*turn) > self.newest_seen)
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
        journal.insert(TurnNo(3), build_answer(1), Asker::EarlierCopy);
        assert!(journal.claim_answer(&[2; 32]).is_none());
        assert!(journal.claim_answer(&[1; 32]).is_some());
        assert!(journal.claim_answer(&[1; 32]).is_none(), "on its way");
        assert_eq!(journal.find_first_unseen(), Some(TurnNo(3)));
        journal.end_claim(TurnNo(3));
        assert!(journal.claim_answer(&[1; 32]).is_some());
        journal.mark_seen(TurnNo(3));
        journal.end_claim(TurnNo(3));
        assert_eq!(journal.find_first_unseen(), None);
    }

    #[test]
    fn answer_of_this_copy_is_offered_only_after_its_client_hung_up() {
        let mut journal = AnswerJournal::default();
        journal.insert(TurnNo(3), build_answer(1), Asker::ThisCopy);
        assert!(journal.claim_answer(&[1; 32]).is_none());
        journal.end_claim(TurnNo(3));
        let retried = journal.claim_answer(&[1; 32]).unwrap();
        assert_eq!(retried.asker, Asker::ThisCopy);
    }

    #[test]
    fn checkpoint_offers_no_answer_that_it_has_seen() {
        let mut journal = AnswerJournal::default();
        for turn in 3..=5 {
            journal.insert(TurnNo(turn), build_answer(turn as u8), Asker::EarlierCopy);
        }
        journal.mark_seen(TurnNo(4));
        assert_eq!(journal.find_first_unseen(), Some(TurnNo(5)));
        assert!(journal.claim_answer(&[3; 32]).is_some());
    }

    #[test]
    fn answer_that_nobody_asks_for_expires() {
        let mut journal = AnswerJournal::default();
        journal.insert(TurnNo(3), build_answer(1), Asker::EarlierCopy);
        journal.insert(TurnNo(3 + REPLAY_TURNS), build_answer(2), Asker::ThisCopy);
        assert!(journal.claim_answer(&[1; 32]).is_none());
    }
}
