//! Decides the next step from the present members of a group to its target.
//!
//! `MultiRaft::change_members` calls [`next_step`] and executes the step.
//!
//! Pure. The leader asks every few ticks, proposes the answer, and asks again once it is applied. A
//! new leader continues from whatever it finds. See `docs/design/13-group-membership.md`.

use raft::eraftpb::{
    ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState,
};
use tidepool_proto::NodeId;

use crate::api::Target;
use crate::members::Members as _;

/// The next step of a leader.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum MembershipStep {
    /// The members are as they should be, or the next step is not yet possible or safe.
    Wait,
    Propose(ConfChangeV2),
    /// Hand leadership to this voter.
    Transfer(NodeId),
}

/// The leader's knowledge of the members.
pub(crate) struct MemberStatus<'a> {
    /// Whether a member was heard lately and lacks almost nothing.
    pub(crate) has_caught_up: &'a dyn Fn(NodeId) -> bool,
    /// Whether a member has disk space for new writes.
    pub(crate) can_write: &'a dyn Fn(NodeId) -> bool,
}

impl MemberStatus<'_> {
    fn can_lead(&self, node: NodeId) -> bool {
        (self.has_caught_up)(node) && (self.can_write)(node)
    }
}

/// Returns the voter that takes over from a leader with a full disk. There is none if the leader
/// `me` has space, or if no other voter both has space and has caught up.
pub(crate) fn choose_successor(
    me: NodeId,
    members: &ConfState,
    target: &Target,
    status: &MemberStatus<'_>,
) -> Option<NodeId> {
    if (status.can_write)(me) {
        return None;
    }
    // Trying the target's voters first, in their order, avoids a second transfer.
    let targets = target.voters.iter().copied();
    let preferred = targets.filter(|id| members.has_voter(*id));
    let mut others = preferred.chain(members.voters()).filter(|id| *id != me);
    others.find(|id| status.can_lead(*id))
}

/// Returns the next step of the leader `me`.
pub(crate) fn next_step(
    me: NodeId,
    members: &ConfState,
    target: &Target,
    status: &MemberStatus<'_>,
) -> MembershipStep {
    if let Some(successor) = choose_successor(me, members, target, status) {
        return MembershipStep::Transfer(successor);
    }
    if !members.voters_outgoing.is_empty() {
        // An empty change leaves the joint configuration.
        return MembershipStep::Propose(ConfChangeV2::default());
    }
    if target.voters.is_empty() {
        return MembershipStep::Wait;
    }
    let is_member = |id: NodeId| members.has_voter(id) || members.has_learner(id);
    // Add one member per step: copying the group's data to it is expensive.
    let mut wanted = target.voters.iter().chain(&target.learners);
    if let Some(new) = wanted.find(|id| !is_member(**id)) {
        return propose_one(ConfChangeType::AddLearnerNode, *new);
    }
    let mut promoted = target.voters.iter().filter(|id| members.has_learner(**id));
    if promoted.any(|id| !(status.has_caught_up)(*id)) {
        return MembershipStep::Wait;
    }
    let voter_changes = list_voter_changes(me, members, target);
    if !voter_changes.is_empty() {
        return match is_change_safe(me, target, status) {
            true => propose(voter_changes, ConfChangeTransition::Explicit),
            false => MembershipStep::Wait,
        };
    }
    if let Some(old) = members.learners().find(|id| !target.has(*id)) {
        return propose_one(ConfChangeType::RemoveNode, old);
    }
    choose_preferred_leader(me, target, status)
}

/// Returns whether a change is safe: afterwards no voter is *away* (silent or far behind), or the
/// group can lose one more voter.
///
/// The leader stays a voter during a change, so a group of three can grow to four and need three
/// votes. If one voter is already away, the loss of another would stop the group.
///
/// That holds however many old voters are away: the change is committed only once they are back.
fn is_change_safe(me: NodeId, target: &Target, status: &MemberStatus<'_>) -> bool {
    // The leader never counts as away.
    let others = target.voters.iter().filter(|id| **id != me);
    let voters = others.clone().count() + 1;
    let away = others.filter(|id| !(status.has_caught_up)(**id)).count();
    away == 0 || away < (voters - 1) / 2
}

/// Lists all promotions, demotions and removals of voters. The leader itself stays.
fn list_voter_changes(me: NodeId, members: &ConfState, target: &Target) -> Vec<ConfChangeSingle> {
    let targets = target.voters.iter().copied();
    let promoted = targets.filter(|id| members.has_learner(*id));
    let mut changes: Vec<_> = promoted
        .map(|id| change(ConfChangeType::AddNode, id))
        .collect();
    let leaving = |id: &NodeId| !target.voters.contains(id) && *id != me;
    changes.extend(members.voters().filter(leaving).map(|id| {
        if target.learners.contains(&id) {
            change(ConfChangeType::AddLearnerNode, id)
        } else {
            change(ConfChangeType::RemoveNode, id)
        }
    }));
    changes
}

