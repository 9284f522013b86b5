//! Collection of unused chunks, in numbered rounds.
//!
//! Each group has a *round* and a *fence*. A commit carries the lowest round of all replies that it
//! depends on. A collector *starts* in the meta group, which gives it the number R. Then:
//!
//! 1. **Begin** R in every group: pins, additions, reads and removals carry R from now on.
//! 2. **Advance the fence** to R in every group: commits based on an older round are refused.
//! 3. **Mark** every chunk that is reachable from the *roots*: manifests, turn records and images,
//!    including those removed in round R or later.
//! 4. **Sweep** every shard: delete unmarked chunks with a stamp before R.
//! 5. **Purge** the records of what was removed before the fence, except tombstones.
//!
//! Rounds and fences only grow, and no fence is beyond its round. A late or repeated command
//! at worst starts another round, so a collector may die at any step and two of them do no harm.
//! `docs/design/10-chunk-collection.md` proves that no chunk in use is lost.

use tidepool_proto::wire::{MAX_RECORD_NAME, array, split_names};
use tidepool_proto::{ChunkName, ErrorKind, GcRound, SandboxId, TurnNo};

use super::{HandlerResult, accept, accept_unchanged, check_len, refuse};
use crate::bugs::{Bug, is_armed};
use crate::cluster::ClusterState;
use crate::command::op;
use crate::keys::{self, Table};
use crate::kv::{KvRead, ReadError, Write};
use crate::records::{ChunkState, GcState, ManifestRow, ShardStats, Tombstone};
use crate::refusal::Refusal;
use crate::reply::Reply;

/// The most bytes of a round's report.
pub const MAX_REPORT: usize = 64 << 10;
/// The reason why no collection starts during a split.
pub const SPLIT_UNDER_WAY: &str =
    "shards are being split over the nodes; collect garbage when that has ended";

/// Loads the round and the fence of a group.
pub fn load_gc_state(state: &dyn KvRead) -> Result<GcState, ReadError> {
    match state.get(&keys::gc())? {
        Some(value) => GcState::decode(&value),
        None => Ok(GcState::default()),
    }
}

pub(super) fn load_stats(state: &dyn KvRead) -> Result<ShardStats, Refusal> {
    Ok(match state.get(&keys::stats())? {
        Some(value) => ShardStats::decode(&value)?,
        None => ShardStats::default(),
    })
}

/// Refuses a commit that is based on a round before the fence.
pub(super) fn check_fence(gc: &GcState, round: GcRound) -> Result<(), Refusal> {
    // The round may be ahead of this group's: other groups may have begun one already.
    if round < gc.fence && !is_armed(Bug::NoFence) {
        return Err(Refusal::upload_again(format!(
            "the commit is based on round {round}, before the fence at {}: its chunks may be \
             collected; pin and upload them again",
            gc.fence
        )));
    }
    Ok(())
}

fn build_gc_reply(gc: &GcState) -> Reply {
    Reply::Gc {
        round: gc.round,
        fence: gc.fence,
    }
}

fn save_gc_state(gc: &GcState) -> HandlerResult {
    let write = Write::Put {
        key: keys::gc(),
        value: gc.encode(),
    };
    accept(build_gc_reply(gc), vec![write])
}

/// Gives a collector the number of the next round. The same token gets the same round, until
/// another collector starts one.
pub(crate) fn start_round(state: &dyn KvRead, c: &op::StartRound) -> HandlerResult {
    let token = array::<16>(&c.token, "the token of a round must have 16 bytes")?;
    if token == [0; 16] {
        return refuse(ErrorKind::Invalid, "the token of a round must not be zero");
    }
    let mut gc = load_gc_state(state)?;
    if gc.token == token {
        return accept_unchanged(build_gc_reply(&gc));
    }
    let map = ClusterState::load(state)?.and_then(|cluster| cluster.shard_map());
    if map.is_some_and(|map| map.is_splitting()) {
        return refuse(ErrorKind::Conflict, SPLIT_UNDER_WAY);
    }
    if gc.round.0 == u64::MAX {
        return refuse(ErrorKind::Failed, "no collection rounds are left");
    }
    gc.round = gc.round.next();
    gc.token = token;
    save_gc_state(&gc)
}

pub(crate) fn begin_round(state: &dyn KvRead, c: &op::Round) -> HandlerResult {
    let round = GcRound(c.round);
    let mut gc = load_gc_state(state)?;
    if round <= gc.round {
        return accept_unchanged(build_gc_reply(&gc));
    }
    gc.round = round;
    save_gc_state(&gc)
}

pub(crate) fn advance_fence(state: &dyn KvRead, c: &op::Round) -> HandlerResult {
    let round = GcRound(c.round);
    let mut gc = load_gc_state(state)?;
    if round > gc.round {
        return refuse(
            ErrorKind::Invalid,
            format!(
                "cannot advance the fence to round {round}: the group is at round {}",
                gc.round
            ),
        );
    }
    if round <= gc.fence {
        return accept_unchanged(build_gc_reply(&gc));
    }
    gc.fence = round;
    save_gc_state(&gc)
}

/// Deletes the rows of the given chunks, except those stamped since the round began.
pub(crate) fn sweep_chunks(state: &dyn KvRead, c: &op::Sweep) -> HandlerResult {
    let round = GcRound(c.round);
    let gc = load_gc_state(state)?;
    if round != gc.round || round != gc.fence {
        return refuse(
            ErrorKind::Conflict,
            format!(
                "cannot sweep round {round}: the group is at round {} with the fence at {}",
                gc.round, gc.fence
            ),
        );
    }
    delete_chunks(state, split_names(&c.names)?, |chunk| chunk.stamp < round)
}

