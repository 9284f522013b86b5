//! Membership of groups on this node: changes that a leader makes, and replicas that are created
//! and deleted. See `docs/design/13-group-membership.md`.
//!
//! Ticks and envelopes trigger these steps. `crate::membership` decides which change is next.

use std::collections::BTreeSet;

use raft::eraftpb::{ConfState, HardState, Message};
use tidepool_proto::{GroupId, NodeId};
use tidepool_store_state_machine::bugs::{Bug, is_armed};

use super::pending_fetches::FetchPurpose;
use super::{INITIAL_LOG_POSITION, MAX_LAG, MultiRaft, bootstrap};
use crate::api::{Action, MultiRaftError, Rejection};
use crate::disk::{Disk, DiskError, DiskOp};
use crate::envelope::Body;
use crate::ids::{FetchId, LogIndex};
use crate::members::Members as _;
use crate::membership::{MemberStatus, MembershipStep, choose_successor, next_step};
use crate::replica::{HandOver, Replica};

/// A replica that hears no leader asks at this interval whether it is still a member.
const LEADERLESS_TICKS: u32 = 50;

impl<D: Disk> MultiRaft<D> {
    /// As the leader of a group, takes the next step towards the members that it should have.
    pub(super) fn change_members(&mut self, group: GroupId) {
        let (Some(replica), Some(target)) =
            (self.replicas.get_mut(&group), self.targets.get(&group))
        else {
            return;
        };
        let raft = &mut replica.raft;
        if !raft.can_serve() {
            return;
        }
        let status = MemberStatus {
            has_caught_up: &|node| raft.lag(node).is_some_and(|lag| lag <= MAX_LAG),
            can_write: &|node| self.capacity.can_write(node),
        };
        match next_step(self.config.node, raft.members(), target, &status) {
            MembershipStep::Wait => {}
            MembershipStep::Propose(change) => {
                // If raft cannot take the change now, the next check proposes it again.
                let _ = raft.propose_members(change);
            }
            MembershipStep::Transfer(to) => raft.transfer_leadership(to),
        }
    }

    /// Returns the voter that takes over a group because the disk of this node is full.
    pub(super) fn find_successor(&self, group: GroupId) -> Option<NodeId> {
        let (raft, target) = (&self.replicas.get(&group)?.raft, self.targets.get(&group)?);
        let status = MemberStatus {
            has_caught_up: &|node| raft.lag(node).is_some_and(|lag| lag <= MAX_LAG),
            can_write: &|node| self.capacity.can_write(node),
        };
        choose_successor(self.config.node, raft.members(), target, &status)
    }

    /// Tells all members that this node must not lead, because its disk is full.
    pub(super) fn announce_full_disk(&mut self) {
        let members = self.replicas.values().map(|r| r.raft.members());
        let others: BTreeSet<NodeId> = members
            .flat_map(|members| members.all_members())
            .filter(|node| *node != self.config.node)
            .collect();
        for to in others {
            // The notice is about the whole node. The receiver ignores its group.
            self.outputs.send(to, GroupId::META, Body::NoRoom);
        }
    }

    /// Creates an empty replica, unless this node should not have one or its disk is full.
    pub(super) fn create_replica(&mut self, group: GroupId) -> Result<(), MultiRaftError> {
        let is_unwanted = self
            .targets
            .get(&group)
            .is_some_and(|t| !t.voters.is_empty() && !t.has(self.config.node));
        if is_unwanted {
            return Ok(());
        }
        self.create_empty_replica(group)
    }

    /// Creates an empty replica for a voter that has never had one: a founder that missed the
    /// founding. The others may need its vote, also if the target has excluded it since.
    pub(super) fn create_first_replica(&mut self, group: GroupId) -> Result<(), MultiRaftError> {
        match self.disk.load(group)?.hard.term {
            0 => self.create_empty_replica(group),
            _ => Ok(()),
        }
    }

    /// The hard state of an earlier replica stays: term and vote are still valid, and the commit
    /// index tells that it had a log.
    fn create_empty_replica(&mut self, group: GroupId) -> Result<(), MultiRaftError> {
        let conf = ConfState::default();
        match self.disk.write(&[DiskOp::Conf { group, conf }], false) {
            Ok(()) => {}
            Err(DiskError::Full(_)) => return Ok(()),
            Err(e) => return Err(e.into()),
        }
        self.open_replica(group)?;
        self.outputs.push(Action::Changed { group });
        Ok(())
    }

