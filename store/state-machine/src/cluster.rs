//! The cluster's record in the meta group: its nodes and its join tokens.
//!
//! `handlers::nodes` changes it; [`crate::placement`] derives the members of all groups from it.

use std::collections::BTreeMap;

use tidepool_proto::NodeId;
use tidepool_proto::cluster::{MAX_ADDR, MAX_NODES, MAX_ZONE, NodeState};
use tidepool_proto::codec::{Reader, Writer};

use crate::keys;
use crate::kv::{KvRead, ReadError};
use crate::layout::Layout;
use crate::shard::ShardMap;

const VERSION: u8 = 1;
/// The version of a record that ends with a layout.
const VERSION_WITH_LAYOUT: u8 = 2;
/// The version of a record that lists dead nodes, and then may have a layout.
const VERSION_WITH_DEAD: u8 = 3;
/// The most join tokens that are valid at one time.
pub(crate) const MAX_TOKENS: usize = 256;

/// A node of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeRecord {
    pub id: NodeId,
    /// The address at which other nodes reach it.
    pub addr: String,
    /// Nodes of one zone may fail together. Empty: the node is a zone of its own.
    pub zone: String,
    pub state: NodeState,
    /// The hash of the public key it joined with. A repeated join request gets the same id.
    /// Zero for the first node, which never joined.
    pub key: [u8; 32],
}

/// A join token. The store knows only its id; a certificate proves that a node holds the token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenRecord {
    pub id: [u8; 16],
    /// The number of nodes that may still join with it.
    pub uses: u32,
    /// Expiry by the leader's clock, in milliseconds since the Unix epoch.
    pub expires_ms: u64,
}

/// The progress of the replacement of a dead node. See `docs/design/106-mending.md`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Death {
    /// The node has been silent for the operator's time. A new node may take its address.
    Declared = 1,
    /// The store has also drained the node. If the node comes back, it becomes active again.
    Drained = 2,
}

/// The nodes and join tokens of the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterState {
    /// The number of shards that the cluster began with.
    pub shards: u32,
    /// The id of the next node.
    pub next_node: NodeId,
    /// In the order they joined, including removed nodes.
    pub nodes: Vec<NodeRecord>,
    pub tokens: Vec<TokenRecord>,
    /// None until the cluster first has more nodes than a shard has replicas.
    pub layout: Option<Layout>,
    /// The members that are declared dead.
    pub dead: BTreeMap<NodeId, Death>,
}

impl ClusterState {
    /// Finds a node by its id.
    pub fn node(&self, id: NodeId) -> Option<&NodeRecord> {
        self.nodes.iter().find(|n| n.id == id)
    }

    /// Lists the nodes that are not removed.
    pub fn members(&self) -> impl Iterator<Item = &NodeRecord> {
        self.nodes.iter().filter(|n| n.state != NodeState::Removed)
    }

    /// Returns whether a node is dead, and another member has taken its address.
    pub fn has_lost_address(&self, id: NodeId) -> bool {
        let dead = self.node(id).filter(|_| self.dead.contains_key(&id));
        dead.is_some_and(|dead| self.members().any(|n| n.id != id && n.addr == dead.addr))
    }

    /// Lists the nodes that keep shards.
    pub fn active_nodes(&self) -> Vec<&NodeRecord> {
        let active = self.nodes.iter().filter(|n| n.state == NodeState::Active);
        active.collect()
    }

    /// Returns the map of the shards. A decoded record always has one.
    pub fn shard_map(&self) -> Option<ShardMap> {
        let first = ShardMap::new(self.shards)?;
        match &self.layout {
            Some(layout) => layout.extend_map(first),
            None => Some(first),
        }
    }

