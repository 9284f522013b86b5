//! [`Cluster`]: all machines, and the checks that look at several of them.
//!
//! The world uses them to find lost chunks, to keep faults survivable, and to detect convergence.

use std::collections::{BTreeMap, BTreeSet};

use raft::eraftpb::{ConfChangeType, ConfChangeV2, EntryType};
use raft_prost::Message as _;
use tidepool_proto::cluster::NodeState;
use tidepool_proto::{ChunkName, GroupId, NodeId};
use tidepool_store_raft::{GroupStatus, Members as _};
use tidepool_store_state_machine::{ClusterState, Layout, ShardMap, placement};

use super::machine::Machine;
use crate::disk::{Body, Replica, SimDisk};
use crate::node::{Node, NodeEnv};

pub(super) struct Cluster {
    pub(super) machines: BTreeMap<NodeId, Machine>,
    pub(super) node_env: NodeEnv,
}

impl Cluster {
    pub(super) fn running_nodes(&self) -> impl Iterator<Item = &Node> {
        self.machines.values().filter_map(Machine::node)
    }

    /// Returns the committed map of the shards.
    pub(super) fn shard_map(&self) -> ShardMap {
        self.node_env.checker.borrow().shard_map()
    }

    pub(super) fn node_mut(&mut self, id: NodeId) -> Option<&mut Node> {
        self.machines.get_mut(&id)?.node_mut()
    }

    pub(super) fn disk_mut(&mut self, id: NodeId) -> Option<&mut SimDisk> {
        self.machines.get_mut(&id)?.disk_mut()
    }

    /// Returns the disks that the cluster can use. A removed node may run, but is refused.
    fn member_disks(&self) -> impl Iterator<Item = (NodeId, &SimDisk)> + Clone {
        let is_removed = |id: &NodeId| self.node_env.checker.borrow().is_removed(*id);
        let members = self.machines.iter().filter(move |(id, _)| !is_removed(id));
        members.filter_map(|(id, machine)| Some((*id, machine.disk()?)))
    }

    fn disks(&self) -> impl Iterator<Item = &SimDisk> {
        self.member_disks().map(|(_, disk)| disk)
    }

    /// Lists the nodes whose machines are not lost.
    pub(super) fn list_nodes(&self) -> Vec<NodeId> {
        let machines = self.machines.iter();
        let existing = machines.filter(|(_, machine)| machine.disk().is_some());
        existing.map(|(id, _)| *id).collect()
    }

    /// Lists the members of each group that any node knows, without the meta group's learners.
    pub(super) fn list_members(&self) -> BTreeMap<GroupId, Vec<NodeId>> {
        let mut members: BTreeMap<GroupId, BTreeSet<NodeId>> = BTreeMap::new();
        for (group, replica) in self.disks().flat_map(SimDisk::replicas) {
            let Some(conf) = &replica.members else {
                continue;
            };
            let known = members.entry(group).or_default();
            let voters = conf.voters.iter().chain(&conf.voters_outgoing);
            known.extend(voters.copied().map(NodeId));
            if group != GroupId::META {
                let learners = conf.learners.iter().chain(&conf.learners_next);
                known.extend(learners.copied().map(NodeId));
            }
        }
        let members = members.into_iter();
        members
            .map(|(group, members)| (group, members.into_iter().collect()))
            .collect()
    }

    /// Lists the nodes that still have a replica of any shard, as `node remove` sees them.
    pub(super) fn list_shard_holders(&self) -> Vec<NodeId> {
        let has_shard = |disk: &SimDisk| {
            let mut replicas = disk.replicas();
            replicas.any(|(group, r)| group != GroupId::META && r.members.is_some())
        };
        let holders = self.member_disks().filter(|(_, disk)| has_shard(disk));
        holders.map(|(id, _)| id).collect()
    }

    /// Finds a chunk that a checkpoint needs and of which no node has a whole body.
    pub(super) fn find_lost_chunk(&self) -> Option<ChunkName> {
        let checker = self.node_env.checker.borrow();
        let mut needed = checker.needed_chunks();
        let lost = needed.find(|name| {
            // Any member counts, even without the row: the entry may still be in its log only.
            let groups = checker.list_groups_with(name);
            let is_member = |d: &SimDisk| {
                let mut replicas = groups.iter().filter_map(|group| d.replica(*group));
                replicas.any(|r| r.members.is_some())
            };
            !self
                .disks()
                .any(|d| is_member(d) && d.body(name) == Some(Body::Whole))
        });
        lost.copied()
    }

    pub(super) fn describe_copies(&self, name: &ChunkName) -> String {
        let group = self.shard_map().of_chunk(name);
        let copies = self.machines.iter().filter_map(|(id, machine)| {
            let disk = machine.disk()?;
            let applied = disk.replica(group).map(|r| r.applied);
            Some(format!("node {id} at {applied:?} {:?}", disk.body(name)))
        });
        copies.collect::<Vec<_>>().join(", ")
    }

