//! Messages about the cluster: its nodes, the leaders of its groups, joining and leaving. Store
//! nodes, their clients and the CLI use them.
//!
//! `proto/wire/cluster.proto` defines them. They are operations of the requests and responses in
//! [`crate::wire`].

pub use crate::messages::{
    ChangeNode, Features, FeaturesRequest, GroupInfo, IssueToken, Join, Joined, NodeInfo,
    NotLeader, Propose, Topology, TopologyRequest,
};

/// The longest name of a failure domain, in bytes.
pub const MAX_ZONE: usize = 64;
/// The longest address, in bytes.
pub const MAX_ADDR: usize = 64;
/// The most nodes of a cluster, removed ones included.
pub const MAX_NODES: usize = 1024;

/// The state of a node in its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum NodeState {
    /// The node has a certificate and follows the meta group. It keeps no shard yet.
    Joining,
    /// The node keeps shards.
    Active,
    /// The node moves its shards to others.
    Draining,
    /// The node left for good. Its id is never used again.
    Removed,
}

impl NodeState {
    /// Returns the state's number in messages and records.
    pub fn code(self) -> u32 {
        match self {
            NodeState::Joining => 1,
            NodeState::Active => 2,
            NodeState::Draining => 3,
            NodeState::Removed => 4,
        }
    }

    /// Returns the state with this number, if there is one.
    pub fn of(code: u32) -> Option<Self> {
        Some(match code {
            1 => NodeState::Joining,
            2 => NodeState::Active,
            3 => NodeState::Draining,
            4 => NodeState::Removed,
            _ => return None,
        })
    }

    /// Returns the state's name for people.
    pub fn name(self) -> &'static str {
        match self {
            NodeState::Joining => "joining",
            NodeState::Active => "active",
            NodeState::Draining => "draining",
            NodeState::Removed => "removed",
        }
    }
}
