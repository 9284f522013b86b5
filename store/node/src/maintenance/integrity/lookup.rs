//! Finds chunks and their links, for the walks of `difference` and `audit`.
//!
//! A local replica can prove that a chunk exists. Only the leader of its shard can prove that it is
//! missing, and a shard that does not respond is an error.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use tidepool_proto::cluster::TopologyRequest;
use tidepool_proto::wire::{MAX_NAMES, request, response};
use tidepool_proto::{ChunkName, ErrorKind, GcRound, GroupId, body};
use tidepool_store_state_machine::{ChunkState, ShardMap, keys};
use tokio::task::JoinSet;

use crate::context::NodeContext;
use crate::maintenance::gc::{ChunkLinks, query_links};
use crate::request_error::RequestError;

/// As `least_stamp`: any row of a local replica counts.
pub(super) const ANY_STAMP: GcRound = GcRound::NONE;
/// As `least_stamp`: only leaders count.
pub(super) const LEADERS_ONLY: GcRound = GcRound(u64::MAX);

#[derive(Default)]
pub(super) struct FoundChunks {
    /// The chunks that exist.
    pub(super) links: HashMap<ChunkName, Vec<ChunkName>>,
    /// The chunks without a local row of the least stamp.
    pub(super) unstamped: Vec<ChunkName>,
    pub(super) missing: Vec<ChunkName>,
}

impl FoundChunks {
    fn add(&mut self, (name, links): ChunkLinks) {
        match links {
            Some(links) => drop(self.links.insert(name, links)),
            None => self.missing.push(name),
        }
    }
}

/// Looks chunks up. A local row counts if it was stamped in round `least_stamp` or later.
pub(super) async fn find_chunks(
    context: &Arc<NodeContext>,
    names: Vec<ChunkName>,
    least_stamp: GcRound,
) -> Result<FoundChunks, RequestError> {
    if names.is_empty() {
        return Ok(FoundChunks::default());
    }
    let read = move |context: &NodeContext| {
        let mut found = FoundChunks::default();
        for name in names {
            match read_local_links(context, &name, least_stamp) {
                Some(links) => found.add((name, Some(links))),
                None => found.unstamped.push(name),
            }
        }
        Ok(found)
    };
    let mut found = context.run_blocking(read).await?;
    let (damaged, others): (Vec<_>, Vec<_>) =
        (found.unstamped.iter().copied()).partition(|name| context.bodies.damaged.contains(name));
    for part in others.chunks(MAX_NAMES) {
        ask_shards(context, part, &mut found).await?;
    }
    for name in damaged {
        found.add(ask_replicas(context, name).await?);
    }
    Ok(found)
}

/// Returns `None` in any doubt.
fn read_local_links(
    context: &NodeContext,
    name: &ChunkName,
    least_stamp: GcRound,
) -> Option<Vec<ChunkName>> {
    let group = context.shard_map.of_chunk(name);
    let row = context.db.get_state(group, &keys::chunk(name)).ok()??;
    let chunk = ChunkState::decode(&row).ok()?;
    if chunk.stamp < least_stamp || context.bodies.damaged.contains(name) {
        return None;
    }
    if !chunk.linked {
        return Some(Vec::new());
    }
    body::links(&context.bodies.store.get(name).ok()??).ok()
}

async fn ask_shards(
    context: &Arc<NodeContext>,
    names: &[ChunkName],
    found: &mut FoundChunks,
) -> Result<(), RequestError> {
    let map = context.shard_map.get();
    // A split moves a chunk in one direction, so asking in that order cannot miss it.
    let old_shard = |name: &ChunkName| map.left_by_chunk(name).unwrap_or(map.of_chunk(name));
    let mut absent = ask_leaders(context, names, old_shard, found).await?;
    if map.is_splitting() {
        absent = ask_leaders(context, &absent, |name| map.of_chunk(name), found).await?;
    }
    if !absent.is_empty() {
        require_present_map(context, map).await?;
    }
    found.missing.extend(absent);
    Ok(())
}

async fn require_present_map(context: &NodeContext, map: ShardMap) -> Result<(), RequestError> {
    let query = request::Op::Topology(TopologyRequest::default());
    match context.client.call_group(GroupId::META, query).await? {
        response::Op::Topology(now) if now.chunk_shards <= map.chunk_shards() => Ok(()),
        _ => Err(RequestError::retry("the shards are being split; retry")),
    }
}

/// Adds the chunks that exist to `found`, and returns the others.
async fn ask_leaders(
    context: &Arc<NodeContext>,
    names: &[ChunkName],
    group_of: impl Fn(&ChunkName) -> GroupId,
    found: &mut FoundChunks,
) -> Result<Vec<ChunkName>, RequestError> {
    let mut by_group: BTreeMap<GroupId, Vec<ChunkName>> = BTreeMap::new();
    for name in names {
        by_group.entry(group_of(name)).or_default().push(*name);
    }
    let (mut reads, mut absent) = (JoinSet::new(), Vec::new());
    for (group, names) in by_group {
        reads.spawn(ask_leader(context.clone(), group, names));
    }
    while let Some(read) = reads.join_next().await {
        for chunk in read?? {
            match chunk {
                (name, None) => absent.push(name),
                present => found.add(present),
            }
        }
    }
    Ok(absent)
}

async fn ask_leader(
    context: Arc<NodeContext>,
    group: GroupId,
    names: Vec<ChunkName>,
) -> Result<Vec<ChunkLinks>, RequestError> {
    let mut chunks = Vec::new();
    while chunks.len() < names.len() {
        let left = &names[chunks.len()..];
        match query_links(&context, group, left).await {
            // The leader's copy of one of them is damaged. Another replica may have a good one.
            Err(e) if e.kind() == ErrorKind::Corruption => {
                for name in left {
                    chunks.push(ask_replicas(&context, *name).await?);
                }
            }
            first => chunks.extend(first?),
        }
    }
    Ok(chunks)
}

/// Reads a body. It counts as missing if all replicas respond and none has a good copy.
async fn ask_replicas(context: &NodeContext, name: ChunkName) -> Result<ChunkLinks, RequestError> {
    match context.client.get(&[name]).await {
        Ok(bodies) => Ok((name, bodies.first().and_then(|b| body::links(b).ok()))),
        Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::Corruption) => {
            Ok((name, None))
        }
        Err(e) => Err(e.into()),
    }
}
