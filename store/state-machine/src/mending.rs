//! Decides when the store replaces a dead node. See `docs/design/106-mending.md`.
//!
//! The leader of the meta group reads the cluster's record, asks every member for its view, and
//! calls [`Mender::plan`]. A store node does that in `maintenance::upkeep::mending`, and the
//! simulation in `node::mending`.
//!
//! A node is declared dead, then drained, and removed only once no group counts on it. Each step
//! follows from the record and the views, so a new leader continues where the old one stopped.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tidepool_proto::cluster::{GroupInfo, NodeState, Topology};
use tidepool_proto::{GroupId, NodeId};

use crate::bugs::{Bug, is_armed};
use crate::cluster::{ClusterState, NodeRecord};
use crate::command::op::{self, Op};
use crate::placement::{self, REPLICAS};

/// A longer time between two surveys counts only this much: the leader itself was held up.
const MAX_SURVEY_GAP: Duration = Duration::from_secs(10);

/// The answer of one node to a survey.
#[derive(Debug, Clone, Default)]
pub struct NodeView {
    pub topology: Topology,
    /// The name of the node's release; empty if it is unknown.
    pub release: String,
    pub chunk_bytes: u64,
    /// 0 if the disk is full, or if its free space is unknown.
    pub free_bytes: u64,
}

/// The knowledge on which the leader of the meta group decides.
#[derive(Debug, Clone, Default)]
pub struct Survey {
    pub leader: NodeId,
    pub term: u64,
    /// The record, as a confirmed read showed it before any node was asked.
    pub cluster: ClusterState,
    /// The members that answered, including the leader.
    pub views: BTreeMap<NodeId, NodeView>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Plan {
    /// No node is dead, or the replicas of a dead node are being copied.
    Rest,
    Take(NodeId, Step),
    Wait(NodeId, Obstacle),
}

/// A step in the replacement of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    DeclareDead,
    Drain,
    Remove,
    /// The node answers again, so the earlier steps are undone.
    Revive,
}

/// The reason why a silent node is not replaced, although its time is up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Obstacle {
    Upgrade,
    /// Another node has been connected to it within that time.
    HeardElsewhere,
    /// This node is silent too, and its time is not up.
    OtherSilent(NodeId),
    NoLeader(GroupId),
    /// The replicas of this dead node are being copied.
    OtherReplacement(NodeId),
    TooFewNodes,
    TooFewZones,
    /// This node lacks the space for its share of the replicas.
    NoSpace(NodeId),
}

/// The times for which a member has been silent.
#[derive(Debug, Clone, Copy, Default)]
struct Silence {
    /// Towards the leader.
    unanswered: Duration,
    /// Towards all nodes.
    unheard: Duration,
}

/// The memory of one leader. Time is any clock that never goes back.
#[derive(Debug, Default)]
pub struct Mender {
    /// The time after which a silent node is dead. Without it, dead nodes are only revived.
    replace_after: Option<Duration>,
    term: u64,
    last_survey: Duration,
    /// The silent members that are not declared dead.
    silences: BTreeMap<NodeId, Silence>,
}

impl Mender {
    pub fn new(replace_after: Option<Duration>) -> Self {
        Self {
            replace_after,
            ..Self::default()
        }
    }

    /// Returns whether a survey of this cluster could lead to a step.
    pub fn needs_survey(&self, cluster: &ClusterState) -> bool {
        self.replace_after.is_some() || !cluster.dead.is_empty()
    }

