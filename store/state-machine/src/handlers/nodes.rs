//! Nodes of the cluster and the tokens they join with.
//!
//! A node id is never reused, because a new node lacks the votes and the log of the old one.

use tidepool_proto::cluster::{MAX_ADDR, MAX_NODES, MAX_ZONE, NodeState};
use tidepool_proto::wire::array;
use tidepool_proto::{ErrorKind, NodeId};

use super::{HandlerResult, accept, accept_unchanged, check_len, refuse};
use crate::cluster::{ClusterState, Death, MAX_TOKENS, NodeRecord, TokenRecord};
use crate::command::op;
use crate::keys;
use crate::kv::{KvRead, Write};
use crate::placement;
use crate::refusal::Refusal;
use crate::reply::Reply;
use crate::shard::ShardMap;

fn check_location(addr: &str, zone: &str) -> Result<(), Refusal> {
    check_len(addr.len(), MAX_ADDR, "an address")?;
    check_len(zone.len(), MAX_ZONE, "a zone")?;
    if addr.parse::<std::net::SocketAddr>().is_err() {
        return refuse(
            ErrorKind::Invalid,
            format!("invalid address {addr:?}; use IP:PORT"),
        );
    }
    if !zone
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
    {
        return refuse(
            ErrorKind::Invalid,
            format!("invalid zone {zone:?}; use letters, digits, '-', '_' and '.'"),
        );
    }
    Ok(())
}

pub(super) fn load_cluster(state: &dyn KvRead) -> Result<ClusterState, Refusal> {
    match ClusterState::load(state)? {
        Some(cluster) => Ok(cluster),
        None => refuse(
            ErrorKind::Unavailable,
            "the cluster is not initialised yet; try again",
        ),
    }
}

pub(super) fn save_cluster(reply: Reply, cluster: &ClusterState) -> HandlerResult {
    let put = Write::Put {
        key: keys::cluster(),
        value: cluster.encode(),
    };
    accept(reply, vec![put])
}

/// Writes the record of a new cluster with its first node. A second call changes nothing.
pub(crate) fn init_cluster(state: &dyn KvRead, c: &op::InitCluster) -> HandlerResult {
    if ClusterState::load(state)?.is_some() {
        return accept_unchanged(Reply::Done);
    }
    check_location(&c.addr, &c.zone)?;
    let Some(node) = NodeId::read_optional(c.node).filter(|_| ShardMap::new(c.shards).is_some())
    else {
        return refuse(
            ErrorKind::Invalid,
            format!(
                "cannot initialise a cluster with {} shards and node id {}",
                c.shards, c.node
            ),
        );
    };
    let cluster = ClusterState {
        shards: c.shards,
        next_node: node.next(),
        nodes: vec![NodeRecord {
            id: node,
            addr: c.addr.clone(),
            zone: c.zone.clone(),
            state: NodeState::Active,
            key: [0; 32],
        }],
        ..ClusterState::default()
    };
    save_cluster(Reply::Done, &cluster)
}

pub(crate) fn add_token(state: &dyn KvRead, c: &op::AddToken, now_ms: u64) -> HandlerResult {
    let mut cluster = load_cluster(state)?;
    let id = array::<16>(&c.id, "a token id must have 16 bytes")?;
    if cluster.tokens.iter().any(|t| t.id == id) {
        return accept_unchanged(Reply::Done);
    }
    cluster
        .tokens
        .retain(|t| t.expires_ms > now_ms && t.uses > 0);
    if cluster.tokens.len() >= MAX_TOKENS {
        return refuse(
            ErrorKind::Conflict,
            format!("{MAX_TOKENS} join tokens are valid already; wait until one expires"),
        );
    }
    if c.uses == 0 || c.uses > MAX_NODES as u32 {
        return refuse(
            ErrorKind::Invalid,
            format!(
                "a join token cannot have {} uses; use 1 to {MAX_NODES}",
                c.uses
            ),
        );
    }
    cluster.tokens.push(TokenRecord {
        id,
        uses: c.uses,
        expires_ms: c.expires_ms,
    });
    save_cluster(Reply::Done, &cluster)
}