/// Deletes the rows of the given chunks that exist and that `may_delete` accepts.
pub(super) fn delete_chunks(
    state: &dyn KvRead,
    mut names: Vec<ChunkName>,
    may_delete: impl Fn(&ChunkState) -> bool,
) -> HandlerResult {
    names.sort_unstable();
    names.dedup();
    let (mut writes, mut swept, mut bytes) = (Vec::new(), Vec::new(), 0u64);
    for name in names {
        let key = keys::chunk(&name);
        let Some(value) = state.get(&key)? else {
            continue;
        };
        let chunk = ChunkState::decode(&value)?;
        if may_delete(&chunk) {
            bytes += u64::from(chunk.len);
            swept.push(name);
            writes.push(Write::Delete { key });
        }
    }
    if !swept.is_empty() {
        let mut stats = load_stats(state)?;
        stats.chunks = stats.chunks.saturating_sub(swept.len() as u64);
        stats.chunk_bytes = stats.chunk_bytes.saturating_sub(bytes);
        writes.push(Write::Put {
            key: keys::stats(),
            value: stats.encode(),
        });
    }
    let names = swept;
    accept(Reply::Swept { names, bytes }, writes)
}

/// Deletes the remaining records of the listed sandboxes, checkpoints and images, if they were
/// removed before the fence. Tombstones stay.
pub(crate) fn purge_removed(state: &dyn KvRead, c: &op::Purge) -> HandlerResult {
    let fence = load_gc_state(state)?.fence;
    let mut writes = Vec::new();
    purge_sandboxes(state, fence, &c.sandboxes, &mut writes)?;
    purge_checkpoints(state, fence, &c.checkpoints, &mut writes)?;
    for tail in &c.images {
        purge_image(state, fence, tail, &mut writes)?;
    }
    accept(Reply::Done, writes)
}

fn purge_sandboxes(
    state: &dyn KvRead,
    fence: GcRound,
    ids: &[u8],
    writes: &mut Vec<Write>,
) -> Result<(), Refusal> {
    let (sandboxes, rest) = ids.as_chunks::<16>();
    if !rest.is_empty() {
        return refuse(
            ErrorKind::Invalid,
            format!("{} bytes of sandbox ids: not a multiple of 16", ids.len()),
        );
    }
    for id in sandboxes.iter().map(|id| SandboxId(*id)) {
        let Some(value) = state.get(&keys::tombstone(&id))? else {
            continue;
        };
        if Tombstone::decode(&value)?.removed < fence {
            for table in [Table::Manifest, Table::Turn] {
                writes.push(Write::DeletePrefix {
                    prefix: keys::of_sandbox(table, &id),
                });
            }
        }
    }
    Ok(())
}

fn purge_checkpoints(
    state: &dyn KvRead,
    fence: GcRound,
    places: &[u8],
    writes: &mut Vec<Write>,
) -> Result<(), Refusal> {
    // Each place is a sandbox id of 16 bytes and a big-endian turn of 8.
    let (checkpoints, rest) = places.as_chunks::<24>();
    if !rest.is_empty() {
        return refuse(
            ErrorKind::Invalid,
            format!(
                "{} bytes of checkpoints: not a multiple of 24",
                places.len()
            ),
        );
    }
    for place in checkpoints {
        let (id, turn) = place.split_at(16);
        let id = SandboxId(array(id, "a sandbox id must have 16 bytes")?);
        let turn = TurnNo(u64::from_be_bytes(array(turn, "a turn must have 8 bytes")?));
        let key = keys::manifest(&id, turn);
        let Some(value) = state.get(&key)? else {
            continue;
        };
        let removed = ManifestRow::decode(&value)?.removed;
        if removed.is_some_and(|round| round < fence) {
            writes.push(Write::Delete { key });
        }
    }
    Ok(())
}

/// Purges a removed image. `tail` is its key from [`keys::image_grave_tail`].
fn purge_image(
    state: &dyn KvRead,
    fence: GcRound,
    tail: &[u8],
    writes: &mut Vec<Write>,
) -> Result<(), Refusal> {
    let Some(removed) = keys::removal_round_of(tail) else {
        return refuse(
            ErrorKind::Invalid,
            "the key of a removed image is shorter than its round",
        );
    };
    // Only a bound: the tail is the round and a hash of the image.
    check_len(
        tail.len(),
        8 + MAX_RECORD_NAME,
        "the key of a removed image",
    )?;
    let key = keys::image_grave(tail);
    if removed < fence && state.get(&key)?.is_some() {
        writes.push(Write::Delete { key });
    }
    Ok(())
}

/// Saves the report of the newest round.
pub(crate) fn save_report(state: &dyn KvRead, c: &op::ReportGc) -> HandlerResult {
    check_len(c.report.len(), MAX_REPORT, "a collection report")?;
    let gc = load_gc_state(state)?;
    if GcRound(c.round) != gc.round {
        return refuse(
            ErrorKind::Conflict,
            format!(
                "the report is for round {}, but the newest round is {}",
                c.round, gc.round
            ),
        );
    }
    let write = Write::Put {
        key: keys::gc_report(),
        value: c.report.to_vec(),
    };
    accept(Reply::Done, vec![write])
}