    /// Counts the members that `is_counted` accepts, and that have the newest row and a whole body
    /// of a chunk. If it is in two groups, the lower count applies.
    fn count_copies(
        &self,
        name: &ChunkName,
        is_counted: impl Fn(GroupId, NodeId) -> bool,
    ) -> usize {
        let checker = self.node_env.checker.borrow();
        let count = |group| {
            let holders = (self.member_disks()).filter(|(_, d)| checker.has_copy(group, name, d));
            let members = holders.filter(|(id, _)| checker.mending.is_member(group, *id));
            members.filter(|(id, _)| is_counted(group, *id)).count()
        };
        let groups = checker.list_groups_with(name).into_iter();
        groups.map(count).min().unwrap_or(0)
    }

    /// Whether two other members have a chunk whole.
    pub(super) fn can_damage(&self, node: NodeId, name: &ChunkName) -> bool {
        self.count_copies(name, |_, id| id != node) >= 2
    }

    /// Lists the chunks that two members outside their group's target have whole, each with the
    /// nodes of that target that have a body.
    pub(super) fn list_chunks_of_leavers(&self) -> Vec<(ChunkName, Vec<NodeId>)> {
        let checker = self.node_env.checker.borrow();
        let (cluster, map) = (checker.cluster(), checker.shard_map());
        let targets = Vec::from_iter(cluster.iter().flat_map(placement::targets));
        let list_stayers = |group: GroupId| {
            (targets.get(group.0 as usize)).map_or(&[][..], |target| &target.voters)
        };
        let leaves = |group, id| !list_stayers(group).contains(&id);
        let has_leavers = |group: &GroupId| {
            let members = self
                .machines
                .keys()
                .filter(|id| checker.mending.is_member(*group, **id));
            members.filter(|id| leaves(*group, **id)).count() >= 2
        };
        let moving = Vec::from_iter(map.shard_groups().filter(has_leavers));
        let is_exposed = |name: &ChunkName| {
            moving.contains(&map.of_chunk(name)) && self.count_copies(name, leaves) >= 2
        };
        let add_stayers = |name: ChunkName| {
            let stayers = list_stayers(map.of_chunk(&name));
            let holders = self
                .member_disks()
                .filter(|(_, disk)| disk.body(&name).is_some());
            let ids = holders.map(|(id, _)| id);
            (name, ids.filter(|id| stayers.contains(id)).collect())
        };
        let exposed = checker.recorded_chunks().copied().filter(is_exposed);
        exposed.map(add_stayers).collect()
    }

    /// Whether the cluster can survive the loss of a node: each present or coming list of voters
    /// keeps a majority and at least two, and each recorded chunk has a whole body elsewhere.
    pub(super) fn can_lose(&self, node: NodeId) -> bool {
        let survives = |id: &NodeId| *id != node && self.member_disks().any(|(n, _)| n == *id);
        let keeps_majority = |voters: &[NodeId]| {
            let surviving = voters.iter().filter(|v| survives(v)).count();
            voters.is_empty() || (surviving > voters.len() / 2 && surviving >= 2)
        };
        let replicas = self.disks().flat_map(SimDisk::replicas);
        let mut lists: Vec<Vec<NodeId>> = replicas.flat_map(|(_, r)| list_voters(r)).collect();
        let checker = self.node_env.checker.borrow();
        if let Some(cluster) = checker.cluster() {
            let founders = cluster.layout.iter().flat_map(Layout::list_founders);
            lists.extend(founders.map(|(_, nodes)| nodes.to_vec()));
            lists.extend(placement::targets(&cluster).map(|target| target.voters));
        }
        let mut recorded = checker.recorded_chunks();
        lists.iter().all(|voters| keeps_majority(voters))
            && recorded.all(|name| self.count_copies(name, |_, id| id != node) >= 1)
    }

    /// Checks that every group is on its target nodes, and that each replica is complete.
    pub(super) fn check_converged(&self) -> Result<(), String> {
        let cluster = self.node_env.checker.borrow().cluster();
        let cluster = cluster.ok_or("there is no list of nodes")?;
        for node in &cluster.nodes {
            if !matches!(node.state, NodeState::Active | NodeState::Removed) {
                return Err(format!("node {} is {}", node.id, node.state.name()));
            }
            let running = self.machines.get(&node.id).and_then(Machine::node);
            if node.state == NodeState::Active && running.is_none() {
                return Err(format!("node {} does not run", node.id));
            }
        }
        if !cluster.dead.is_empty() {
            return Err(format!("nodes count as dead: {:?}", cluster.dead));
        }
        let map = self.shard_map();
        if map.is_splitting()
            || (cluster.layout.is_some() && placement::plan_shards(&cluster).is_some())
        {
            return Err(format!("the split does not end: {:?}", cluster.layout));
        }
        for group in map.groups() {
            self.check_group_converged(&cluster, group)?;
        }
        Ok(())
    }

