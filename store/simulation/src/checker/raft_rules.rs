//! [`RaftRules`]: one leader in a term, one vote in a term, and terms that survive crashes.
//!
//! The checker passes here each new leader and each raft message that a node sends.

use std::collections::BTreeMap;

use raft::eraftpb::{Message, MessageType};
use tidepool_proto::{GroupId, NodeId};

#[derive(Default)]
pub(super) struct RaftRules {
    /// The leader of each group and term.
    leaders: BTreeMap<(GroupId, u64), NodeId>,
    /// The vote of each node in each group and term.
    votes: BTreeMap<(NodeId, GroupId, u64), NodeId>,
    /// The highest term that each node has sent to each other node in each group.
    terms: BTreeMap<(NodeId, NodeId, GroupId), u64>,
}

impl RaftRules {
    pub(super) fn check_leader(
        &mut self,
        node: NodeId,
        group: GroupId,
        term: u64,
    ) -> Result<(), String> {
        let first = *self.leaders.entry((group, term)).or_insert(node);
        match first == node {
            true => Ok(()),
            false => Err(format!(
                "nodes {first} and {node} both lead group {group} in term {term}"
            )),
        }
    }

    pub(super) fn check_message(
        &mut self,
        node: NodeId,
        group: GroupId,
        message: &Message,
    ) -> Result<(), String> {
        // The term of a pre-vote may never begin.
        let is_pre_vote = matches!(
            message.msg_type(),
            MessageType::MsgRequestPreVote | MessageType::MsgRequestPreVoteResponse
        );
        if is_pre_vote || message.term == 0 {
            return Ok(());
        }
        let (term, to) = (message.term, NodeId(message.to));
        let highest = self.terms.entry((node, to, group)).or_default();
        if term < *highest {
            return Err(format!(
                "node {node} sends a message of term {term} in group {group} after one of \
                 term {highest}"
            ));
        }
        *highest = term;
        let voted_for = match message.msg_type() {
            MessageType::MsgRequestVoteResponse if !message.reject => to,
            MessageType::MsgRequestVote => node,
            _ => return Ok(()),
        };
        let vote = *self.votes.entry((node, group, term)).or_insert(voted_for);
        match vote == voted_for {
            true => Ok(()),
            false => Err(format!(
                "node {node} votes for {voted_for} and for {vote} in term {term} of group {group}"
            )),
        }
    }
}
