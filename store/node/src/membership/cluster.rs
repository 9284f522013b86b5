//! The list of nodes as this node knows it, and requests that read or change it.
//!
//! Every node applies the meta group and reads the list from its own state, which may be slightly
//! old. A node without that state uses the addresses it got when it joined.
//!
//! The API, the server, `join` and `member` use it.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use tidepool_proto::cluster::{self, NodeState};
use tidepool_proto::wire::{request, response};
use tidepool_proto::{ErrorKind, GroupId, NodeId};
use tidepool_store_raft::GroupStatus;
use tidepool_store_state_machine::{ClusterState, keys, op, placement};

use crate::context::NodeContext;
use crate::error::StoreError;
use crate::membership::caller::Caller;
use crate::request_error::RequestError;
use crate::storage::files;

const SEEDS_FILE: &str = "seeds.json";

/// Loads the list of nodes, or `None` if this node has not applied one yet.
pub(crate) fn load_state(context: &NodeContext) -> Result<Option<ClusterState>, RequestError> {
    let row = context.db.get_state(GroupId::META, &keys::cluster())?;
    Ok(row.map(|bytes| ClusterState::decode(&bytes)).transpose()?)
}

/// Lists the members of the cluster, including this node.
pub(crate) fn list_members(context: &NodeContext) -> Result<Vec<cluster::NodeInfo>, RequestError> {
    let Some(state) = load_state(context)? else {
        return Ok(context.seeds.clone());
    };
    let members = state
        .nodes
        .into_iter()
        .filter(|n| n.state != NodeState::Removed);
    Ok(members
        .map(|n| cluster::NodeInfo {
            id: n.id.0,
            addr: n.addr,
            zone: n.zone,
            state: n.state.code(),
        })
        .collect())
}

/// Lists the ids and addresses of the other members.
pub(crate) fn list_others(
    context: &NodeContext,
) -> Result<Vec<(NodeId, SocketAddr)>, RequestError> {
    let members = list_members(context)?.into_iter();
    Ok(members
        .map(|n| (NodeId(n.id), n.addr))
        .filter(|(id, _)| *id != context.node_id)
        .filter_map(|(id, addr)| Some((id, addr.parse().ok()?)))
        .collect())
}

/// Checks that the caller is a member. Returns its node id.
pub(crate) fn admit_node(context: &NodeContext, caller: &Caller) -> Result<NodeId, String> {
    let Some(node) = caller.node() else {
        return Err(format!("{} is not a store node", caller.name));
    };
    let Ok(Some(state)) = load_state(context) else {
        // The certificate is valid, and without a list nobody is known to be removed.
        return Ok(node);
    };
    match state.node(node) {
        Some(n) if n.state == NodeState::Removed => {
            Err(format!("node {node} was removed from the cluster"))
        }
        Some(_) => Ok(node),
        // The node joined after this list was made.
        None if node >= state.next_node => Ok(node),
        None => Err(format!("node {node} is not a member of this cluster")),
    }
}

/// Describes the nodes and groups as this node knows them.
pub(crate) fn describe_topology(context: &NodeContext) -> Result<response::Op, RequestError> {
    let state = load_state(context)?;
    let statuses = context.driver.statuses();
    let map = context.shard_map.get();
    let mut groups = Vec::with_capacity(map.groups().len());
    let mut targets = state.iter().flat_map(placement::targets);
    for group in map.groups() {
        let target = targets.next().unwrap_or_default();
        let status = statuses.iter().find(|s| s.group == group);
        groups.push(cluster::GroupInfo {
            group: group.0,
            targets: target.voters.iter().map(|node| node.0).collect(),
            ..status.map(GroupStatus::describe).unwrap_or_default()
        });
    }
    let mut nodes = list_members(context)?;
    if context.is_removed.load(Relaxed) {
        // That tells clients to ask another node: this list is outdated, and will stay so.
        nodes.retain(|node| node.id != context.node_id.0);
    }
    Ok(response::Op::Topology(cluster::Topology {
        cluster: context.cluster_id.clone(),
        shards: context.shard_map.shards(),
        node: context.node_id.0,
        nodes,
        groups,
        connected: Vec::from_iter(context.peers.connected().iter().map(|node| node.0)),
        chunk_shards: if map.is_split() {
            map.chunk_shards()
        } else {
            0
        },
    }))
}

