//! [`ClusterMap`]: the nodes of a cluster, and the members and leader of each group.
//!
//! The map may be outdated. A node that gets a request by mistake says so, and the router corrects
//! the map.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;

use tidepool_proto::cluster::{self, NodeState};
use tidepool_proto::{GroupId, NodeId};
use tidepool_store_state_machine::ShardMap;

/// A client's view of the cluster.
#[derive(Debug, Clone)]
pub(crate) struct ClusterMap {
    pub(crate) shards: ShardMap,
    nodes: BTreeMap<NodeId, KnownNode>,
    groups: HashMap<GroupId, KnownGroup>,
}

#[derive(Debug, Clone)]
struct KnownNode {
    addr: SocketAddr,
    zone: String,
}

#[derive(Debug, Clone, Default)]
struct KnownGroup {
    leader: Option<NodeId>,
    members: Vec<NodeId>,
}

impl ClusterMap {
    /// Builds a map from a node's reply. The replying node keeps the address at which it was
    /// reached, whatever address it reports. Returns `None` if the number of shards is invalid.
    pub(crate) fn from_topology(
        topology: &cluster::Topology,
        answered_at: SocketAddr,
    ) -> Option<Self> {
        let mut nodes = BTreeMap::new();
        for node in &topology.nodes {
            if NodeState::of(node.state) == Some(NodeState::Removed) {
                continue;
            }
            let addr = if node.id == topology.node {
                answered_at
            } else {
                match node.addr.parse() {
                    // Otherwise the replying node has taken over that address.
                    Ok(addr) if addr != answered_at => addr,
                    _ => continue,
                }
            };
            let zone = node.zone.clone();
            nodes.insert(NodeId(node.id), KnownNode { addr, zone });
        }
        let groups = topology.groups.iter().map(|g| {
            // `voters` is empty if the replying node has no replica of the group. The best guess is
            // then `targets`: the nodes that should have one.
            let members = if g.voters.is_empty() {
                &g.targets
            } else {
                &g.voters
            };
            let group = KnownGroup {
                leader: NodeId::read_optional(g.leader),
                members: members.iter().copied().map(NodeId).collect(),
            };
            (GroupId(g.group), group)
        });
        Some(Self {
            shards: ShardMap::new(topology.shards)?
                .with_founded(topology.chunk_shards.max(topology.shards))?
                .settled(),
            groups: groups.collect(),
            nodes,
        })
    }

    /// Copies leaders from an older map for the groups whose leader this one does not know.
    pub(crate) fn keep_leaders(&mut self, old: &ClusterMap) {
        for (id, group) in &mut self.groups {
            if group.leader.is_none()
                && let Some(old_group) = old.groups.get(id)
            {
                group.leader = old_group.leader;
            }
        }
    }

    pub(crate) fn addr(&self, node: NodeId) -> Option<SocketAddr> {
        self.nodes.get(&node).map(|p| p.addr)
    }

    pub(crate) fn node_at(&self, addr: SocketAddr) -> Option<NodeId> {
        let at = self.nodes.iter().find(|(_, p)| p.addr == addr);
        at.map(|(id, _)| *id)
    }

    pub(crate) fn zone(&self, node: NodeId) -> &str {
        self.nodes.get(&node).map_or("", |p| p.zone.as_str())
    }

    /// Returns the ids of all nodes.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.nodes.keys().copied()
    }

    pub(crate) fn is_single(&self) -> bool {
        self.nodes.len() < 2
    }

    /// Returns the leader of a group if the map knows that node.
    pub(crate) fn leader(&self, group: GroupId) -> Option<NodeId> {
        let leader = self.groups.get(&group)?.leader;
        leader.filter(|node| self.nodes.contains_key(node))
    }

    pub(crate) fn members(&self, group: GroupId) -> &[NodeId] {
        self.groups.get(&group).map_or(&[], |g| &g.members)
    }

    /// Sets the leader of a group, or none. Returns false if the map does not know that node.
    pub(crate) fn set_leader(&mut self, group: GroupId, leader: Option<NodeId>) -> bool {
        self.groups.entry(group).or_default().leader = leader;
        leader.is_none_or(|node| self.nodes.contains_key(&node))
    }

    /// Marks the groups that a node leads as leaderless.
    pub(crate) fn forget_leader(&mut self, node: NodeId) {
        for group in self.groups.values_mut() {
            if group.leader == Some(node) {
                group.leader = None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn map_resolves_leaders_members_and_addresses() {
        let node = |id: u64, addr: &str, state: NodeState| cluster::NodeInfo {
            id,
            addr: addr.into(),
            zone: format!("z{id}"),
            state: state.code(),
        };
        let t = cluster::Topology {
            cluster: "c".into(),
            shards: 2,
            chunk_shards: 0,
            connected: Vec::new(),
            node: 2,
            nodes: vec![
                node(1, "10.0.0.1:1", NodeState::Active),
                node(2, "0.0.0.0:1", NodeState::Active),
                node(3, "10.0.0.3:1", NodeState::Removed),
            ],
            groups: vec![
                cluster::GroupInfo {
                    group: 1,
                    leader: 1,
                    voters: vec![1, 2],
                    ..Default::default()
                },
                cluster::GroupInfo {
                    group: 2,
                    targets: vec![2, 3],
                    ..Default::default()
                },
            ],
        };
        let asked = "192.0.2.1:9".parse().unwrap();
        let [one, two] = [1, 2].map(NodeId);
        let [first, second] = [1, 2].map(GroupId);
        let mut map = ClusterMap::from_topology(&t, asked).unwrap();
        assert_eq!(map.addr(two), Some(asked));
        assert_eq!((map.leader(first), map.leader(second)), (Some(one), None));
        assert_eq!(map.members(second), [2, 3].map(NodeId));
        assert_eq!(map.nodes().collect::<Vec<_>>(), [one, two]);
        assert!(!map.set_leader(second, Some(NodeId(3))) && map.leader(second).is_none());
        assert!(map.set_leader(second, Some(one)));
        map.forget_leader(one);
        assert!(map.leader(first).is_none() && map.leader(second).is_none());
        let mut newer = ClusterMap::from_topology(&t, asked).unwrap();
        newer.set_leader(first, None);
        map.set_leader(first, Some(two));
        newer.keep_leaders(&map);
        assert_eq!(newer.leader(first), Some(two));
        let moved = ClusterMap::from_topology(&t, "10.0.0.1:1".parse().unwrap()).unwrap();
        assert_eq!((moved.addr(one), moved.leader(first)), (None, None));
        assert!(ClusterMap::from_topology(&cluster::Topology::default(), asked).is_none());
    }
}