    /// Notes a survey that has ended at `now`, and returns the next step.
    pub fn plan(&mut self, survey: &Survey, now: Duration) -> Plan {
        self.note_silences(survey, now);
        let dead = &survey.cluster.dead;
        if let Some(node) = dead.keys().find(|node| survey.views.contains_key(node)) {
            return Plan::Take(*node, Step::Revive);
        }
        let Some(mut limit) = self.replace_after else {
            return Plan::Rest;
        };
        if is_armed(Bug::MendEarly) {
            limit /= 4;
        }
        let find_silent = |is_wanted: &dyn Fn(&Silence) -> bool| {
            let found = self.silences.iter().find(|(_, silence)| is_wanted(silence));
            found.map(|(node, _)| *node)
        };
        let overdue = find_silent(&|silence| silence.unanswered >= limit);
        let Some(first) = dead.keys().next().copied().or(overdue) else {
            return Plan::Rest;
        };
        if survey.is_upgrading() && !is_armed(Bug::MendDuringUpgrade) {
            return Plan::Wait(first, Obstacle::Upgrade);
        }
        if let Some(node) = find_silent(&|silence| silence.unheard >= limit) {
            return Plan::Take(node, Step::DeclareDead);
        }
        let heard = dead.keys().find(|node| survey.is_heard_elsewhere(**node));
        if let Some(node) = overdue.or(heard.copied()) {
            return Plan::Wait(node, Obstacle::HeardElsewhere);
        }
        if let Some(other) = find_silent(&|_| true) {
            return Plan::Wait(first, Obstacle::OtherSilent(other));
        }
        if let Some(group) = survey.find_leaderless_group() {
            return Plan::Wait(first, Obstacle::NoLeader(group));
        }
        plan_replacement(survey)
    }

    fn note_silences(&mut self, survey: &Survey, now: Duration) {
        let gap = now.saturating_sub(self.last_survey).min(MAX_SURVEY_GAP);
        let mut earlier = std::mem::take(&mut self.silences);
        if self.term != survey.term {
            // Another leader may have heard the nodes meanwhile.
            earlier.clear();
        }
        (self.term, self.last_survey) = (survey.term, now);
        for node in survey.cluster.members().map(|node| node.id) {
            if survey.views.contains_key(&node) || survey.cluster.dead.contains_key(&node) {
                continue;
            }
            let extend = |silence: &Silence| Silence {
                unanswered: silence.unanswered + gap,
                unheard: silence.unheard + gap,
            };
            let mut silence = earlier.get(&node).map(extend).unwrap_or_default();
            if survey.is_heard_elsewhere(node) {
                silence.unheard = Duration::ZERO;
            }
            self.silences.insert(node, silence);
        }
    }
}

/// Plans for a cluster in which every member answers or is dead, and every group has a leader.
fn plan_replacement(survey: &Survey) -> Plan {
    let cluster = &survey.cluster;
    let (active, leaving): (Vec<&NodeRecord>, Vec<&NodeRecord>) = (cluster.members())
        .filter(|node| cluster.dead.contains_key(&node.id))
        .partition(|node| node.state == NodeState::Active);
    let is_empty =
        |node: NodeId| survey.list_groups_with(node).is_empty() || is_armed(Bug::RemoveBeforeCopy);
    if let Some(node) = leaving.iter().find(|node| is_empty(node.id)) {
        return Plan::Take(node.id, Step::Remove);
    }
    let Some(next) = active.first().map(|node| node.id) else {
        return Plan::Rest;
    };
    // A group whose target has a dead node stays as it is until that node is drained too.
    let targets: Vec<_> = placement::targets(cluster).collect();
    let can_move = |group: &GroupId| {
        let voters = targets.get(group.0 as usize).map(|target| &target.voters);
        voters.is_some_and(|voters| !voters.iter().any(|id| cluster.dead.contains_key(id)))
    };
    let is_moving = |node: NodeId| survey.list_groups_with(node).iter().any(can_move);
    let moving = leaving.iter().find(|node| is_moving(node.id));
    let obstacle = (moving.map(|node| Obstacle::OtherReplacement(node.id)))
        .or_else(|| find_lack_of_nodes(cluster))
        .or_else(|| survey.find_tight_node(next).map(Obstacle::NoSpace));
    obstacle.map_or(Plan::Take(next, Step::Drain), |why| Plan::Wait(next, why))
}

/// Tells why the living nodes cannot hold all replicas as safely as the active nodes did.
pub fn find_lack_of_nodes(cluster: &ClusterState) -> Option<Obstacle> {
    let active = cluster.active_nodes();
    let mut living = active.clone();
    living.retain(|node| !cluster.dead.contains_key(&node.id));
    if living.len() < REPLICAS && !is_armed(Bug::MendWithoutSuccessor) {
        return Some(Obstacle::TooFewNodes);
    }
    let loses_zone = count_zones(&living) < count_zones(&active).min(REPLICAS);
    (loses_zone && !is_armed(Bug::MendWithoutSuccessor)).then_some(Obstacle::TooFewZones)
}

