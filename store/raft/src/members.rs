//! Reads a group's members as node ids from raft's `ConfState`, which holds plain numbers.

use raft::eraftpb::ConfState;
use tidepool_proto::NodeId;

/// Reads the members of a group.
pub trait Members {
    /// Lists the voters. During a change of members these are the new ones.
    fn voters(&self) -> impl Iterator<Item = NodeId>;

    /// Lists the learners, without voters that become learners at the end of a change.
    fn learners(&self) -> impl Iterator<Item = NodeId>;

    /// Lists every node that belongs to the group in any role, before, during or after a change of
    /// members. A node may come several times.
    fn all_members(&self) -> impl Iterator<Item = NodeId>;

    /// Returns whether no other node has a vote.
    fn has_only_voter(&self, node: NodeId) -> bool;

    fn has_voter(&self, node: NodeId) -> bool;

    fn has_learner(&self, node: NodeId) -> bool;
}

impl Members for ConfState {
    fn voters(&self) -> impl Iterator<Item = NodeId> {
        self.voters.iter().copied().map(NodeId)
    }

    fn learners(&self) -> impl Iterator<Item = NodeId> {
        self.learners.iter().copied().map(NodeId)
    }

    fn all_members(&self) -> impl Iterator<Item = NodeId> {
        let lists = [
            &self.voters,
            &self.voters_outgoing,
            &self.learners,
            &self.learners_next,
        ];
        lists.into_iter().flatten().copied().map(NodeId)
    }

    fn has_only_voter(&self, node: NodeId) -> bool {
        self.voters == [node.0] && self.voters_outgoing.is_empty()
    }

    fn has_voter(&self, node: NodeId) -> bool {
        self.voters.contains(&node.0)
    }

    fn has_learner(&self, node: NodeId) -> bool {
        self.learners.contains(&node.0)
    }
}
