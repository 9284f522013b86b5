//! The layout of a cluster that has more nodes than a shard has replicas: the number of its shards,
//! their nodes, and the split under way. See `docs/design/16-splitting-shards.md`.
//!
//! It is a part of the cluster's record. `handlers::splits` changes it.

use std::collections::BTreeSet;

use tidepool_proto::cluster::MAX_NODES;
use tidepool_proto::codec::{Reader, Writer};
use tidepool_proto::{ChunkName, GcRound, GroupId, NodeId};

use crate::keys;
use crate::kv::{KvRead, ReadError};
use crate::shard::{MAX_SHARDS, ShardMap};

const SHARE_VERSION: u8 = 1;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Layout {
    /// The number of shards whose chunks are where they belong. A split raises it at its end.
    pub settled: u32,
    /// The nodes of each shard, including the shards that a split is adding.
    pub holders: Vec<Vec<NodeId>>,
    pub phase: SplitPhase,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SplitPhase {
    /// No split is under way.
    Settled,
    /// The groups of the new shards start. They get no chunks yet.
    Founding {
        /// The first voters of each new shard.
        founders: Vec<Vec<NodeId>>,
        /// All groups begin this round before any chunk moves. No collection has it.
        round: GcRound,
    },
    /// New chunks go to all shards, and stored ones move.
    Moving {
        /// The old shards that may still have chunks of others.
        sources: BTreeSet<GroupId>,
    },
}

impl Layout {
    /// Returns the number of shards once the split under way has ended.
    pub fn shards(&self) -> u32 {
        self.holders.len() as u32
    }

    /// Returns the map of a cluster that began with `first`, unless the numbers contradict it.
    pub(crate) fn extend_map(&self, first: ShardMap) -> Option<ShardMap> {
        let settled = first.with_founded(self.settled)?.settled();
        let founded = settled.with_founded(self.shards())?;
        Some(match self.phase {
            SplitPhase::Moving { .. } => founded.moving(),
            _ => founded,
        })
    }

    /// Lists the groups that are starting, each with its first voters.
    pub fn list_founders(&self) -> impl Iterator<Item = (GroupId, &[NodeId])> {
        let founders = match &self.phase {
            SplitPhase::Founding { founders, .. } => founders.as_slice(),
            _ => &[],
        };
        let groups = (self.settled + 1..).map(GroupId);
        groups.zip(founders.iter().map(Vec::as_slice))
    }

    pub(crate) fn write(&self, w: &mut Writer) {
        w.varint(u64::from(self.settled));
        write_node_lists(w, &self.holders);
        match &self.phase {
            SplitPhase::Settled => w.u8(0),
            SplitPhase::Founding { founders, round } => {
                w.u8(1);
                write_node_lists(w, founders);
                w.varint(round.0);
            }
            SplitPhase::Moving { sources } => {
                w.u8(2);
                w.varint(sources.len() as u64);
                for group in sources {
                    w.varint(u64::from(group.0));
                }
            }
        }
    }

    pub(crate) fn read(r: &mut Reader<'_>) -> Result<Self, ReadError> {
        let (settled, holders) = (r.varint_u32()?, read_node_lists(r)?);
        let phase = match r.u8()? {
            0 => SplitPhase::Settled,
            1 => SplitPhase::Founding {
                founders: read_node_lists(r)?,
                round: GcRound(r.varint()?),
            },
            2 => {
                let count = r.count(MAX_SHARDS as usize, 1)?;
                let sources = (0..count).map(|_| r.varint_u32().map(GroupId));
                let sources = sources.collect::<Result<_, _>>()?;
                SplitPhase::Moving { sources }
            }
            other => return Err(r.invalid(format!("{other} is no phase of a split")).into()),
        };
        Ok(Self {
            settled,
            holders,
            phase,
        })
    }
}

fn write_node_lists(w: &mut Writer, lists: &[Vec<NodeId>]) {
    w.varint(lists.len() as u64);
    for list in lists {
        w.varint(list.len() as u64);
        for node in list {
            w.varint(node.0);
        }
    }
}

fn read_node_lists(r: &mut Reader<'_>) -> Result<Vec<Vec<NodeId>>, ReadError> {
    let mut lists = Vec::new();
    for _ in 0..r.count(MAX_SHARDS as usize, 1)? {
        let nodes = (0..r.count(MAX_NODES, 1)?).map(|_| r.varint().map(NodeId));
        lists.push(nodes.collect::<Result<_, _>>()?);
    }
    Ok(lists)
}

/// The chunks that a shard takes since its last split. A shard without this row takes all.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChunkShare {
    group: GroupId,
    map: ShardMap,
}

impl ChunkShare {
    /// Returns the share of a group among so many shards, if it is one of them.
    pub fn new(group: GroupId, shards: u32) -> Option<Self> {
        let map = ShardMap::new(shards).filter(|map| map.has_shard_group(group))?;
        Some(Self { group, map })
    }

    pub fn load(state: &dyn KvRead) -> Result<Option<Self>, ReadError> {
        let row = state.get(&keys::chunk_share())?;
        row.map(|row| Self::decode(&row)).transpose()
    }

    pub fn shards(&self) -> u32 {
        self.map.shards()
    }

    pub fn contains(&self, name: &ChunkName) -> bool {
        self.map.of_chunk(name) == self.group
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::versioned(SHARE_VERSION);
        w.varint(u64::from(self.group.0));
        w.varint(u64::from(self.shards()));
        w.into_bytes()
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, ReadError> {
        let mut r = Reader::versioned("share of a shard", bytes, SHARE_VERSION)?;
        let share = Self::new(GroupId(r.varint_u32()?), r.varint_u32()?);
        let share = share.ok_or_else(|| r.invalid("its group is none of its shards"))?;
        r.finish()?;
        Ok(share)
    }
}