fn choose_preferred_leader(
    me: NodeId,
    target: &Target,
    status: &MemberStatus<'_>,
) -> MembershipStep {
    if !target.voters.contains(&me) {
        // The target's voters do not include this node. The next leader removes or demotes it.
        let i_can_write = (status.can_write)(me);
        let can_succeed = |id: &&NodeId| {
            (status.has_caught_up)(**id) && ((status.can_write)(**id) || !i_can_write)
        };
        return match target.voters.iter().find(can_succeed) {
            Some(successor) => MembershipStep::Transfer(*successor),
            None => MembershipStep::Wait,
        };
    }
    let preferred = target.voters[0];
    if preferred != me && status.can_lead(preferred) {
        return MembershipStep::Transfer(preferred);
    }
    MembershipStep::Wait
}

fn propose_one(kind: ConfChangeType, node: NodeId) -> MembershipStep {
    propose(vec![change(kind, node)], ConfChangeTransition::Auto)
}

fn propose(changes: Vec<ConfChangeSingle>, transition: ConfChangeTransition) -> MembershipStep {
    let mut proposal = ConfChangeV2 {
        changes,
        ..ConfChangeV2::default()
    };
    proposal.set_transition(transition);
    MembershipStep::Propose(proposal)
}

fn change(kind: ConfChangeType, node: NodeId) -> ConfChangeSingle {
    let mut single = ConfChangeSingle {
        node_id: node.0,
        ..ConfChangeSingle::default()
    };
    single.set_change_type(kind);
    single
}

#[cfg(test)]
mod tests {
    use tidepool_proto::GroupId;

    use super::*;

