//! Spreads the replicas of shards evenly over the nodes, with few moves.
//!
//! `placement` calls it for a cluster with a layout. Commands store its result, so every release
//! must compute the same one.

use std::cmp::Reverse;

use tidepool_proto::NodeId;

use crate::cluster::NodeRecord;

/// The nodes of each shard, by their positions in `nodes`.
struct Balance<'a> {
    nodes: &'a [&'a NodeRecord],
    holders: Vec<Vec<usize>>,
    /// The number of replicas on each node.
    loads: Vec<usize>,
}

/// Returns `replicas` of the `active` nodes for each shard. A shard keeps its `present` nodes
/// unless a move spreads it over more zones, or evens out the numbers of replicas.
pub(crate) fn balance_replicas(
    present: &[Vec<NodeId>],
    active: &[&NodeRecord],
    replicas: usize,
) -> Vec<Vec<NodeId>> {
    let find = |id: &NodeId| active.iter().position(|node| node.id == *id);
    let holders = present.iter();
    let mut balance = Balance {
        nodes: active,
        holders: (holders.map(|ids| ids.iter().filter_map(find).collect())).collect(),
        loads: vec![0; active.len()],
    };
    for node in balance.holders.iter().flatten() {
        balance.loads[*node] += 1;
    }
    for shard in 0..present.len() {
        while balance.holders[shard].len() < replicas.min(active.len()) {
            balance.add_replica(shard);
        }
    }
    // Each move lowers the number of shared zones, or keeps it and lowers the spread of the loads.
    while balance.move_replica() {}
    let name = |shard: &Vec<usize>| shard.iter().map(|node| active[*node].id).collect();
    balance.holders.iter().map(name).collect()
}

impl Balance<'_> {
    /// Counts the `others` that are in the zone of a node.
    fn count_neighbours(&self, node: usize, others: &[usize]) -> usize {
        let zone = &self.nodes[node].zone;
        let is_neighbour = |other: &&usize| !zone.is_empty() && self.nodes[**other].zone == *zone;
        others.iter().filter(is_neighbour).count()
    }

    /// Chooses the best node to join `others` in a shard.
    fn choose_node(&self, shard: usize, others: &[usize]) -> Option<usize> {
        // Ties rotate with the shard, so that the same three nodes do not always go together.
        let count = self.nodes.len();
        let candidates = (0..count).map(|i| (i + shard) % count);
        candidates
            .filter(|node| !others.contains(node))
            .min_by_key(|node| (self.count_neighbours(*node, others), self.loads[*node]))
    }

    fn add_replica(&mut self, shard: usize) {
        if let Some(node) = self.choose_node(shard, &self.holders[shard]) {
            self.holders[shard].push(node);
            self.loads[node] += 1;
        }
    }

    /// Moves one replica, from the fullest node that has one to give. Returns false if none helps.
    fn move_replica(&mut self) -> bool {
        let shards = self.holders.iter().enumerate();
        let mut replicas: Vec<(usize, usize)> = shards
            .flat_map(|(shard, nodes)| nodes.iter().map(move |node| (shard, *node)))
            .collect();
        replicas.sort_by_key(|(_, node)| Reverse(self.loads[*node]));
        for (shard, from) in replicas {
            let mut others = self.holders[shard].clone();
            others.retain(|node| *node != from);
            let Some(to) = self.choose_node(shard, &others) else {
                continue;
            };
            let present = (self.count_neighbours(from, &others), self.loads[from] - 1);
            if (self.count_neighbours(to, &others), self.loads[to]) < present {
                others.push(to);
                self.holders[shard] = others;
                self.loads[from] -= 1;
                self.loads[to] += 1;
                return true;
            }
        }
        false
    }
}
