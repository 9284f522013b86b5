//! The redundancy of the store: what it lacks now, and what it would lack without a node.
//!
//! The command line warns with these texts before a drain, and a host shows them in its status.

use std::collections::BTreeSet;

use tidepool_proto::NodeId;
use tidepool_proto::api::health::{Condition, ConditionKind};
use tidepool_proto::api::store::StoreNode;
use tidepool_proto::cluster::{NodeState, Topology};
use tidepool_store_state_machine::placement::REPLICAS;

/// Returns a warning for each way in which the store is less safe without a node.
pub fn foresee_departure(nodes: &[StoreNode], leaving: NodeId) -> Vec<String> {
    let is_active = |node: &&StoreNode| node.state == NodeState::Active.name();
    let before: Vec<&StoreNode> = nodes.iter().filter(is_active).collect();
    let mut after = before.clone();
    after.retain(|node| node.id != leaving);
    // The store refuses to let its last node go.
    if after.len() == before.len() || after.is_empty() {
        return Vec::new();
    }
    let mut warnings = Vec::new();
    if after.len() < REPLICAS {
        let risk = match after.len() {
            1 => "its loss then loses everything",
            _ => "the loss of either remaining node then stops the store",
        };
        warnings.push(format!(
            "without node {leaving}, the copies of the data fall from {} to {}: {risk}; let \
             another machine join first",
            before.len(),
            after.len()
        ));
    } else if count_zones(&after) < count_zones(&before).min(REPLICAS) {
        warnings.push(format!(
            "without node {leaving}, the zones that hold each shard fall from {} to {}: the loss \
             of one zone can then stop the store",
            count_zones(&before),
            count_zones(&after)
        ));
    }
    let silent = after.iter().filter(|node| !node.reachable);
    warnings.extend(silent.map(|node| {
        format!(
            "node {} does not respond, so shards that move to it keep fewer living copies",
            node.id
        )
    }));
    warnings
}

/// A node without a zone is a zone of its own.
fn count_zones(nodes: &[&StoreNode]) -> usize {
    let zones = nodes.iter().map(|node| {
        let own = node.zone.is_empty().then_some(node.id);
        (node.zone.as_str(), own)
    });
    zones.collect::<BTreeSet<_>>().len()
}

/// Returns a condition for each node that is silent, and one if the others are too few. `copies` is
/// the lowest number of living voters in any group, if it is known.
pub fn describe_dangers(
    topology: &Topology,
    silent: &[NodeId],
    copies: Option<usize>,
) -> Vec<Condition> {
    let is_silent = |id: u64| silent.contains(&NodeId(id));
    let silent_nodes = topology.nodes.iter().filter(|node| is_silent(node.id));
    let mut conditions: Vec<Condition> = silent_nodes
        .map(|node| {
            ConditionKind::NodeSilent.raise(
                format!("store node {}", node.id),
                format!("store node {} at {} does not respond", node.id, node.addr),
                format!(
                    "start it again; if it is lost for good, run `tidepool host replace NAME`, or \
                     `tidepool node replace {}` for a separate store",
                    node.id
                ),
            )
        })
        .collect();
    let lacks_majority = |voters: &[u64]| {
        !voters.is_empty() && voters.iter().filter(|id| is_silent(**id)).count() * 2 >= voters.len()
    };
    let is_active = |state: u32| state == NodeState::Active.code();
    let active = topology.nodes.iter().filter(|n| is_active(n.state)).count();
    let wanted = active.min(REPLICAS);
    if topology.groups.iter().any(|g| lacks_majority(&g.voters)) {
        conditions.push(ConditionKind::StoreUnavailable.raise(
            "",
            "the store has lost its majority",
            "start the other machines, or if they are lost for good, see `tidepool-store refound \
             --help`",
        ));
    } else if active == 2 {
        conditions.push(ConditionKind::TooFewReplicas.raise(
            "",
            "the store has two active nodes, and stops if either is lost",
            "let a third one join",
        ));
    } else if let Some(copies) = copies.filter(|copies| *copies < wanted) {
        let message = match copies {
            0 => "a shard of the store has no leader that responds".to_owned(),
            _ => format!("some data has {copies} of its {wanted} copies on nodes that respond"),
        };
        let remedy = "bring silent nodes back or replace them; after a change of nodes, wait while \
                      `tidepool node list` shows replicas moving";
        conditions.push(ConditionKind::TooFewReplicas.raise("", message, remedy));
    }
    conditions
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes_in(zones: &[&str]) -> Vec<StoreNode> {
        let nodes = (1..).zip(zones).map(|(id, zone)| StoreNode {
            id: NodeId(id),
            zone: (*zone).to_owned(),
            state: "active".into(),
            reachable: true,
            ..StoreNode::default()
        });
        nodes.collect()
    }

    #[test]
    fn departure_warns_only_if_copies_or_zones_fall() {
        let warn = |nodes: &[StoreNode]| foresee_departure(nodes, NodeId(1)).join("\n");
        assert!(warn(&nodes_in(&["", "", ""])).contains("copies of the data fall from 3 to 2"));
        assert!(warn(&nodes_in(&["", ""])).contains("from 2 to 1"));
        assert!(warn(&nodes_in(&["a", "b", "c", "c"])).contains("zones"));
        assert_eq!(warn(&nodes_in(&["c", "b", "a", "c"])), "");
        let mut four = nodes_in(&["", "", "", ""]);
        assert_eq!(warn(&four), "");
        four[3].reachable = false;
        assert!(warn(&four).contains("node 4 does not respond"));
        four[3].state = "draining".into();
        assert!(warn(&four).contains("from 3 to 2"));
    }
}