/// Changes the state of a node. Removing a node that still has replicas of shards needs `r.dead`.
pub(crate) async fn change_node(
    context: &Arc<NodeContext>,
    r: request::ChangeNode,
) -> Result<response::Op, RequestError> {
    let state = NodeState::of(r.state)
        .ok_or_else(|| RequestError::invalid(format!("unknown node state {}", r.state)))?;
    if state == NodeState::Removed && !r.dead {
        let groups = find_groups_on(context, NodeId(r.node)).await?;
        if !groups.is_empty() {
            let text = format!(
                "node {} still has replicas of {} groups: drain it first, or say that it is dead",
                r.node,
                groups.len()
            );
            return Err(RequestError::new(ErrorKind::Conflict, text));
        }
    }
    let set = op::Op::SetNode(op::SetNode {
        node: r.node,
        state: r.state,
        ..Default::default()
    });
    context.propose(GroupId::META, set).await?;
    Ok(response::Op::Done(response::Done {}))
}

/// Finds the shards that have a replica on a node. Includes shards whose leader did not answer.
async fn find_groups_on(
    context: &Arc<NodeContext>,
    node: NodeId,
) -> Result<Vec<GroupId>, RequestError> {
    let mut unknown: Vec<GroupId> = context.shard_map.shard_groups().collect();
    let mut found = Vec::new();
    for member in list_members(context)? {
        let member = NodeId(member.id);
        let answer = if member == context.node_id {
            describe_topology(context)
        } else {
            let query = request::Op::Topology(request::TopologyRequest {});
            context
                .client
                .call_node(member, query)
                .await
                .map_err(RequestError::from)
        };
        let Ok(response::Op::Topology(topology)) = answer else {
            continue;
        };
        for group in topology.groups {
            // A replica that has left its group stays until it has handed its bodies over.
            if group.here && member == node {
                found.push(GroupId(group.group));
            }
            // Only the leader knows the current members for certain.
            if group.here && group.leader == topology.node {
                let id = GroupId(group.group);
                unknown.retain(|g| *g != id);
                if group.voters.contains(&node.0) || group.learners.contains(&node.0) {
                    found.push(id);
                }
            }
        }
    }
    // Every member has a replica of the meta group, even a drained one.
    found.retain(|g| *g != GroupId::META);
    found.extend(unknown);
    found.sort_unstable();
    found.dedup();
    Ok(found)
}

/// Saves the members that a new node got when it joined.
pub(crate) fn save_seeds(data: &Path, nodes: &[cluster::NodeInfo]) -> Result<(), StoreError> {
    let list: Vec<(u64, &str)> = nodes.iter().map(|n| (n.id, n.addr.as_str())).collect();
    let text = serde_json::to_vec(&list).map_err(|e| StoreError::Config(e.to_string()))?;
    files::write_atomic(&data.join(SEEDS_FILE), &text, 0o600)
}

/// Loads the members that this node got when it joined. A first node has none.
pub(crate) fn load_seeds(data: &Path) -> Result<Vec<cluster::NodeInfo>, StoreError> {
    let path = data.join(SEEDS_FILE);
    let bytes = match std::fs::read(&path) {
        Ok(bytes) => bytes,
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(e) => return Err(StoreError::io(path, e)),
    };
    let list: Vec<(u64, String)> = serde_json::from_slice(&bytes)
        .map_err(|e| StoreError::Damaged(format!("{} is damaged: {e}", path.display())))?;
    let node = |(id, addr)| cluster::NodeInfo {
        id,
        addr,
        zone: String::new(),
        state: NodeState::Active.code(),
    };
    Ok(list.into_iter().map(node).collect())
}
