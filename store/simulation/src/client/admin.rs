//! An operator: lets nodes join, drains and removes them, and replaces lost ones.

use std::time::Duration;

use bytes::Bytes;
use tidepool_proto::cluster::NodeState;
use tidepool_proto::{GroupId, NodeId};
use tidepool_store_state_machine::mending::find_lack_of_nodes;
use tidepool_store_state_machine::{ClusterState, Reply, keys, op};

use super::{Effect, SimClient, Task};
use crate::messages::{RequestError, RequestResult};

/// The operator adds nodes up to this number, and drains nodes down to the minimum.
const MAX_NODES: usize = 7;
const MIN_NODES: usize = 3;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Duties {
    /// The operator also adds and drains nodes while none is lost.
    pub(crate) changes_membership: bool,
    /// Otherwise the store removes lost nodes, and the operator only supplies new ones.
    pub(crate) removes_lost_nodes: bool,
}

/// Runs until the world ends.
pub(crate) fn admin(client: SimClient, duties: Duties) -> Task {
    Box::pin(async move {
        loop {
            match client.env.is_ending.get() {
                true => client.pause(100, 500).await,
                false => client.pause(2000, 9000).await,
            }
            let _ = client.administer(duties).await;
        }
    })
}

impl SimClient {
    /// Takes the most urgent step: lost nodes, then joining ones, then draining ones, then growth.
    async fn administer(&self, duties: Duties) -> RequestResult<()> {
        let cluster = self.read_cluster().await?;
        let nodes_in = |state: NodeState| {
            let nodes = cluster.nodes.iter();
            nodes.filter(move |n| n.state == state).map(|n| n.id)
        };
        if !duties.removes_lost_nodes {
            self.take_removed_nodes_away(&cluster);
        }
        let lost = self.env.directory.borrow().lost_nodes.clone();
        for node in nodes_in(NodeState::Joining) {
            self.push_effect(Effect::StartNode(node));
        }
        if duties.removes_lost_nodes
            && let Some(node) = cluster.nodes.iter().find(|n| lost.contains(&n.id))
        {
            return self.replace_lost_node(node.id, node.state).await;
        }
        if let Some(node) = nodes_in(NodeState::Joining).find(|n| !lost.contains(n)) {
            return self.activate_joining_node(node).await;
        }
        if !lost.is_empty() || !cluster.dead.is_empty() {
            return self.supply_successor(&cluster).await;
        }
        if let Some(node) = nodes_in(NodeState::Draining).next() {
            return self.finish_draining(node).await;
        }
        if self.env.is_ending.get() || !duties.changes_membership {
            return Ok(());
        }
        let active: Vec<NodeId> = nodes_in(NodeState::Active).collect();
        if active.len() < MAX_NODES && self.chance(50) {
            self.add_node().await?;
        } else if active.len() > MIN_NODES
            && let Some(node) = self.pick(&active)
        {
            self.set_node_state(node, NodeState::Draining).await?;
        }
        self.count_finished_operation();
        Ok(())
    }

    pub(super) async fn read_cluster(&self) -> RequestResult<ClusterState> {
        let row = self.read_row(GroupId::META, keys::cluster()).await?;
        let row = row.ok_or(RequestError::Conflict)?;
        ClusterState::decode(&row).map_err(|_| RequestError::Unreadable)
    }

    async fn replace_lost_node(&self, node: NodeId, state: NodeState) -> RequestResult<()> {
        if state != NodeState::Removed {
            // A replacement, if there is one, is added before the removal.
            if !self.env.is_ending.get() && self.chance(60) {
                self.add_node().await?;
            }
            self.set_node_state(node, NodeState::Removed).await?;
        }
        let mut directory = self.env.directory.borrow_mut();
        directory.lost_nodes.retain(|n| *n != node);
        directory.finished_operations += 1;
        Ok(())
    }

    /// Forgets the lost nodes that the store has removed. Those that came back too late run on for
    /// a while.
    fn take_removed_nodes_away(&self, cluster: &ClusterState) {
        let is_member = |id: &NodeId| {
            cluster
                .node(*id)
                .is_none_or(|n| n.state != NodeState::Removed)
        };
        let mut directory = self.env.directory.borrow_mut();
        directory.lost_nodes.retain(is_member);
        for node in directory.nodes.iter().filter(|id| !is_member(id)) {
            if self.chance(50) {
                self.push_effect(Effect::StopNode(*node));
            }
        }
    }

    /// Adds a node if the store waits for one, and sometimes before that.
    async fn supply_successor(&self, cluster: &ClusterState) -> RequestResult<()> {
        let is_early = cluster.dead.is_empty() && !self.env.is_ending.get() && self.chance(30);
        if find_lack_of_nodes(cluster).is_some()
            || (is_early && cluster.members().count() < MAX_NODES)
        {
            self.add_node().await?;
        }
        Ok(())
    }

    /// Removes a draining node that no shard has as a member any more, or makes it active again.
    async fn finish_draining(&self, node: NodeId) -> RequestResult<()> {
        if self.env.is_ending.get() || self.chance(30) {
            self.set_node_state(node, NodeState::Active).await?;
        } else if !self.is_shard_member(node) {
            self.set_node_state(node, NodeState::Removed).await?;
            self.push_effect(Effect::StopNode(node));
        }
        Ok(())
    }

    /// Whether any known list of a shard's members has this node.
    fn is_shard_member(&self, node: NodeId) -> bool {
        let directory = self.env.directory.borrow();
        let mut shards = directory
            .members
            .iter()
            .filter(|(g, _)| **g != GroupId::META);
        shards.any(|(_, members)| members.contains(&node))
            || directory.shard_holders.contains(&node)
    }

    async fn set_node_state(&self, node: NodeId, state: NodeState) -> RequestResult<()> {
        self.propose_node_state(node, state, false).await
    }

    pub(super) async fn activate_joining_node(&self, node: NodeId) -> RequestResult<()> {
        self.propose_node_state(node, NodeState::Active, true).await
    }

    /// With `only_joining`, a draining node does not become active again.
    async fn propose_node_state(
        &self,
        node: NodeId,
        state: NodeState,
        only_joining: bool,
    ) -> RequestResult<()> {
        let set = op::Op::SetNode(op::SetNode {
            node: node.0,
            // An empty address keeps the present one.
            addr: String::new(),
            state: state.code(),
            only_joining,
        });
        self.propose(GroupId::META, set).await.map(|_| ())
    }

    /// Adds a new node to the cluster with a join token, and starts it.
    pub(super) async fn add_node(&self) -> RequestResult<NodeId> {
        let token = Bytes::copy_from_slice(&self.random_bytes::<16>());
        let never_ms = Duration::from_secs(1 << 40).as_millis() as u64;
        let add_token = op::Op::AddToken(op::AddToken {
            id: token.clone(),
            uses: 1,
            expires_ms: never_ms,
        });
        self.propose(GroupId::META, add_token).await?;
        let key: [u8; 32] = self.random_bytes();
        let add_node = op::Op::AddNode(op::AddNode {
            token,
            key: Bytes::copy_from_slice(&key),
            addr: format!("10.{}.{}.{}:1", key[0], key[1], key[2]),
            zone: String::new(),
        });
        let Reply::Node(id) = self.propose(GroupId::META, add_node).await? else {
            return Err(RequestError::Conflict);
        };
        self.push_effect(Effect::StartNode(id));
        Ok(id)
    }
}