/// Gives a joining node its id, for one use of its token.
pub(crate) fn add_node(state: &dyn KvRead, c: &op::AddNode, now_ms: u64) -> HandlerResult {
    let mut cluster = load_cluster(state)?;
    let key = array::<32>(&c.key, "the hash of a key must have 32 bytes")?;
    check_location(&c.addr, &c.zone)?;
    if let Some(node) = cluster.nodes.iter().find(|n| n.key == key) {
        return accept_unchanged(Reply::Node(node.id));
    }
    let id = array::<16>(&c.token, "a token id must have 16 bytes")?;
    let token = cluster.tokens.iter_mut().find(|t| t.id == id);
    let Some(token) = token.filter(|t| t.uses > 0 && t.expires_ms > now_ms) else {
        return refuse(
            ErrorKind::Denied,
            "the join token is used up or expired; create a new one",
        );
    };
    token.uses -= 1;
    if cluster.nodes.len() >= MAX_NODES {
        return refuse(
            ErrorKind::Conflict,
            format!("the cluster has reached its limit of {MAX_NODES} nodes"),
        );
    }
    // A dead node stays a member until it has a successor, which may need its address.
    let has_addr = |n: &&NodeRecord| n.addr == c.addr && !cluster.dead.contains_key(&n.id);
    if let Some(other) = cluster.members().find(has_addr) {
        return refuse(
            ErrorKind::Conflict,
            format!(
                "address {} belongs to node {1}; if its machine is lost, run `tidepool host \
                 replace NAME` or `tidepool node replace {1}` first",
                c.addr, other.id
            ),
        );
    }
    let node = cluster.next_node;
    cluster.next_node = node.next();
    cluster.nodes.push(NodeRecord {
        id: node,
        addr: c.addr.clone(),
        zone: c.zone.clone(),
        state: NodeState::Joining,
        key,
    });
    save_cluster(Reply::Node(node), &cluster)
}

/// Changes the address or the state of a node. A removed node stays removed. Any change, and any
/// sign of life, ends the replacement of a dead node.
pub(crate) fn update_node(state: &dyn KvRead, c: &op::SetNode) -> HandlerResult {
    let id = NodeId(c.node);
    let mut cluster = load_cluster(state)?;
    let has_other_active = cluster
        .nodes
        .iter()
        .any(|n| n.id != id && n.state == NodeState::Active);
    let Some(node) = cluster.nodes.iter_mut().find(|n| n.id == id) else {
        return refuse(ErrorKind::NotFound, format!("node {id} does not exist"));
    };
    let before = node.clone();
    // An empty address and state 0 each mean "unchanged".
    if !c.addr.is_empty() {
        check_location(&c.addr, &node.zone)?;
        node.addr = c.addr.clone();
    }
    if c.state != 0 {
        node.state = next_node_state(c, before.state, has_other_active)?;
    } else if before.state == NodeState::Removed {
        return refuse(ErrorKind::Conflict, format!("node {id} was removed"));
    }
    let death = cluster.dead.remove(&id);
    if c.only_joining && death == Some(Death::Drained) {
        node.state = NodeState::Active;
    }
    if *node == before && death.is_none() {
        return accept_unchanged(Reply::Done);
    }
    placement::rebalance(&mut cluster);
    save_cluster(Reply::Done, &cluster)
}

fn next_node_state(
    c: &op::SetNode,
    old: NodeState,
    has_other_active: bool,
) -> Result<NodeState, Refusal> {
    let Some(new) = NodeState::of(c.state) else {
        return refuse(
            ErrorKind::Invalid,
            format!("unknown node state {}", c.state),
        );
    };
    let leaves = matches!(new, NodeState::Draining | NodeState::Removed);
    if leaves && old == NodeState::Active && !has_other_active {
        return refuse(
            ErrorKind::Conflict,
            format!(
                "node {} is the only active node; add another one first",
                c.node
            ),
        );
    }
    match (old, new) {
        (old, new) if old == new => Ok(old),
        (NodeState::Removed, _) => refuse(
            ErrorKind::Conflict,
            format!("node {} was removed; join it as a new node", c.node),
        ),
        // A starting node reports itself active. That must not undo an order to drain it.
        (NodeState::Draining, NodeState::Active) if c.only_joining => Ok(NodeState::Draining),
        (_, NodeState::Joining) => refuse(
            ErrorKind::Invalid,
            format!("node {} has joined already", c.node),
        ),
        (_, new) => Ok(new),
    }
}