    fn check_group_converged(&self, cluster: &ClusterState, group: GroupId) -> Result<(), String> {
        let target = placement::target(cluster, group);
        let mut leaders = 0;
        for node in self.running_nodes() {
            let id = node.id;
            let is_member = target.voters.contains(&id) || target.learners.contains(&id);
            let status = node.raft.status(group);
            if !is_member {
                // A removed node may never learn of its removal, so it may keep its replicas.
                let is_removed = cluster
                    .node(id)
                    .is_some_and(|n| n.state == NodeState::Removed);
                if status.is_some() && !is_removed {
                    return Err(format!("node {id} still has a replica of group {group}"));
                }
                continue;
            }
            let Some(status) = status else {
                return Err(format!("node {id} has no replica of group {group}"));
            };
            if !has_members(&status, &target.voters, &target.learners) {
                return Err(format!(
                    "node {id} has members {:?} of group {group}, \
                     which should be {target:?}: {:#?}",
                    status.conf,
                    self.statuses(group)
                ));
            }
            self.check_replica_converged(node, group, &status)
                .map_err(|reason| format!("node {id}, group {group}: {reason}"))?;
            leaders += u32::from(status.leads);
        }
        if leaders != 1 {
            return Err(format!("{leaders} nodes lead group {group}"));
        }
        Ok(())
    }

    fn check_replica_converged(
        &self,
        node: &Node,
        group: GroupId,
        status: &GroupStatus,
    ) -> Result<(), String> {
        let checker = self.node_env.checker.borrow();
        checker.check_replica_complete(group, node.raft.disk())?;
        if status.installing || !status.behind.is_empty() {
            return Err(format!("{status:?}"));
        }
        Ok(())
    }

    /// Returns each running node's status of a group.
    fn statuses(&self, group: GroupId) -> Vec<(NodeId, Option<GroupStatus>)> {
        let nodes = self.running_nodes();
        nodes.map(|n| (n.id, n.raft.status(group))).collect()
    }
}

/// Lists the sets of voters whose majority a replica needs, now or after a change in its log.
fn list_voters(replica: &Replica) -> Vec<Vec<NodeId>> {
    let Some(members) = &replica.members else {
        return Vec::new();
    };
    let mut voters: Vec<NodeId> = members.voters().collect();
    let outgoing = members.voters_outgoing.iter().copied().map(NodeId);
    let mut lists = vec![voters.clone(), outgoing.collect()];
    let unapplied = replica.entries.range(replica.applied.next()..);
    for (_, entry) in unapplied.filter(|(_, e)| e.entry_type() == EntryType::EntryConfChangeV2) {
        let change = ConfChangeV2::decode(&*entry.data).expect("leaders propose valid changes");
        for single in change.changes {
            let node = NodeId(single.node_id);
            voters.retain(|voter| *voter != node);
            voters.extend((single.change_type() == ConfChangeType::AddNode).then_some(node));
        }
        lists.push(voters.clone());
    }
    lists
}

/// Whether a group has exactly these members and no membership change in progress.
fn has_members(status: &GroupStatus, voters: &[NodeId], learners: &[NodeId]) -> bool {
    fn sort(nodes: impl Iterator<Item = NodeId>) -> Vec<NodeId> {
        let mut nodes: Vec<NodeId> = nodes.collect();
        nodes.sort_unstable();
        nodes
    }
    sort(status.conf.voters()) == sort(voters.iter().copied())
        && sort(status.conf.learners()) == sort(learners.iter().copied())
        && status.conf.voters_outgoing.is_empty()
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::{ConfChangeSingle, ConfState, Entry};
    use tidepool_store_raft::LogIndex;

    use super::*;

    #[test]
    fn voters_of_a_change_that_waits_in_the_log_count() {
        let changes = [
            (ConfChangeType::AddNode, 6),
            (ConfChangeType::RemoveNode, 5),
        ];
        let changes = changes.map(|(kind, node_id)| ConfChangeSingle {
            change_type: kind as i32,
            node_id,
        });
        let change = ConfChangeV2 {
            changes: changes.to_vec(),
            ..ConfChangeV2::default()
        };
        let entry = Entry {
            entry_type: EntryType::EntryConfChangeV2 as i32,
            data: change.encode_to_vec(),
            ..Entry::default()
        };
        let mut replica = Replica::default();
        replica.members = Some(ConfState::from((vec![3, 4, 5], vec![6])));
        replica.entries.insert(LogIndex(1), entry);
        let lists = list_voters(&replica);
        for voters in [[3, 4, 5], [3, 4, 6]] {
            assert!(lists.contains(&voters.map(NodeId).to_vec()), "{lists:?}");
        }
    }
}