    const ALL_WELL: MemberStatus<'static> = MemberStatus {
        has_caught_up: &|_| true,
        can_write: &|_| true,
    };

    fn conf(voters: &[u64], learners: &[u64]) -> ConfState {
        ConfState {
            voters: voters.to_vec(),
            learners: learners.to_vec(),
            ..ConfState::default()
        }
    }

    fn target(voters: &[u64], learners: &[u64]) -> Target {
        Target {
            group: GroupId(1),
            voters: voters.iter().copied().map(NodeId).collect(),
            learners: learners.iter().copied().map(NodeId).collect(),
        }
    }

    /// Applies a change as raft does.
    fn apply_change(conf: &mut ConfState, step: &ConfChangeV2) {
        if step.changes.is_empty() {
            conf.voters_outgoing.clear();
            conf.learners.append(&mut conf.learners_next);
            return;
        }
        if step.transition == ConfChangeTransition::Explicit as i32 {
            conf.voters_outgoing = conf.voters.clone();
        }
        for c in &step.changes {
            conf.voters.retain(|id| *id != c.node_id);
            conf.learners.retain(|id| *id != c.node_id);
            match c.change_type() {
                ConfChangeType::AddNode => conf.voters.push(c.node_id),
                ConfChangeType::AddLearnerNode if conf.voters_outgoing.contains(&c.node_id) => {
                    conf.learners_next.push(c.node_id);
                }
                ConfChangeType::AddLearnerNode => conf.learners.push(c.node_id),
                ConfChangeType::RemoveNode => {}
            }
        }
    }

    /// Takes all steps. Returns the final members, the leader and the number of steps.
    fn take_all_steps(
        mut conf: ConfState,
        mut me: NodeId,
        target: &Target,
    ) -> (ConfState, NodeId, usize) {
        for steps in 0..50 {
            assert!(conf.has_voter(me), "leader {me} is not a voter of {conf:?}");
            match next_step(me, &conf, target, &ALL_WELL) {
                MembershipStep::Wait => {
                    conf.voters.sort_unstable();
                    conf.learners.sort_unstable();
                    return (conf, me, steps);
                }
                MembershipStep::Propose(c) => {
                    assert!(!c.changes.iter().any(|c| c.node_id == me.0));
                    apply_change(&mut conf, &c);
                }
                MembershipStep::Transfer(to) => {
                    assert!(conf.has_voter(to));
                    me = to;
                }
            }
        }
        panic!("the steps do not end: {conf:?}, {target:?}");
    }

    #[test]
    fn steps_from_any_members_reach_the_target_and_its_preferred_leader() {
        let sets: &[(&[u64], &[u64])] = &[
            (&[1], &[]),
            (&[1, 2, 3], &[]),
            (&[3, 4, 5], &[1]),
            (&[5, 2, 1], &[3, 4]),
            (&[6, 7, 8], &[]),
        ];
        for (from_voters, from_learners) in sets {
            for (voters, learners) in sets {
                for me in *from_voters {
                    let goal = target(voters, learners);
                    let (end, leader, steps) =
                        take_all_steps(conf(from_voters, from_learners), NodeId(*me), &goal);
                    let mut want = conf(voters, learners);
                    want.voters.sort_unstable();
                    assert_eq!(
                        (end, leader),
                        (want, NodeId(voters[0])),
                        "after {steps} steps"
                    );
                }
            }
        }
    }

    #[test]
    fn learner_that_is_behind_is_not_promoted() {
        let goal = target(&[1, 2], &[]);
        let status = MemberStatus {
            has_caught_up: &|id| id != NodeId(2),
            ..ALL_WELL
        };
        let step = next_step(NodeId(1), &conf(&[1], &[2]), &goal, &status);
        assert_eq!(step, MembershipStep::Wait);
    }

    #[test]
    fn group_with_a_voter_away_changes_voters_only_if_that_is_safe() {
        let step = |voters: &[u64], learner: u64, goal: &[u64], away: u64| {
            let status = MemberStatus {
                has_caught_up: &|id| id != NodeId(away),
                ..ALL_WELL
            };
            next_step(
                NodeId(3),
                &conf(voters, &[learner]),
                &target(goal, &[]),
                &status,
            )
        };
        let moves = |step| matches!(step, MembershipStep::Propose(_));
        // The leader stays for now, so four voters would need three.
        assert!(!moves(step(&[1, 3, 4], 6, &[1, 4, 6], 1)));
        // No node has id 0, so no voter is away.
        assert!(moves(step(&[1, 3, 4], 6, &[1, 4, 6], 0)));
        assert!(moves(step(&[1, 3, 4], 6, &[3, 4, 6], 1)));
        assert!(moves(step(&[1, 2, 3, 4, 5], 6, &[1, 2, 3, 4, 6], 1)));
    }

    /// The change would wait in the log for node 5, and then need node 6 too, for no gain.
    #[test]
    fn voter_that_is_briefly_silent_is_not_swapped_while_a_dead_one_stays() {
        let status = MemberStatus {
            has_caught_up: &|id| ![3, 5].contains(&id.0),
            ..ALL_WELL
        };
        let (members, goal) = (conf(&[3, 4, 5], &[6]), target(&[4, 3, 6], &[]));
        let step = next_step(NodeId(4), &members, &goal, &status);
        assert_eq!(step, MembershipStep::Wait);
    }

    #[test]
    fn joint_configuration_is_left_even_without_a_target() {
        let joint = ConfState {
            voters_outgoing: vec![1],
            ..conf(&[1, 2], &[])
        };
        let step = next_step(NodeId(1), &joint, &target(&[], &[]), &ALL_WELL);
        assert_eq!(step, MembershipStep::Propose(ConfChangeV2::default()));
        let step = next_step(NodeId(1), &conf(&[1, 2], &[]), &target(&[], &[]), &ALL_WELL);
        assert_eq!(step, MembershipStep::Wait);
    }

    #[test]
    fn leader_with_full_disk_hands_over_to_a_member_with_space() {
        let (members, goal) = (conf(&[1, 2, 3], &[]), target(&[1, 2, 3], &[]));
        let step = |me: u64, full: &[u64], behind: &[u64]| {
            let status = MemberStatus {
                has_caught_up: &|id| !behind.contains(&id.0),
                can_write: &|id| !full.contains(&id.0),
            };
            next_step(NodeId(me), &members, &goal, &status)
        };
        assert_eq!(step(1, &[1], &[]), MembershipStep::Transfer(NodeId(2)));
        assert_eq!(step(1, &[1, 2], &[]), MembershipStep::Transfer(NodeId(3)));
        assert_eq!(step(1, &[1], &[2]), MembershipStep::Transfer(NodeId(3)));
        assert_eq!(step(1, &[1], &[2, 3]), MembershipStep::Wait);
        // The preferred leader has a full disk, so leadership stays.
        assert_eq!(step(2, &[1], &[]), MembershipStep::Wait);
        assert_eq!(step(2, &[], &[]), MembershipStep::Transfer(NodeId(1)));
        // All disks are full: leadership stays.
        for me in 1..=3 {
            assert_eq!(step(me, &[1, 2, 3], &[]), MembershipStep::Wait);
        }
        // The leader hands over in the middle of a change too, because it could not finish it.
        let joint = ConfState {
            voters_outgoing: vec![1, 2],
            ..conf(&[1, 2, 3], &[])
        };
        let status = MemberStatus {
            can_write: &|id| id != NodeId(1),
            ..ALL_WELL
        };
        assert_eq!(
            next_step(NodeId(1), &joint, &goal, &status),
            MembershipStep::Transfer(NodeId(2))
        );
    }

    #[test]
    fn leadership_never_moves_in_circles_for_any_set_of_full_disks() {
        let goal = target(&[4, 2, 3], &[]);
        for full in 0..32u64 {
            let status = MemberStatus {
                can_write: &|id| full & (1 << id.0) == 0,
                ..ALL_WELL
            };
            for start in (1..=4).map(NodeId) {
                let (members, mut me) = (conf(&[1, 2, 3, 4], &[]), start);
                let mut moves = 0;
                // Only transfers are followed, changes of members are not made.
                while let MembershipStep::Transfer(to) = next_step(me, &members, &goal, &status) {
                    me = to;
                    moves += 1;
                    assert!(moves < 5, "{full:b} from {start}");
                }
            }
        }
    }
}
