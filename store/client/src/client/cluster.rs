//! The cluster: its nodes and their states, join tokens, and requests to a chosen node or group.
//!
//! The command line, hosts and store nodes call these methods.

use std::time::Duration;

use tidepool_proto::cluster::{ChangeNode, IssueToken, NodeState, Topology, TopologyRequest};
use tidepool_proto::features::check_version;
use tidepool_proto::texts::read_node_version;
use tidepool_proto::wire::{Request, request, response};
use tidepool_proto::{DomainId, ErrorKind, GroupId, NodeId};

use super::Client;
use super::copies::count_fewest_copies;
use crate::error::ClientError;
use crate::futures::join_all;
use crate::records::{StoreStatus, store_status};
use crate::routing::Route;

/// [`Client::count_copies`] leaves out a node that does not answer within this time.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// The state of a node in the cluster, and the node's own report.
#[derive(Debug, Clone)]
pub struct NodeStatus {
    pub id: NodeId,
    pub addr: String,
    /// The failure domain; empty if the node has one to itself.
    pub zone: String,
    pub state: NodeState,
    /// The node's reply to a request for its status and its view of the cluster.
    pub answer: Result<(StoreStatus, Topology), ClientError>,
}

impl Client {
    /// Returns the view of the cluster that the first answering node has.
    pub async fn topology(&self) -> Result<Topology, ClientError> {
        let op = request::Op::Topology(TopologyRequest {});
        topology_of_reply(self.router.call(op).await?)
    }

    /// Fails if the store is too old. One old node does not count against a newer majority.
    pub(super) async fn check_release(&self) -> Result<(), ClientError> {
        let Err(refusal) = check_store_version(&self.status().await?.version) else {
            return Ok(());
        };
        let nodes = self.nodes().await.unwrap_or_default();
        let answers = nodes.iter().filter_map(|node| node.answer.as_ref().ok());
        let newer = answers.filter(|(status, _)| check_store_version(&status.version).is_ok());
        if newer.count() * 2 > nodes.len() {
            return Ok(());
        }
        Err(refusal)
    }

    /// Fails if the first node that responds is too old. A join token may not read the status, but
    /// every release names its version when it refuses an empty request.
    pub async fn check_release_before_joining(&self) -> Result<(), ClientError> {
        let Err(refusal) = self.router.send_empty().await else {
            return Err(ClientError::unexpected_reply());
        };
        read_node_version(&refusal.to_string()).map_or(Err(refusal), check_store_version)
    }

    /// Asks every node for its status, except removed ones.
    pub async fn nodes(&self) -> Result<Vec<NodeStatus>, ClientError> {
        let topology = self.topology().await?;
        self.router.refresh_map(self.router.deadline()).await;
        let mut queries = Vec::new();
        for node in topology.nodes {
            let state = NodeState::of(node.state).ok_or_else(ClientError::unexpected_reply)?;
            if state == NodeState::Removed {
                continue;
            }
            let client = self.clone();
            let id = NodeId(node.id);
            let query = tokio::spawn(async move { client.query_node(id).await });
            queries.push((node, state, query));
        }
        let mut list = Vec::with_capacity(queries.len());
        for (node, state, query) in queries {
            let answer = query
                .await
                .unwrap_or_else(|_| Err(ClientError::unexpected_reply()));
            list.push(NodeStatus {
                id: NodeId(node.id),
                addr: node.addr,
                zone: node.zone,
                state,
                answer,
            });
        }
        Ok(list)
    }

    /// Returns the number of nodes in this client's map, without asking.
    pub fn count_known_nodes(&self) -> usize {
        self.router.map().map_or(0, |map| map.nodes().count())
    }

    /// Returns the lowest number of voters that any group can count on; 0 if a group has no leader
    /// that answers.
    pub async fn count_copies(&self) -> Result<usize, ClientError> {
        let topology = self.topology().await?;
        let nodes = topology.nodes.iter().map(|node| NodeId(node.id));
        let ask = |node| tokio::time::timeout(ANSWER_TIMEOUT, self.query_topology(node));
        let answers = join_all(nodes.map(ask).collect()).await;
        let views: Vec<Topology> = answers
            .into_iter()
            .filter_map(|answer| answer.ok()?.ok())
            .collect();
        // With the meta group, there is one group more than there are shards.
        let groups = topology.shards.max(topology.chunk_shards) as usize + 1;
        Ok(count_fewest_copies(&views, groups))
    }