    /// Loads the record from the meta group's state. It is absent until the first node writes it.
    pub fn load(state: &dyn KvRead) -> Result<Option<Self>, ReadError> {
        state
            .get(&keys::cluster())?
            .map(|b| Self::decode(&b))
            .transpose()
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::versioned(match self.layout {
            _ if !self.dead.is_empty() => VERSION_WITH_DEAD,
            Some(_) => VERSION_WITH_LAYOUT,
            None => VERSION,
        });
        w.varint(u64::from(self.shards));
        w.varint(self.next_node.0);
        w.varint(self.nodes.len() as u64);
        for node in &self.nodes {
            w.varint(node.id.0);
            w.bytes(node.addr.as_bytes());
            w.bytes(node.zone.as_bytes());
            w.u8(node.state.code() as u8);
            w.raw(&node.key);
        }
        w.varint(self.tokens.len() as u64);
        for token in &self.tokens {
            w.raw(&token.id);
            w.varint(u64::from(token.uses));
            w.varint(token.expires_ms);
        }
        if !self.dead.is_empty() {
            w.varint(self.dead.len() as u64);
            for (node, death) in &self.dead {
                w.varint(node.0);
                w.u8(*death as u8);
            }
            w.u8(u8::from(self.layout.is_some()));
        }
        if let Some(layout) = &self.layout {
            layout.write(&mut w);
        }
        w.into_bytes()
    }

    /// Encodes the record without its tokens, which change whenever a new node tries to join.
    pub(crate) fn encode_without_tokens(&self) -> Vec<u8> {
        let mut record = self.clone();
        record.tokens.clear();
        record.encode()
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, ReadError> {
        let version = match bytes.first() {
            Some(&known @ (VERSION_WITH_LAYOUT | VERSION_WITH_DEAD)) => known,
            _ => VERSION,
        };
        let mut r = Reader::versioned("cluster", bytes, version)?;
        let damaged = |what: &str| ReadError(format!("the cluster record is damaged: {what}"));
        let number = |n: u64| u32::try_from(n).map_err(|_| damaged("a number is out of range"));
        let mut state = Self {
            shards: number(r.varint()?)?,
            next_node: NodeId(r.varint()?),
            ..Self::default()
        };
        let nodes = r.varint()?;
        if nodes > MAX_NODES as u64 {
            return Err(damaged("too many nodes"));
        }
        for _ in 0..nodes {
            state.nodes.push(NodeRecord {
                id: NodeId(r.varint()?),
                addr: r.text(MAX_ADDR)?,
                zone: r.text(MAX_ZONE)?,
                state: NodeState::of(u32::from(r.u8()?)).ok_or_else(|| damaged("unknown state"))?,
                key: r.array()?,
            });
        }
        let tokens = r.varint()?;
        if tokens > MAX_TOKENS as u64 {
            return Err(damaged("too many tokens"));
        }
        for _ in 0..tokens {
            state.tokens.push(TokenRecord {
                id: r.array()?,
                uses: number(r.varint()?)?,
                expires_ms: r.varint()?,
            });
        }
        if version == VERSION_WITH_DEAD {
            state.dead = read_dead(&mut r)?;
        }
        if version == VERSION_WITH_LAYOUT || (version == VERSION_WITH_DEAD && r.u8()? != 0) {
            state.layout = Some(Layout::read(&mut r)?);
        }
        if state.shard_map().is_none() {
            return Err(damaged("its numbers of shards are invalid"));
        }
        r.finish()?;
        Ok(state)
    }
}

fn read_dead(r: &mut Reader<'_>) -> Result<BTreeMap<NodeId, Death>, ReadError> {
    let mut dead = BTreeMap::new();
    for _ in 0..r.count(MAX_NODES, 2)? {
        let node = NodeId(r.varint()?);
        let death = match r.u8()? {
            1 => Death::Declared,
            2 => Death::Drained,
            other => {
                return Err(r
                    .invalid(format!("{other} is no state of a dead node"))
                    .into());
            }
        };
        dead.insert(node, death);
    }
    Ok(dead)
}
