//! Chooses the members and the preferred leader of each raft group.
//!
//! The `membership` module of a store node computes the targets for its raft core.
//!
//! Placement is a pure function of the node list, so all nodes with the same list agree. It uses
//! rendezvous hashing: each node has a score for each group, and the nodes with the highest scores
//! are its voters. A node that joins or leaves moves only its own shard replicas. Replicas spread
//! over zones first.
//!
//! Scores leave some of many nodes with twice the replicas of others. So a cluster with a layout
//! stores the nodes of each shard, and [`rebalance`] changes them together with the node list.
//!
//! Leaders are balanced group by group: the preferred leader is the voter that leads the fewest
//! groups so far. Scores alone would leave one of three nodes with half of sixteen groups.
//!
//! `store/raft` changes the members of a group step by step; see
//! `docs/design/13-group-membership.md`.

use std::collections::{BTreeMap, BTreeSet};

use tidepool_proto::cluster::NodeState;
use tidepool_proto::{GroupId, NodeId};

use crate::balance::balance_replicas;
use crate::cluster::{ClusterState, NodeRecord};

/// Replicas of a shard, if the cluster has enough nodes.
pub const REPLICAS: usize = 3;
/// Voters of the meta group, if the cluster has enough nodes.
pub const META_VOTERS: usize = 5;

/// The members that a group should have.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Target {
    /// The preferred leader first.
    pub voters: Vec<NodeId>,
    /// Every other node that is not removed, for the meta group. Empty for shards.
    pub learners: Vec<NodeId>,
}

/// Returns the target of one group, or an empty one if no node is active. For several groups call
/// [`targets`] once: it costs the same.
pub fn target(state: &ClusterState, group: GroupId) -> Target {
    targets(state).nth(group.0 as usize).unwrap_or_default()
}

/// Returns the targets of all groups in order, the meta group first.
pub fn targets(state: &ClusterState) -> impl Iterator<Item = Target> {
    let mut leads: BTreeMap<NodeId, usize> = BTreeMap::new();
    let shards = list_holders(state).into_iter().map(|voters| Target {
        voters,
        learners: Vec::new(),
    });
    let groups = std::iter::once(choose_members(state, GroupId::META)).chain(shards);
    groups.map(move |mut target| {
        let led = |n: &NodeId| leads.get(n).copied().unwrap_or(0);
        let first = target.voters.iter().enumerate().min_by_key(|(_, n)| led(n));
        if let Some((at, leader)) = first {
            *leads.entry(*leader).or_default() += 1;
            // Move the leader to the front; the others keep their order.
            target.voters[..=at].rotate_right(1);
        }
        target
    })
}

/// Lists the nodes of each shard.
pub(crate) fn list_holders(state: &ClusterState) -> Vec<Vec<NodeId>> {
    let Some(layout) = &state.layout else {
        let groups = (1..=state.shards).map(GroupId);
        return groups.map(|g| choose_members(state, g).voters).collect();
    };
    let active = state.active_nodes();
    let ids: BTreeSet<NodeId> = active.iter().map(|node| node.id).collect();
    let fits = |nodes: &Vec<NodeId>| {
        nodes.len() == REPLICAS.min(ids.len()) && nodes.iter().all(|node| ids.contains(node))
    };
    if layout.holders.iter().all(fits) {
        return layout.holders.clone();
    }
    // No command has made this list of nodes, so the layout does not know it.
    balance_replicas(&layout.holders, &active, REPLICAS)
}

/// Adapts the stored nodes of the shards to the list of nodes.
pub(crate) fn rebalance(state: &mut ClusterState) {
    if let Some(mut layout) = state.layout.take() {
        layout.holders = balance_replicas(&layout.holders, &state.active_nodes(), REPLICAS);
        state.layout = Some(layout);
    }
}

/// Sets the state of a node, and adapts the stored nodes of the shards.
pub(crate) fn change_state(state: &mut ClusterState, id: NodeId, new: NodeState) {
    for node in state.nodes.iter_mut().filter(|node| node.id == id) {
        node.state = new;
    }
    rebalance(state);
}

/// Returns the number of shards that a cluster should ask for with `AddShards`, if it should ask:
/// at least one for each active node, so that each node has three replicas or more.
pub fn plan_shards(state: &ClusterState) -> Option<u32> {
    let (nodes, map) = (state.active_nodes().len(), state.shard_map()?);
    if nodes <= REPLICAS || map.is_splitting() {
        return None;
    }
    let mut shards = map.chunk_shards();
    while (shards as usize) < nodes {
        shards *= 2;
    }
    (state.layout.is_none() || shards > map.chunk_shards()).then_some(shards)
}

fn choose_members(state: &ClusterState, group: GroupId) -> Target {
    let active = state.active_nodes();
    if group != GroupId::META {
        return Target {
            voters: choose_nodes(&active, group, REPLICAS),
            learners: Vec::new(),
        };
    }
    // Four voters tolerate no more failures than three. Two nodes both vote, to keep two copies.
    let wanted = match active.len() {
        n if n >= META_VOTERS => META_VOTERS,
        4 => 3,
        n => n,
    };
    let voters = choose_nodes(&active, group, wanted);
    let learners = state
        .nodes
        .iter()
        .filter(|n| n.state != NodeState::Removed && !voters.contains(&n.id))
        .map(|n| n.id)
        .collect();
    Target { voters, learners }
}

