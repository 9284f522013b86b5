//! Answers to [`Query`]: rows, histories, and the pages that a garbage collection reads.
//!
//! `requests` calls [`answer`] once raft has confirmed a read.
//!
//! The pages follow `requests::gc` of `store/node`. They are short here, so that other events
//! happen between them.

use bytes::Bytes;
use tidepool_proto::manifest::Manifest;
use tidepool_proto::turn::TurnHeader;
use tidepool_proto::{CheckpointId, ChunkName, GcRound, GroupId, SandboxId, TurnNo, body};
use tidepool_store_state_machine::expiry::Ages;
use tidepool_store_state_machine::keys::{self, Table};
use tidepool_store_state_machine::{
    ChunkState, ImageState, ManifestRow, SandboxState, SessionState, Tombstone, decode_number, gc,
    op,
};

use crate::content::Content;
use crate::disk::{Body, Replica, SimDisk};
use crate::messages::{Answer, History, Query, RequestError, RequestResult};

const ROWS_PER_PAGE: usize = 12;

fn unreadable<E>(_: E) -> RequestError {
    RequestError::Unreadable
}

/// Answers a query from the present state of a group.
pub(super) fn answer(
    content: &Content,
    disk: &mut SimDisk,
    group: GroupId,
    query: &Query,
) -> RequestResult<Answer> {
    if let Query::Links(names) = query {
        return read_links(content, disk, group, names);
    }
    let replica = disk.replica(group).ok_or(RequestError::NotLeader(None))?;
    match query {
        Query::Row(key) => Ok(Answer::Row(replica.rows.get(key).cloned())),
        Query::Manifest {
            sandbox,
            checkpoint,
        } => read_manifest(replica, sandbox, checkpoint),
        Query::History(id) => read_history(replica, id).map(|h| Answer::History(h.map(Box::new))),
        Query::Roots { round, after } => read_roots(replica, group, *round, after),
        Query::OldChunks { round, after } => read_old_chunks(replica, *round, after),
        Query::Sessions => Ok(read_sessions(replica)),
        Query::Chunks => {
            let prefix = keys::table(Table::Chunk);
            let rows = replica.rows_with_prefix(&prefix);
            let names = rows.filter_map(|(key, _)| key.last_chunk().copied().map(ChunkName));
            Ok(Answer::Chunks(names.collect()))
        }
        // Never reached: `Links` is answered above, and `Lease` by the caller.
        Query::Links(_) | Query::Lease { .. } => Err(RequestError::Conflict),
    }
}

fn read_manifest(
    replica: &Replica,
    sandbox: &SandboxId,
    checkpoint: &CheckpointId,
) -> RequestResult<Answer> {
    let round = gc::load_gc_state(replica).map_err(unreadable)?.round;
    let rows = &replica.rows;
    let row = match rows.get(&keys::checkpoint(sandbox, checkpoint)) {
        Some(turn) => {
            let turn = TurnNo(decode_number(turn).map_err(unreadable)?);
            rows.get(&keys::manifest(sandbox, turn))
        }
        None => None,
    };
    let manifest = row.map(|r| ManifestRow::decode(r).map(|r| r.manifest.to_vec()));
    let manifest = manifest.transpose().map_err(unreadable)?;
    Ok(Answer::Manifest { round, manifest })
}

fn read_history(replica: &Replica, id: &SandboxId) -> RequestResult<Option<History>> {
    let Some(row) = replica.rows.get(&keys::sandbox(id)) else {
        return Ok(None);
    };
    let mut checkpoints = Vec::new();
    for (key, value) in replica.rows_with_prefix(&keys::of_sandbox(Table::Manifest, id)) {
        let row = ManifestRow::decode(value).map_err(unreadable)?;
        if let Some(turn) = keys::turn_of(key)
            && row.removed.is_none()
        {
            checkpoints.push((turn, row.id));
        }
    }
    let is_kept = |c: &CheckpointId| replica.rows.contains_key(&keys::keep(id, c));
    Ok(Some(History {
        kept: checkpoints
            .iter()
            .map(|(_, c)| *c)
            .filter(is_kept)
            .collect(),
        labels: replica
            .rows
            .get(&keys::labels(id))
            .cloned()
            .unwrap_or_default(),
        ages: Ages::load(replica, &keys::sandbox_ages(id)).map_err(unreadable)?,
        sandbox: SandboxState::decode(row).map_err(unreadable)?,
        checkpoints,
    }))
}

fn read_sessions(replica: &Replica) -> Answer {
    let prefix = keys::table(Table::Session);
    let rows = replica.rows_with_prefix(&prefix);
    let sessions = rows.filter_map(|(key, value)| {
        let id = <[u8; 16]>::try_from(&key[1..]).ok()?;
        Some((id, SessionState::decode(value).ok()?))
    });
    Answer::Sessions(sessions.collect())
}

/// Fails unless the GC fence of a group is at this round.
fn check_fence(replica: &Replica, round: GcRound) -> RequestResult<()> {
    match gc::load_gc_state(replica).map_err(unreadable)?.fence == round {
        true => Ok(()),
        false => Err(RequestError::Conflict),
    }
}

/// The roots that a collection marks from, and the rows it may purge at its end.
struct RootScan<'a> {
    replica: &'a Replica,
    round: GcRound,
    roots: Vec<ChunkName>,
    /// Keys of images that were removed before the round.
    images: Vec<Bytes>,
    /// Ids of sandboxes that were removed before the round, one after the other.
    sandboxes: Vec<u8>,
    /// Ids and turns of checkpoints that were removed before the round, one after the other.
    checkpoints: Vec<u8>,
}