    /// Whether a node responds within two seconds.
    pub async fn is_responding(&self, node: NodeId) -> bool {
        let answer = tokio::time::timeout(ANSWER_TIMEOUT, self.query_topology(node)).await;
        // Another node may have taken over the address.
        matches!(answer, Ok(Ok(view)) if view.node == node.0)
    }

    /// Lists the nodes of a topology that do not respond within two seconds.
    pub async fn find_silent_nodes(&self, topology: &Topology) -> Vec<NodeId> {
        let nodes = topology.nodes.iter().map(|node| NodeId(node.id));
        let probe = |node| async move { (!self.is_responding(node).await).then_some(node) };
        let silent = join_all(nodes.map(probe).collect()).await;
        silent.into_iter().flatten().collect()
    }

    async fn query_node(&self, node: NodeId) -> Result<(StoreStatus, Topology), ClientError> {
        let status = self
            .router
            .send_to_node(node, request::Op::Status(request::Status {}));
        let status = store_status(status.await?)?;
        Ok((status, self.query_topology(node).await?))
    }

    async fn query_topology(&self, node: NodeId) -> Result<Topology, ClientError> {
        let op = request::Op::Topology(TopologyRequest {});
        topology_of_reply(self.router.send_to_node(node, op).await?)
    }

    /// Returns a token with which `uses` nodes can join within `ttl`.
    pub async fn issue_token(&self, ttl: Duration, uses: u32) -> Result<String, ClientError> {
        self.request_token(ttl, uses, String::new()).await
    }

    /// Returns a token with a certificate for the hosts of a domain.
    pub async fn issue_host_token(
        &self,
        ttl: Duration,
        domain: &DomainId,
    ) -> Result<String, ClientError> {
        self.request_token(ttl, 0, domain.to_string()).await
    }

    async fn request_token(
        &self,
        ttl: Duration,
        uses: u32,
        host_domain: String,
    ) -> Result<String, ClientError> {
        let op = request::Op::IssueToken(IssueToken {
            ttl_ms: u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX),
            uses,
            host_domain,
        });
        match self.router.call(op).await? {
            response::Op::Token(token) => Ok(token),
            _ => Err(ClientError::unexpected_reply()),
        }
    }

    /// Changes the state of a node. `dead` means that the node is lost: it is removed although it
    /// still has replicas.
    pub async fn change_node(
        &self,
        node: NodeId,
        state: NodeState,
        dead: bool,
    ) -> Result<(), ClientError> {
        let (node, state) = (node.0, state.code());
        self.call_for_ack(request::Op::ChangeNode(ChangeNode { node, state, dead }))
            .await
    }

    /// Sends a request to the leader of a group. Used by nodes.
    pub async fn call_group(
        &self,
        group: GroupId,
        op: request::Op,
    ) -> Result<response::Op, ClientError> {
        let deadline = self.router.deadline();
        self.router.send(op, Route::Leader(group), deadline).await
    }

    /// Sends a request for a client that cannot reach the leader of its group. `domain` limits the
    /// request; empty for all domains. `relays` limits further hops. Used by nodes.
    pub async fn relay(
        &self,
        group: GroupId,
        op: request::Op,
        domain: String,
        relays: u32,
    ) -> Result<response::Op, ClientError> {
        let request = Request {
            op: Some(op),
            domain,
            ..Request::default()
        };
        self.router.send_relayed(request, relays, group).await
    }

    /// Sends a request to one node, without retries. Used by nodes.
    pub async fn call_node(
        &self,
        node: NodeId,
        op: request::Op,
    ) -> Result<response::Op, ClientError> {
        self.router.send_to_node(node, op).await
    }

    /// Sends a request that has no method of its own, to the node that can answer it.
    pub async fn call(&self, op: request::Op) -> Result<response::Op, ClientError> {
        self.router.call(op).await
    }
}

fn check_store_version(version: &str) -> Result<(), ClientError> {
    let remedy = "upgrade the store's nodes first";
    check_version("the store", version, "this program", remedy)
        .map_err(|refusal| ClientError::new(ErrorKind::Conflict, refusal))
}

fn topology_of_reply(op: response::Op) -> Result<Topology, ClientError> {
    match op {
        response::Op::Topology(t) => Ok(t),
        response::Op::NotLeader(_) => Err(ClientError::new(
            ErrorKind::Unavailable,
            "the node has not joined its cluster yet; retry",
        )),
        _ => Err(ClientError::unexpected_reply()),
    }
}