fn choose_nodes(active: &[&NodeRecord], group: GroupId, wanted: usize) -> Vec<NodeId> {
    let mut order: Vec<&NodeRecord> = active.to_vec();
    order.sort_by_key(|n| (std::cmp::Reverse(score(n.id, group)), n.id));
    let mut chosen: Vec<NodeId> = Vec::with_capacity(wanted);
    // Each pass takes the best remaining node of each zone. A node without a zone counts as a zone
    // of its own.
    while chosen.len() < wanted {
        let mut used = BTreeSet::new();
        let before = chosen.len();
        for node in &order {
            if chosen.len() < wanted
                && !chosen.contains(&node.id)
                && (node.zone.is_empty() || used.insert(node.zone.as_str()))
            {
                chosen.push(node.id);
            }
        }
        if chosen.len() == before {
            break;
        }
    }
    chosen
}

/// Mixes both numbers with splitmix64, so that every bit of the score depends on every input bit.
fn score(node: NodeId, group: GroupId) -> u64 {
    let mix = |mut z: u64| {
        z = z.wrapping_add(0x9e37_79b9_7f4a_7c15);
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    };
    mix(mix(node.0) ^ u64::from(group.0).rotate_left(32))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(zones: &[&str]) -> ClusterState {
        let nodes = zones.iter().enumerate().map(|(i, zone)| NodeRecord {
            id: NodeId(i as u64 + 1),
            addr: format!("10.0.0.{i}:1"),
            zone: (*zone).to_owned(),
            state: NodeState::Active,
            key: [i as u8; 32],
        });
        ClusterState {
            shards: 64,
            next_node: NodeId(zones.len() as u64 + 1),
            nodes: nodes.collect(),
            ..ClusterState::default()
        }
    }

    #[test]
    fn replicas_spread_over_zones_first() {
        let state = cluster(&["a", "a", "a", "b", "b", "c"]);
        for group in (1..=64).map(GroupId) {
            let voters = target(&state, group).voters;
            assert_eq!(voters.len(), 3);
            let zones: BTreeSet<_> = voters
                .iter()
                .map(|v| state.nodes[v.0 as usize - 1].zone.as_str())
                .collect();
            assert_eq!(zones.len(), 3, "{group}: {voters:?}");
        }
        // With fewer zones than replicas there are still three replicas, on different nodes.
        let state = cluster(&["a", "a", "a", "b"]);
        for group in (1..=64).map(GroupId) {
            let voters: BTreeSet<_> = target(&state, group).voters.into_iter().collect();
            assert!(
                voters.len() == 3 && voters.contains(&NodeId(4)),
                "{voters:?}"
            );
        }
    }

    #[test]
    fn new_node_moves_only_its_own_share() {
        let before = cluster(&["", "", "", ""]);
        let after = cluster(&["", "", "", "", ""]);
        let (mut gained, mut moved) = (0, 0);
        let mut leads = [0; 6];
        for group in (1..=64).map(GroupId) {
            let old: BTreeSet<_> = target(&before, group).voters.into_iter().collect();
            let list = target(&after, group).voters;
            leads[list[0].0 as usize] += 1;
            let new: BTreeSet<_> = list.into_iter().collect();
            gained += usize::from(new.contains(&NodeId(5)));
            moved += new.difference(&old).count();
        }
        assert_eq!(gained, moved);
        assert!((20..60).contains(&gained), "{gained}");
        assert!(
            leads[1..].iter().all(|n| (11..=15).contains(n)),
            "{leads:?}"
        );
    }

    #[test]
    fn leaders_spread_evenly_over_nodes() {
        for nodes in 1..=7 {
            for shards in [1, 3, 16, 255] {
                let mut state = cluster(&vec![""; nodes]);
                state.shards = shards;
                let mut leads = vec![0usize; nodes];
                let all: Vec<Target> = targets(&state).collect();
                assert_eq!(all.len(), shards as usize + 1);
                for (group, list) in (0..).map(GroupId).zip(all) {
                    leads[list.voters[0].0 as usize - 1] += 1;
                    assert_eq!(target(&state, group), list);
                    let same: BTreeSet<_> =
                        choose_members(&state, group).voters.into_iter().collect();
                    assert_eq!(same, list.voters.into_iter().collect());
                }
                let (least, most) = (leads.iter().min(), leads.iter().max());
                let apart = most.unwrap() - least.unwrap();
                assert!(apart <= 1 + usize::from(nodes > REPLICAS), "{leads:?}");
            }
        }
        let mut none = cluster(&[""]);
        none.nodes[0].state = NodeState::Draining;
        assert_eq!(target(&none, GroupId(1)), Target::default());
        assert_eq!(target(&none, GroupId(65)), Target::default());
    }

    #[test]
    fn meta_group_includes_every_node_that_is_not_removed() {
        let mut state = cluster(&["", "", "", "", "", "", ""]);
        state.nodes[6].state = NodeState::Joining;
        state.nodes[5].state = NodeState::Removed;
        state.nodes[4].state = NodeState::Draining;
        let t = target(&state, GroupId::META);
        assert_eq!(t.voters.len(), 3);
        let mut all: Vec<NodeId> = t.voters.iter().chain(&t.learners).copied().collect();
        all.sort_unstable();
        assert_eq!(all, [1, 2, 3, 4, 5, 7].map(NodeId));
        assert!(!t.voters.contains(&NodeId(5)) && !t.voters.contains(&NodeId(7)));
        for (nodes, voters) in [(1, 1), (2, 2), (3, 3), (4, 3), (5, 5), (6, 5)] {
            let state = cluster(&vec![""; nodes]);
            assert_eq!(target(&state, GroupId::META).voters.len(), voters);
        }
    }
}
