//! [`MendingRules`]: the store replaces a node only when that is safe.
//!
//! The rules use the committed members of each group and the true releases of the nodes, and none
//! of the views on which the leader has decided.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use raft::eraftpb::ConfState;
use tidepool_proto::{GroupId, NodeId};
use tidepool_store_raft::{LogIndex, Members as _};
use tidepool_store_state_machine::mending::Step;
use tidepool_store_state_machine::op::Op;
use tidepool_store_state_machine::{ClusterState, Death, NodeRecord, placement};

use super::Stats;
use crate::disk::Replica;

#[derive(Default)]
pub(crate) struct MendingRules {
    /// The newest members of each group that any replica has applied.
    members: BTreeMap<GroupId, (LogIndex, ConfState)>,
    /// The starts of the surveys that each node has answered.
    answers: BTreeMap<NodeId, BTreeSet<Duration>>,
    /// The release of each node, and the time at which it first ran.
    releases: BTreeMap<NodeId, (u32, Duration)>,
}

impl MendingRules {
    pub(super) fn note_members(&mut self, group: GroupId, replica: &Replica) {
        let known = self.members.get(&group);
        if let Some(members) = &replica.members
            && known.is_none_or(|(index, _)| *index < replica.applied)
        {
            (self.members).insert(group, (replica.applied, members.clone()));
        }
    }

    /// Whether a node is among the newest members of a group. A removed replica may not know yet.
    pub(crate) fn is_member(&self, group: GroupId, node: NodeId) -> bool {
        let newest = self.members.get(&group);
        newest.is_some_and(|(_, conf)| conf.all_members().any(|member| member == node))
    }

    pub(crate) fn note_answer(&mut self, node: NodeId, survey_began: Duration) {
        self.answers.entry(node).or_default().insert(survey_began);
    }

    pub(crate) fn note_start(&mut self, node: NodeId, release: u32, now: Duration) {
        if (self.releases.get(&node)).is_none_or(|(known, _)| *known != release) {
            self.releases.insert(node, (release, now));
        }
    }

    /// Checks a step that a leader proposes after a survey, which took the time `survey`.
    pub(super) fn check_step(
        &self,
        node: NodeId,
        step: Step,
        survey: Range<Duration>,
        replace_after: Duration,
    ) -> Result<(), String> {
        match step {
            Step::DeclareDead => {
                let answers = self.answers.get(&node);
                match answers.and_then(|answers| answers.range(..=survey.start).next_back()) {
                    Some(last) if *last + replace_after > survey.end => Err(format!(
                        "node {node} is declared dead at {:?}, but it answered at {last:?}",
                        survey.end
                    )),
                    _ => Ok(()),
                }
            }
            Step::Drain | Step::Remove => {
                // A node that has restarted during the survey may have shown its old release.
                let asked = self
                    .answers
                    .iter()
                    .filter(|(_, a)| a.contains(&survey.start));
                let known = asked.filter_map(|(id, _)| self.releases.get(id));
                let earlier = known.filter(|(_, since)| *since < survey.start);
                match BTreeSet::from_iter(earlier.map(|(release, _)| release)).len() {
                    0 | 1 => Ok(()),
                    _ => Err(format!("node {node} is replaced during an upgrade")),
                }
            }
            Step::Revive => Ok(()),
        }
    }

    /// Checks a command that has changed the cluster's record from `old` to `new`.
    pub(super) fn check_change(
        &self,
        op: &Op,
        old: &ClusterState,
        new: &ClusterState,
        stats: &mut Stats,
    ) -> Result<(), String> {
        match op {
            Op::DrainDead(c) => self.check_drain(old, new, NodeId(c.node)),
            Op::RemoveDead(c) => {
                stats.replaced += 1;
                match self.list_votes(NodeId(c.node)).next() {
                    Some(group) => Err(format!(
                        "the store removes node {}, which still votes in group {group}",
                        c.node
                    )),
                    None => Ok(()),
                }
            }
            Op::SetNode(c) => {
                let was_drained = old.dead.get(&NodeId(c.node)) == Some(&Death::Drained);
                stats.revived += u64::from(was_drained && c.only_joining);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn check_drain(
        &self,
        old: &ClusterState,
        new: &ClusterState,
        node: NodeId,
    ) -> Result<(), String> {
        if !old.dead.contains_key(&node) {
            return Err(format!("the store drains node {node}, which is not dead"));
        }
        let is_living = |id: &NodeId| !new.dead.contains_key(id);
        let mut living = new.active_nodes();
        living.retain(|n| is_living(&n.id));
        if living.len() < 3 || count_zones(&living) < count_zones(&old.active_nodes()).min(3) {
            return Err(format!(
                "the store drains node {node}, and leaves only {living:?}"
            ));
        }
        let drained = old.dead.iter().filter(|(_, d)| **d == Death::Drained);
        for (earlier, _) in drained {
            let can_move = |g: &GroupId| placement::target(old, *g).voters.iter().all(is_living);
            if let Some(group) = self.list_votes(*earlier).find(can_move) {
                return Err(format!(
                    "the store drains node {node} while group {group} still leaves node {earlier}"
                ));
            }
        }
        Ok(())
    }

    /// Lists the groups in which a node is a voter.
    fn list_votes(&self, node: NodeId) -> impl Iterator<Item = GroupId> {
        let votes =
            move |m: &ConfState| m.voters.contains(&node.0) || m.voters_outgoing.contains(&node.0);
        let groups = self.members.iter().filter(move |(_, (_, m))| votes(m));
        groups.map(|(group, _)| *group)
    }
}

fn count_zones(nodes: &[&NodeRecord]) -> usize {
    let (alone, named): (Vec<&NodeRecord>, Vec<_>) = nodes.iter().partition(|n| n.zone.is_empty());
    alone.len() + BTreeSet::from_iter(named.iter().map(|n| &n.zone)).len()
}