impl RootScan<'_> {
    /// Whether a row's chunks must be marked: it is not removed, or only since this round began.
    fn is_live(&self, removed: Option<GcRound>) -> bool {
        removed.is_none_or(|at| at >= self.round)
    }

    fn add_row(&mut self, table: Table, key: &[u8], value: &[u8]) -> RequestResult<()> {
        let key = &key[1..];
        match table {
            Table::Image => self.add_image_roots(value),
            Table::ImageGrave => {
                let removed = keys::removal_round_of(key);
                if self.is_live(removed) {
                    return self.add_image_roots(value);
                }
                self.images.push(Bytes::copy_from_slice(key));
                Ok(())
            }
            _ => self.add_turn_or_manifest(table, key, value),
        }
    }

    fn add_image_roots(&mut self, value: &[u8]) -> RequestResult<()> {
        let image = ImageState::decode(value).map_err(unreadable)?;
        self.roots.extend(image.roots);
        Ok(())
    }

    fn add_turn_or_manifest(
        &mut self,
        table: Table,
        key: &[u8],
        value: &[u8],
    ) -> RequestResult<()> {
        let Some((id, turn)) = key.split_first_chunk::<16>() else {
            return Err(RequestError::Unreadable);
        };
        let tombstone = self.replica.rows.get(&keys::tombstone(&SandboxId(*id)));
        let tombstone = tombstone.map(|t| Tombstone::decode(t)).transpose();
        let removed = tombstone.map_err(unreadable)?.map(|t| t.removed);
        if !self.is_live(removed) {
            self.sandboxes.extend_from_slice(id);
        } else if table == Table::Turn {
            let record = TurnHeader::decode(value).map_err(unreadable)?;
            self.roots.extend(record.links);
        } else {
            let row = ManifestRow::decode(value).map_err(unreadable)?;
            if self.is_live(row.removed) {
                let manifest = Manifest::decode(row.manifest).map_err(unreadable)?;
                self.roots.extend(manifest.links());
            } else {
                self.checkpoints.extend_from_slice(id);
                self.checkpoints.extend_from_slice(turn);
            }
        }
        Ok(())
    }

    fn into_answer(self, next: Vec<u8>) -> Answer {
        let purge = op::Purge {
            images: self.images,
            sandboxes: self.sandboxes.into(),
            checkpoints: self.checkpoints.into(),
        };
        let has_work = purge != op::Purge::default();
        Answer::Roots {
            names: self.roots,
            purge: has_work.then(|| Box::new(op::Op::Purge(purge))),
            next,
        }
    }
}

/// Reads the page of roots after the key `after`. The last page has an empty `next`.
fn read_roots(
    replica: &Replica,
    group: GroupId,
    round: GcRound,
    after: &[u8],
) -> RequestResult<Answer> {
    check_fence(replica, round)?;
    let tables = match group {
        GroupId::META => [Table::Image, Table::ImageGrave],
        _ => [Table::Manifest, Table::Turn],
    };
    let mut scan = RootScan {
        replica,
        round,
        roots: Vec::new(),
        images: Vec::new(),
        sandboxes: Vec::new(),
        checkpoints: Vec::new(),
    };
    let mut rows = 0;
    for table in tables {
        let prefix = keys::table(table);
        if !after.is_empty() && after[0] > prefix[0] {
            continue;
        }
        let table_rows = replica.rows_with_prefix(&prefix);
        for (key, value) in table_rows.filter(|(k, _)| k.as_slice() > after) {
            scan.add_row(table, key, value)?;
            rows += 1;
            if rows >= ROWS_PER_PAGE {
                return Ok(scan.into_answer(key.clone()));
            }
        }
    }
    Ok(scan.into_answer(Vec::new()))
}

/// Reads the links of chunks from their bodies.
fn read_links(
    content: &Content,
    disk: &mut SimDisk,
    group: GroupId,
    names: &[ChunkName],
) -> RequestResult<Answer> {
    let mut links = Vec::new();
    for name in names.iter().take(ROWS_PER_PAGE) {
        let replica = disk.replica(group).ok_or(RequestError::NotLeader(None))?;
        let Some(row) = replica.rows.get(&keys::chunk(name)) else {
            links.push(None);
            continue;
        };
        if !ChunkState::decode(row).map_err(unreadable)?.linked {
            links.push(Some(Vec::new()));
            continue;
        }
        if disk.read_body(name) != Some(Body::Whole) {
            return Err(RequestError::Unreadable);
        }
        links.push(Some(body::links(content.body(name)).map_err(unreadable)?));
    }
    Ok(Answer::Links(links))
}

fn read_old_chunks(replica: &Replica, round: GcRound, after: &[u8]) -> RequestResult<Answer> {
    check_fence(replica, round)?;
    let (mut names, mut next) = (Vec::new(), Vec::new());
    let prefix = keys::table(Table::Chunk);
    let rows = replica.rows_with_prefix(&prefix);
    let rows = rows.filter(|(k, _)| k.as_slice() > after);
    for (i, (key, value)) in rows.enumerate() {
        if ChunkState::decode(value).map_err(unreadable)?.stamp < round
            && let Ok(name) = <[u8; 32]>::try_from(&key[1..])
        {
            names.push(ChunkName(name));
        }
        if i + 1 >= ROWS_PER_PAGE {
            next = key.clone();
            break;
        }
    }
    Ok(Answer::OldChunks { names, next })
}
