//! Moves the chunks that a split has given to other shards out of one shard, on its leader.
//!
//! It uploads them as any client would, and releases them only after that.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use tidepool_proto::wire::{MAX_PUT_BYTES, join_names};
use tidepool_proto::{ChunkName, GroupId, SessionId};
use tidepool_store_raft::Members as _;
use tidepool_store_state_machine::keys::{self, Table};
use tidepool_store_state_machine::{ChunkShare, ChunkState, MAX_SHARDS, ShardMap, op};

use super::copies::{fetch_copies, find_missing_chunks};
use crate::context::NodeContext;
use crate::replication::peers::request_copies;
use crate::request_error::RequestError;
use crate::storage::db::DbError;

/// The most rows that one page reads.
const PAGE_ROWS: usize = 2048;

/// A page of a shard's chunks.
#[derive(Default)]
struct Page {
    /// The chunks that belong to other shards.
    leaving: Vec<ChunkName>,
    /// The key after which the next page begins; `None` after the last one.
    next: Option<Vec<u8>>,
}

/// Empties a shard of the chunks of others, and reports that to the meta group.
pub(super) async fn move_chunks(
    context: &Arc<NodeContext>,
    group: GroupId,
    shards: u32,
) -> Result<(), RequestError> {
    let step = op::SplitShard {
        shards,
        group: group.0,
    };
    let narrow = op::Op::NarrowShard(step);
    context.propose_here(group, narrow.into()).await?;
    // Not this node's map: by an older one, each chunk would seem to have arrived already.
    let map = ShardMap::new(shards).ok_or_else(|| {
        RequestError::invalid(format!("{shards} shards; the limit is {MAX_SHARDS}"))
    })?;
    let mut moved = 0;
    let mut next = Some(keys::table(Table::Chunk));
    while let Some(after) = next {
        let read = move |context: &NodeContext| read_page(context, group, shards, &after);
        let Page {
            leaving,
            next: rest,
        } = context.run_blocking(read).await?;
        next = rest;
        if leaving.is_empty() {
            continue;
        }
        copy_chunks(context, group, map, &leaving).await?;
        let names = join_names(&leaving);
        let release = op::Op::ReleaseChunks(op::ReleaseChunks { shards, names });
        context.propose_here(group, release.into()).await?;
        moved += leaving.len();
    }
    let finish = op::Op::FinishMove(step);
    context.propose(GroupId::META, finish).await?;
    tracing::info!(group = group.0, chunks = moved, "split a shard");
    Ok(())
}

/// Reads the chunks after a key, as far as one upload can take those that leave.
fn read_page(
    context: &NodeContext,
    group: GroupId,
    shards: u32,
    after: &[u8],
) -> Result<Page, RequestError> {
    let view = context.db.snapshot(group);
    // A replica that has left this node looks like a shard without chunks. It lacks this row too.
    let share = view.get(&keys::chunk_share())?;
    let share = share.map(|row| ChunkShare::decode(&row)).transpose()?;
    let Some(share) = share.filter(|share| share.shards() == shards) else {
        let text = format!("group {group} has left this node, or its split has ended");
        return Err(RequestError::retry(text));
    };
    let (mut page, mut rows, mut bytes) = (Page::default(), 0, 0);
    view.scan(after, |key, value| {
        let name = key
            .strip_prefix(&[Table::Chunk as u8])
            .map(<[u8; 32]>::try_from);
        let Some(Ok(name)) = name else {
            return false;
        };
        if !share.contains(&ChunkName(name)) {
            page.leaving.push(ChunkName(name));
            // The release reports a damaged row.
            let chunk = value.ok().and_then(|row| ChunkState::decode(&row).ok());
            bytes += chunk.map_or(0, |chunk| chunk.len as usize);
        }
        rows += 1;
        if rows >= PAGE_ROWS || bytes >= MAX_PUT_BYTES {
            page.next = Some(key.to_vec());
        }
        page.next.is_none()
    })?;
    Ok(page)
}

/// Uploads the chunks of `group` that their new shards lack, except those that are lost.
async fn copy_chunks(
    context: &Arc<NodeContext>,
    group: GroupId,
    map: ShardMap,
    names: &[ChunkName],
) -> Result<(), RequestError> {
    let missing = find_missing_chunks(context, names, |name| map.of_chunk(name)).await?;
    let read = move |context: &NodeContext| {
        let read = |name: ChunkName| match context.bodies.store.get(&name) {
            Err(DbError::Corruption(_)) => Ok((name, None)),
            body => Ok((name, body?)),
        };
        missing.into_iter().map(read).collect()
    };
    let local: Vec<(ChunkName, Option<Bytes>)> = context.run_blocking(read).await?;
    let mut bodies = Vec::new();
    for (name, body) in local {
        let body = match body {
            Some(body) => Some(body),
            None => fetch_replacement(context, group, name).await?,
        };
        bodies.extend(body.map(|body| (name, body)));
    }
    if !bodies.is_empty() {
        let session = SessionId(rand::random());
        context.client.put(session, bodies).await?;
        context.client.end_session(session).await?;
    }
    Ok(())
}

/// Fetches a body whose copy on this node is damaged. Returns `None` only if every member of the
/// group says that it has no whole one. The chunk then counts as missing, as in quarantine.
async fn fetch_replacement(
    context: &NodeContext,
    group: GroupId,
    name: ChunkName,
) -> Result<Option<Bytes>, RequestError> {
    if let Some(body) = fetch_copies(context, &[name]).await?.found.remove(&name) {
        return Ok(Some(body));
    }
    let statuses = context.driver.statuses();
    let Some(led) = statuses.iter().find(|s| s.group == group && s.leads) else {
        return Err(RequestError::retry(format!(
            "group {group} has another leader"
        )));
    };
    let mut members = BTreeSet::from_iter(led.conf.all_members());
    members.remove(&context.node_id);
    for member in members {
        let answer = request_copies(&context.peers, member, &[name]).await;
        if let Some((_, body)) = answer.map_err(RequestError::retry)?.pop() {
            return Ok(Some(body));
        }
    }
    context.counters.add_corruption();
    tracing::error!(
        chunk = %name,
        "chunk is damaged without a good copy, a split drops it; upload the same data to repair it"
    );
    Ok(None)
}
