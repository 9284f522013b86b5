//! Proposals and reads that have no answer yet. Each gets exactly one.
//!
//! `calls` adds them; `apply`, `ready` and `membership` answer them.

use std::collections::BTreeMap;

use tidepool_proto::GroupId;
use tidepool_store_state_machine::Reply;

use super::outputs::Outputs;
use crate::api::{Action, Rejection};
use crate::ids::CallToken;

/// The group of each call, by its token. Sorted, so that equal inputs give equal outputs.
#[derive(Default)]
pub(crate) struct PendingCalls {
    proposals: BTreeMap<CallToken, GroupId>,
    reads: BTreeMap<CallToken, GroupId>,
}

impl PendingCalls {
    pub(crate) fn add_proposal(&mut self, token: CallToken, group: GroupId) {
        self.proposals.insert(token, group);
    }

    pub(crate) fn add_read(&mut self, token: CallToken, group: GroupId) {
        self.reads.insert(token, group);
    }

    /// Answers a proposal, unless it was answered before.
    pub(crate) fn answer_proposal(
        &mut self,
        token: CallToken,
        result: Result<Reply, Rejection>,
        outputs: &mut Outputs,
    ) {
        if self.proposals.remove(&token).is_some() {
            outputs.push(Action::Answer { token, result });
        }
    }

    /// Answers a read, unless it was answered before.
    pub(crate) fn answer_read(
        &mut self,
        token: CallToken,
        result: Result<(), Rejection>,
        outputs: &mut Outputs,
    ) {
        if self.reads.remove(&token).is_some() {
            outputs.push(Action::ReadReady { token, result });
        }
    }

    pub(crate) fn reject_proposals(
        &mut self,
        group: GroupId,
        why: &Rejection,
        outputs: &mut Outputs,
    ) {
        for token in take_tokens(&mut self.proposals, group) {
            let result = Err(why.clone());
            outputs.push(Action::Answer { token, result });
        }
    }

    pub(crate) fn reject_reads(&mut self, group: GroupId, why: &Rejection, outputs: &mut Outputs) {
        for token in take_tokens(&mut self.reads, group) {
            let result = Err(why.clone());
            outputs.push(Action::ReadReady { token, result });
        }
    }
}

/// Removes the calls of a group and returns their tokens in order.
fn take_tokens(calls: &mut BTreeMap<CallToken, GroupId>, group: GroupId) -> Vec<CallToken> {
    let of_group = calls.iter().filter(|(_, of)| **of == group);
    let tokens: Vec<CallToken> = of_group.map(|(token, _)| *token).collect();
    for token in &tokens {
        calls.remove(token);
    }
    tokens
}