/// A node without a zone is a zone of its own.
fn count_zones(nodes: &[&NodeRecord]) -> usize {
    let zones = (nodes.iter()).map(|node| (&node.zone, node.zone.is_empty().then_some(node.id)));
    zones.collect::<BTreeSet<_>>().len()
}

impl Survey {
    /// Builds the command of a step. It is refused if the record has changed since the survey.
    pub fn build_command(&self, node: NodeId, step: Step) -> Op {
        let dead = op::DeadNode {
            node: node.0,
            record: self.cluster.encode_without_tokens().into(),
        };
        match step {
            Step::DeclareDead => Op::DeclareDead(dead),
            Step::Drain => Op::DrainDead(dead),
            Step::Remove => Op::RemoveDead(dead),
            // The command with which a node reports itself. It is right in any record.
            Step::Revive => Op::SetNode(op::SetNode {
                node: node.0,
                addr: String::new(),
                state: NodeState::Active.code(),
                only_joining: true,
            }),
        }
    }

    fn is_upgrading(&self) -> bool {
        let releases = BTreeSet::from_iter(self.views.values().map(|view| view.release.as_str()));
        releases.len() != 1 || releases.contains("")
    }

    /// Returns whether the fault may lie between the leader and a silent node. A node that is
    /// connected to the leader and still does not answer hangs, which is as bad as its death.
    fn is_heard_elsewhere(&self, node: NodeId) -> bool {
        let is_connected = |view: &NodeView| view.topology.connected.contains(&node.0);
        self.views.values().any(is_connected)
            && !self.views.get(&self.leader).is_some_and(is_connected)
    }

    fn find_leaderless_group(&self) -> Option<GroupId> {
        let led = self.views.iter().flat_map(|(node, view)| {
            let groups = view.topology.groups.iter();
            groups.filter(|group| group.here && group.leader == node.0)
        });
        let led = BTreeSet::from_iter(led.map(|group| GroupId(group.group)));
        let mut groups = self.cluster.shard_map()?.groups();
        groups.find(|group| !led.contains(group))
    }

    /// Lists the groups that count on a node, or may come to, in the view of any node. A member
    /// that has missed the end of a change still needs the votes of the old members.
    fn list_groups_with(&self, node: NodeId) -> BTreeSet<GroupId> {
        let has_node = |group: &&GroupInfo| {
            // Every member follows the meta group until it is removed.
            let learns = group.learners.contains(&node.0) && GroupId(group.group) != GroupId::META;
            learns || group.voters.contains(&node.0) || group.targets.contains(&node.0)
        };
        let groups = self.views.values().flat_map(|view| &view.topology.groups);
        let groups = groups.filter(has_node);
        groups.map(|group| GroupId(group.group)).collect()
    }

    /// Finds a node whose disk would not take the replicas that the drain of `dead` gives it.
    fn find_tight_node(&self, dead: NodeId) -> Option<NodeId> {
        let list_shards = |view: &NodeView| {
            let here = view.topology.groups.iter().filter(|group| group.here);
            let groups = here.map(|group| GroupId(group.group));
            BTreeSet::from_iter(groups.filter(|group| *group != GroupId::META))
        };
        let measure = |view: &NodeView| view.chunk_bytes / list_shards(view).len().max(1) as u64;
        // Chunks spread evenly over the shards. A tenth more is for records and new turns.
        let shard_bytes = self.views.values().map(measure).max()? / 10 * 11;
        let mut drained = self.cluster.clone();
        placement::change_state(&mut drained, dead, NodeState::Draining);
        let holders = placement::list_holders(&drained);
        let is_tight = |(node, view): &(&NodeId, &NodeView)| {
            let (present, shards) = (list_shards(view), (1..).map(GroupId).zip(&holders));
            let new = shards.filter(|(id, nodes)| nodes.contains(node) && !present.contains(id));
            let count = new.count() as u64;
            count > 0 && view.free_bytes <= shard_bytes.saturating_mul(count)
        };
        self.views.iter().find(is_tight).map(|(node, _)| *node)
    }
}
