//! Splits of the shards. `docs/design/16-splitting-shards.md` shows why no chunk is lost.
//!
//! 1. **Add shards**, in the meta group: founds their groups, and takes a collection round.
//! 2. Every group begins that round, which stops the sweeps of a running collection.
//! 3. **Begin the move**, in the meta group: new chunks go to all shards.
//! 4. Each old shard is **narrowed**, so that it refuses chunks of others. Its leader uploads those
//!    that it has, **releases** them, and **finishes its move** in the meta group.
//!
//! Each command names its split, so a late or repeated one changes nothing.

use tidepool_proto::wire::split_names;
use tidepool_proto::{ChunkName, ErrorKind, GroupId};

use super::gc::{delete_chunks, load_gc_state};
use super::nodes::{load_cluster, save_cluster};
use super::{HandlerResult, accept, accept_unchanged, refuse};
use crate::bugs::{Bug, is_armed};
use crate::command::op;
use crate::kv::{KvRead, Write};
use crate::layout::{ChunkShare, Layout, SplitPhase};
use crate::refusal::Refusal;
use crate::reply::Reply;
use crate::{keys, placement};

/// Begins a split. With the present number of shards, only begins to balance their replicas.
pub(crate) fn add_shards(state: &dyn KvRead, c: &op::Split) -> HandlerResult {
    let mut cluster = load_cluster(state)?;
    let mut holders = placement::list_holders(&cluster);
    let settled = holders.len() as u32;
    if cluster.layout.is_some() && c.shards <= settled {
        return accept_unchanged(Reply::Done);
    }
    let map = cluster.shard_map().filter(|map| !map.is_splitting());
    if map.and_then(|map| map.with_founded(c.shards)).is_none() {
        return refuse(
            ErrorKind::Conflict,
            format!("cannot split {settled} shards into {} now", c.shards),
        );
    }
    holders.resize(c.shards as usize, Vec::new());
    cluster.layout = Some(Layout {
        settled,
        holders,
        phase: SplitPhase::Settled,
    });
    placement::rebalance(&mut cluster);
    let Some(layout) = cluster.layout.as_mut().filter(|_| c.shards > settled) else {
        return save_cluster(Reply::Done, &cluster);
    };
    let mut gc = load_gc_state(state)?;
    // No collector's token is zero, so none gets this round.
    (gc.round, gc.token) = (gc.round.next(), [0; 16]);
    layout.phase = SplitPhase::Founding {
        founders: layout.holders[settled as usize..].to_vec(),
        round: gc.round,
    };
    let mut accepted = save_cluster(Reply::Done, &cluster)?;
    accepted.writes.push(Write::Put {
        key: keys::gc(),
        value: gc.encode(),
    });
    Ok(accepted)
}

/// Sends new chunks to all shards. The proposer has begun the split's round in every group.
pub(crate) fn begin_move(state: &dyn KvRead, c: &op::Split) -> HandlerResult {
    let mut cluster = load_cluster(state)?;
    let layout = cluster.layout.as_mut().filter(|l| l.shards() == c.shards);
    let Some(layout) = layout.filter(|l| matches!(l.phase, SplitPhase::Founding { .. })) else {
        return accept_unchanged(Reply::Done);
    };
    let sources = (1..=layout.settled).map(GroupId).collect();
    layout.phase = SplitPhase::Moving { sources };
    save_cluster(Reply::Done, &cluster)
}

/// Notes that an old shard has no chunks of others. The last one ends the split.
pub(crate) fn finish_move(state: &dyn KvRead, c: &op::SplitShard) -> HandlerResult {
    let mut cluster = load_cluster(state)?;
    let Some(layout) = cluster.layout.as_mut().filter(|l| l.shards() == c.shards) else {
        return accept_unchanged(Reply::Done);
    };
    let SplitPhase::Moving { sources } = &mut layout.phase else {
        return accept_unchanged(Reply::Done);
    };
    if !sources.remove(&GroupId(c.group)) {
        return accept_unchanged(Reply::Done);
    }
    if sources.is_empty() {
        (layout.settled, layout.phase) = (c.shards, SplitPhase::Settled);
    }
    save_cluster(Reply::Done, &cluster)
}

pub(crate) fn narrow_shard(state: &dyn KvRead, c: &op::SplitShard) -> HandlerResult {
    let Some(share) = ChunkShare::new(GroupId(c.group), c.shards) else {
        return refuse(
            ErrorKind::Invalid,
            format!("group {} is none of {} shards", c.group, c.shards),
        );
    };
    if ChunkShare::load(state)?.is_some_and(|old| old.shards() >= c.shards) {
        return accept_unchanged(Reply::Done);
    }
    let (key, value) = (keys::chunk_share(), share.encode());
    accept(Reply::Done, vec![Write::Put { key, value }])
}

/// Refuses chunks that a split has given to other shards. Their sender's map is outdated.
pub(super) fn check_share<'a>(
    state: &dyn KvRead,
    names: impl IntoIterator<Item = &'a ChunkName>,
) -> Result<(), Refusal> {
    let share = ChunkShare::load(state)?.filter(|_| !is_armed(Bug::AcceptMovedChunks));
    let moved = share.and_then(|share| names.into_iter().find(|name| !share.contains(name)));
    match moved {
        Some(name) => Err(Refusal::again(format!(
            "a split has given chunk {name} to another shard; retry"
        ))),
        None => Ok(()),
    }
}

pub(crate) fn find_chunks(state: &dyn KvRead, c: &op::FindChunks) -> HandlerResult {
    let mut names = Vec::new();
    for (i, name) in split_names(&c.names)?.iter().enumerate() {
        if state.get(&keys::chunk(name))?.is_none() {
            names.push(i as u32);
        }
    }
    let round = load_gc_state(state)?.round;
    accept_unchanged(Reply::Missing { names, round })
}

/// Deletes the rows of chunks that have moved. Never deletes a chunk of the shard's own share.
pub(crate) fn release_chunks(state: &dyn KvRead, c: &op::ReleaseChunks) -> HandlerResult {
    let Some(share) = ChunkShare::load(state)?.filter(|share| share.shards() == c.shards) else {
        return refuse(
            ErrorKind::Conflict,
            format!("the shard is not in the split into {} shards", c.shards),
        );
    };
    let mut names = split_names(&c.names)?;
    names.retain(|name| !share.contains(name));
    delete_chunks(state, names, |_| true)
}