    /// Creates one of the first replicas of a group. It replaces an empty replica, which the
    /// message of a faster founder has created: that founder may die before it has filled it.
    pub(super) fn found_replica(
        &mut self,
        group: GroupId,
        voters: &[NodeId],
    ) -> Result<(), MultiRaftError> {
        let replica = self.replicas.get(&group);
        // A waiting batch may have writes of the empty replica.
        if replica.is_some_and(|r| !r.raft.members().voters.is_empty() || self.batch.is_some()) {
            return Ok(());
        }
        // A commit index outlives its replica. A node that has forgotten its log must not vote.
        let stored = self.disk.load(group)?.hard;
        if stored.commit > 0 {
            return Ok(());
        }
        let mut ops = vec![DiskOp::ClearStage { group }];
        ops.extend(bootstrap(group, voters));
        if stored.term >= INITIAL_LOG_POSITION.term {
            let commit = INITIAL_LOG_POSITION.index.0;
            let hard = HardState { commit, ..stored };
            ops.push(DiskOp::Hard { group, hard });
        }
        match self.disk.write(&ops, true) {
            Ok(()) => {}
            Err(DiskError::Full(_)) => return Ok(()),
            Err(e) => return Err(e.into()),
        }
        self.open_replica(group)?;
        self.outputs.push(Action::Changed { group });
        Ok(())
    }

    /// Deletes this node's replica. On a full disk it stays, and `check_membership` asks again.
    fn delete_replica(&mut self, group: GroupId) -> Result<(), MultiRaftError> {
        let ops = [DiskOp::ClearStage { group }, DiskOp::Destroy { group }];
        match self.disk.write(&ops, true) {
            Ok(()) => {}
            Err(DiskError::Full(_)) => return Ok(()),
            Err(e) => return Err(e.into()),
        }
        self.replicas.remove(&group);
        let why = Rejection::NotLeader {
            group,
            leader: None,
        };
        self.calls.reject_proposals(group, &why, &mut self.outputs);
        self.calls.reject_reads(group, &why, &mut self.outputs);
        self.outputs.push(Action::Changed { group });
        Ok(())
    }

    /// Asks the other members whether this node is still one, if no leader was heard for long.
    ///
    /// A removed replica remembers its last leader forever, so only recent messages count.
    pub(super) fn check_membership(&mut self, group: GroupId) {
        let Some(replica) = self.replicas.get_mut(&group) else {
            return;
        };
        if replica.raft.is_leader() {
            replica.ticks_without_leader = 0;
            return;
        }
        replica.ticks_without_leader += 1;
        if !replica
            .ticks_without_leader
            .is_multiple_of(LEADERLESS_TICKS)
        {
            return;
        }
        let last = replica.raft.last_index();
        let mut nodes: BTreeSet<NodeId> = replica.raft.members().all_members().collect();
        let target = self.targets.get(&group);
        nodes.extend(target.iter().flat_map(|t| &t.voters));
        nodes.remove(&self.config.node);
        for to in nodes {
            self.outputs.send(to, group, Body::Member { last: last.0 });
        }
    }

    /// Tells a node that it is not a member. If its log, which ends at `last`, goes beyond this
    /// leader's applied index, it may know newer members and gets no answer.
    pub(super) fn answer_membership(&mut self, from: NodeId, group: GroupId, last: LogIndex) {
        let Some(replica) = self.replicas.get(&group) else {
            return;
        };
        let index = replica.raft.applied_position().index;
        let is_member = replica
            .raft
            .members()
            .all_members()
            .any(|node| node == from);
        if replica.raft.can_serve() && !is_member && last <= index {
            self.outputs
                .send(from, group, Body::NotMember { index: index.0 });
        }
    }

    /// Hands over and then deletes the replica of this node, which is not a member as of `index`.
    pub(super) fn handle_removal(
        &mut self,
        leader: NodeId,
        group: GroupId,
        index: LogIndex,
    ) -> Result<(), MultiRaftError> {
        // If the own log is longer, its list of members may be newer than the sender's.
        let replica = self.replicas.get_mut(&group);
        let is_removed = |r: &&mut Replica| r.raft.last_index() <= index && !r.raft.is_only_voter();
        let Some(replica) = replica.filter(is_removed) else {
            return Ok(());
        };
        match &replica.hand_over {
            _ if is_armed(Bug::DeleteBeforeHandOver) => return self.delete_replica(group),
            Some(running) if running.fetch.is_some() => return Ok(()),
            // A node that has lost the lead meanwhile may have handed its own bodies over already.
            Some(done) if done.leader == leader => return self.delete_replica(group),
            _ => {}
        }
        replica.hand_over = Some(HandOver {
            leader,
            fetch: None,
        });
        let fetch = self.start_fetch(FetchPurpose::HandOver(group));
        self.outputs.push(Action::HandOver {
            fetch,
            to: leader,
            group,
            up_to: index,
        });
        Ok(())
    }

    /// Asks the node that has got the bodies whether it still leads without this node.
    pub(super) fn finish_hand_over(&mut self, fetch: FetchId) {
        if let Some(FetchPurpose::HandOver(group)) = self.finish_fetch(fetch)
            && let Some(replica) = self.replicas.get_mut(&group)
            && let Some(done) = &mut replica.hand_over
        {
            done.fetch = None;
            let last = replica.raft.last_index().0;
            self.outputs.send(done.leader, group, Body::Member { last });
        }
    }
}

/// Whether a message proves that its sender leads the group.
pub(super) fn is_from_leader(message: &Message) -> bool {
    use raft::eraftpb::MessageType::{MsgAppend, MsgHeartbeat, MsgSnapshot};
    matches!(message.msg_type(), MsgAppend | MsgHeartbeat | MsgSnapshot)
}
