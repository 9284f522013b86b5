//! The nodes of the store: their list, their states, new ones, and their scrubs.

use std::time::Duration;

use tidepool_proto::api::store::*;
use tidepool_proto::cluster::{MAX_NODES, NodeState};
use tidepool_proto::{ErrorKind, NodeId};
use tidepool_store_state_machine::placement::REPLICAS;

use super::{Result, failed, invalid};
use crate::client::Client;
use crate::client::cluster::NodeStatus;
use crate::error::ClientError;

/// The longest lifetime of a token: 30 days.
const MAX_MINUTES: u64 = 43_200;

/// Lists the nodes that are not removed, without asking them.
pub async fn list_node_ids(store: &Client) -> Result<Vec<NodeId>> {
    let nodes = store.topology().await?.nodes.into_iter();
    let present = nodes.filter(|n| NodeState::of(n.state) != Some(NodeState::Removed));
    Ok(present.map(|n| NodeId(n.id)).collect())
}

/// Estimates the size of one replica of the store from one node. All nodes get equal shares.
pub async fn estimate_stored_bytes(store: &Client) -> Result<u64> {
    let nodes = list_node_ids(store).await?.len().max(REPLICAS);
    Ok(store.status().await?.chunk_bytes * nodes as u64 / REPLICAS as u64)
}

/// Asks every node for its load and its free space.
pub async fn list_nodes(store: &Client) -> Result<Vec<StoreNode>> {
    Ok(store
        .nodes()
        .await?
        .into_iter()
        .map(describe_node)
        .collect())
}

fn describe_node(node: NodeStatus) -> StoreNode {
    let known = StoreNode {
        id: node.id,
        addr: node.addr,
        zone: node.zone,
        state: node.state.name().to_owned(),
        ..StoreNode::default()
    };
    let (status, topology) = match node.answer {
        Ok(answer) => answer,
        Err(e) => {
            let error = Some(e.to_string());
            return StoreNode { error, ..known };
        }
    };
    let here = topology.groups.iter().filter(|g| g.here);
    let led = here.clone().filter(|g| g.leader == node.id.0);
    StoreNode {
        reachable: true,
        replicas: Some(here.count() as u64),
        leads: Some(led.count() as u64),
        chunks: Some(status.chunks),
        chunk_bytes: Some(status.chunk_bytes),
        free_bytes: Some(status.free_bytes),
        full: Some(status.full),
        corruptions: Some(status.corruptions),
        ..known
    }
}

/// Makes a token with which nodes join.
pub async fn invite_nodes(store: &Client, request: &InviteNodes) -> Result<NodeInvitation> {
    let InviteNodes { minutes, uses } = *request;
    if !(1..=MAX_MINUTES).contains(&minutes) || !(1..=MAX_NODES).contains(&(uses as usize)) {
        return Err(invalid(format!(
            "a token lives 1 to {MAX_MINUTES} minutes and has 1 to {MAX_NODES} uses"
        )));
    }
    let lifetime = Duration::from_secs(minutes * 60);
    Ok(NodeInvitation {
        token: store.issue_token(lifetime, uses).await?,
        minutes,
        uses,
    })
}

pub async fn change_node(store: &Client, node: NodeId, request: &SetNodeState) -> Result<()> {
    let state = match request.state {
        WantedNodeState::Active => NodeState::Active,
        WantedNodeState::Draining => NodeState::Draining,
        WantedNodeState::Removed => NodeState::Removed,
    };
    store.change_node(node, state, request.dead).await
}

/// Returns the running or the last scrub of a node.
pub async fn show_scrub(store: &Client, node: NodeId) -> Result<NodeScrub> {
    require_node(store, node).await?;
    read_scrub(node, store.scrub_status_of(node).await)
}

/// Starts a scrub on a node, or changes the settings of a running one.
pub async fn start_scrub(store: &Client, node: NodeId, request: &StartScrub) -> Result<NodeScrub> {
    require_node(store, node).await?;
    let pace = request.pace.unwrap_or(0);
    let answer = store.scrub_start_on(node, pace, request.orphan_grace_ms);
    read_scrub(node, answer.await)
}

/// Fails if the store says that it lacks the node. A silent store is left to the request itself.
async fn require_node(store: &Client, node: NodeId) -> Result<()> {
    if list_node_ids(store)
        .await
        .is_ok_and(|all| !all.contains(&node))
    {
        let text = format!("there is no node {node}; see `tidepool node list`");
        return Err(ClientError::new(ErrorKind::NotFound, text));
    }
    Ok(())
}

/// Parses a node's response. A silent node is no error, so that a list still shows the others.
fn read_scrub(node: NodeId, answer: Result<Vec<u8>>) -> Result<NodeScrub> {
    let reachable = answer.is_ok();
    let report = match answer {
        Ok(bytes) => serde_json::from_slice(&bytes)
            .map_err(|e| failed(format!("cannot parse the scrub report of node {node}: {e}")))?,
        Err(e) if e.kind() == ErrorKind::Unavailable => ScrubReport {
            error: Some(e.to_string()),
            ..ScrubReport::default()
        },
        Err(e) => {
            let refusal = format!("node {node} refused the request: {e}");
            return Err(ClientError::new(e.kind(), refusal));
        }
    };
    Ok(NodeScrub {
        node,
        reachable,
        report,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silent_node_gets_a_row_and_a_refusing_one_is_an_error() {
        let fail = |kind| read_scrub(NodeId(1), Err(ClientError::new(kind, "gone")));
        let silent = fail(ErrorKind::Unavailable).unwrap();
        assert!(!silent.reachable);
        assert_eq!(silent.report.error.as_deref(), Some("gone"));
        assert!(fail(ErrorKind::Denied).is_err());
        assert!(read_scrub(NodeId(1), Ok(b"x".to_vec())).is_err());
    }
}
