//! The parts of a group's state that a collection reads page by page: roots, links and old chunks.
//!
//! Pages come from different moments. This is safe because, except in a dry run, a group gives
//! roots and old chunks only after moving its fence: from then on, no commit can rely on anything
//! older, and records that are removed between two pages still count as roots.
//!
//! The collecting node calls [`query_group`]; the API calls the readers when another node asks.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message as _;
use tidepool_proto::api::space::UsageKind;
use tidepool_proto::body;
use tidepool_proto::manifest::Manifest;
use tidepool_proto::teams::find_team;
use tidepool_proto::turn::TurnHeader;
use tidepool_proto::wire::{
    ABSENT, ANSWER_BYTES, WireError, join_names, request, response, split_names,
};
use tidepool_proto::{CheckpointId, ChunkName, ErrorKind, GcRound, GroupId, SandboxId};
use tidepool_store_state_machine::keys::{self, Table};
use tidepool_store_state_machine::rest::Rest;
use tidepool_store_state_machine::{
    ChunkState, Command, GcState, ImageState, ManifestRow, SandboxState, Tombstone, op,
};

use super::usage::Owner;
use crate::context::NodeContext;
use crate::request_error::RequestError;

/// Limit of the rows read for one page of roots.
const MAX_ROOT_ROWS: usize = 4096;
/// Limit of the rows read for one page of old chunks.
const MAX_CHUNK_ROWS: usize = 16 * MAX_ROOT_ROWS;

/// Queries a group on whatever node leads it.
pub(super) async fn query_group(
    context: &Arc<NodeContext>,
    group: GroupId,
    query: request::Op,
) -> Result<response::Op, RequestError> {
    let answer = match query.clone() {
        request::Op::GcRoots(r) => read_roots(context, r).await,
        request::Op::GcLinks(r) => read_links(context, r).await,
        request::Op::GcOld(r) => read_old_chunks(context, r).await,
        _ => return Err(RequestError::invalid("not a query of a collection")),
    };
    match answer {
        Err(e) if e.is_not_leader() => Ok(context.client.call_group(group, query).await?),
        answer => answer,
    }
}

/// A chunk with its links, or with `None` if it is missing.
pub(crate) type ChunkLinks = (ChunkName, Option<Vec<ChunkName>>);

/// Asks the leader of a group for the links of chunks. Returns the first ones, at least one.
pub(crate) async fn query_links(
    context: &Arc<NodeContext>,
    group: GroupId,
    names: &[ChunkName],
) -> Result<Vec<ChunkLinks>, RequestError> {
    Ok(query_links_and_lens(context, group, names).await?.0)
}

/// As [`query_links`], with exactly one length for each chunk.
pub(super) async fn query_links_and_lens(
    context: &Arc<NodeContext>,
    group: GroupId,
    names: &[ChunkName],
) -> Result<(Vec<ChunkLinks>, Vec<u32>), RequestError> {
    let unexpected = || RequestError::unexpected_answer(format!("group {group}"));
    let query = request::Op::GcLinks(request::GcLinks {
        group: group.0,
        names: join_names(names),
    });
    let response::Op::GcLinks(page) = query_group(context, group, query).await? else {
        return Err(unexpected());
    };
    let (counts, _) = page.counts.as_chunks::<4>();
    let (mut links, _) = page.links.as_chunks::<32>();
    let (lens, _) = page.lens.as_chunks::<4>();
    if counts.is_empty() || counts.len() > names.len() || lens.len() != counts.len() {
        return Err(unexpected());
    }
    let mut chunks = Vec::with_capacity(counts.len());
    for (name, count) in names.iter().zip(counts) {
        let own = match u32::from_le_bytes(*count) {
            ABSENT => None,
            count => Some(links.split_off(..count as usize).ok_or_else(unexpected)?),
        };
        chunks.push((
            *name,
            own.map(|own| own.iter().map(|n| ChunkName(*n)).collect()),
        ));
    }
    Ok((
        chunks,
        lens.iter().map(|len| u32::from_le_bytes(*len)).collect(),
    ))
}

fn check_group(context: &NodeContext, group: GroupId) -> Result<(), RequestError> {
    if context.shard_map.has_group(group) {
        Ok(())
    } else {
        Err(WireError::Field("there is no such group").into())
    }
}

/// Checks that the group's fence is at the collection's round. Dry runs have no round and no fence.
fn check_fence(context: &NodeContext, group: GroupId, round: GcRound) -> Result<(), RequestError> {
    if round == GcRound::NONE {
        return Ok(());
    }
    let gc = match context.db.get_state(group, &keys::gc())? {
        Some(value) => GcState::decode(&value)?,
        None => GcState::default(),
    };
    if gc.fence != round {
        return Err(RequestError::new(
            ErrorKind::Conflict,
            format!(
                "the fence of group {group} is at round {}, not {round}",
                gc.fence
            ),
        ));
    }
    Ok(())
}

/// Collects the roots of one page, and the removed records that can be deleted for good.
struct RootPage<'a> {
    context: &'a NodeContext,
    group: GroupId,
    /// [`GcRound::NONE`] for a dry run.
    round: GcRound,
    /// Sorted ids of live checkpoints that a dry run treats as removed. Empty in a real run, which
    /// would sweep their chunks.
    removed_checkpoints: Bytes,
    names: BytesMut,
    /// Number of records that added at least one name.
    items: u64,
    purge: op::Purge,
    purged_sandboxes: BytesMut,
    purged_checkpoints: BytesMut,
    /// The sandbox of the last row, and the round in which it was removed, if it was.
    last_sandbox: Option<(SandboxId, Option<GcRound>)>,
    owners: Vec<response::RootOwner>,
    /// The sandbox of the last root, the owner of its newest checkpoint, and that checkpoint.
    last_owner: Option<(SandboxId, Owner, Option<CheckpointId>)>,
}

impl RootPage<'_> {
    /// Whether a record is a root. `removed_in` is `None` unless the record was removed. A record
    /// removed since the round began still counts; in a dry run, no removed record does.
    fn is_root(&self, removed_in: Option<GcRound>) -> bool {
        removed_in.is_none_or(|round| self.round != GcRound::NONE && round >= self.round)
    }

    fn add_names(&mut self, owner: &Owner, names: impl IntoIterator<Item = ChunkName>) {
        let mut count = 0;
        for name in names {
            self.names.put_slice(&name.0);
            count += 1;
        }
        if count > 0 {
            self.items += 1;
            owner.append_to(&mut self.owners, count);
        }
    }

    /// Finds the owner of a checkpoint or, without one, of a turn.
    fn find_owner(&mut self, id: SandboxId, checkpoint: Option<CheckpointId>) -> Owner {
        let last = self.last_owner.take().filter(|(last, ..)| *last == id);
        let last =
            last.unwrap_or_else(|| self.load_owner(id).unwrap_or((id, Owner::REMOVED, None)));
        let (_, owner, head) = self.last_owner.insert(last);
        let kind = match checkpoint {
            _ if *owner == Owner::REMOVED => owner.kind,
            None => UsageKind::Turns,
            Some(_) if checkpoint == *head => owner.kind,
            Some(_) => UsageKind::OldCheckpoints,
        };
        let team = owner.team.clone();
        Owner { kind, team }
    }

    /// Returns `None` for a removed sandbox. Damage does so too: statistics must stop no
    /// collection.
    fn load_owner(&self, id: SandboxId) -> Option<(SandboxId, Owner, Option<CheckpointId>)> {
        let row = self.context.db.get_state(self.group, &keys::sandbox(&id));
        let sandbox = SandboxState::decode(&row.ok()??).ok()?;
        let rest = Rest::load(&self.context.state_of(self.group), &id, &sandbox).ok()?;
        let owner = Owner {
            kind: rest.map_or(UsageKind::Sandboxes, |rest| rest.kind),
            team: find_team(&sandbox.name).map(String::from),
        };
        Some((id, owner, sandbox.head))
    }

    /// Returns the round in which a sandbox was removed, if it was. Also adds the sandbox to the
    /// purge if it was removed before this round.
    fn find_removal(&mut self, id: SandboxId) -> Result<Option<GcRound>, RequestError> {
        if let Some((last, removed_in)) = self.last_sandbox
            && last == id
        {
            return Ok(removed_in);
        }
        let tombstone = self
            .context
            .db
            .get_state(self.group, &keys::tombstone(&id))?;
        let removed_in = match tombstone {
            Some(tombstone) => Some(Tombstone::decode(&tombstone)?.removed),
            None => None,
        };
        self.last_sandbox = Some((id, removed_in));
        if removed_in.is_some_and(|round| round < self.round) {
            self.purged_sandboxes.put_slice(&id.0);
        }
        Ok(removed_in)
    }

    fn add_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), RequestError> {
        let table = key.first().copied().unwrap_or_default();
        if table == Table::Image as u8 {
            let owner = Owner::of_image_row(&String::from_utf8_lossy(&key[1..]));
            self.add_names(&owner, ImageState::decode(value)?.roots);
            Ok(())
        } else if table == Table::ImageGrave as u8 {
            self.add_removed_image(&key[1..], value)
        } else {
            self.add_sandbox_row(table, &key[1..], value)
        }
    }

    fn add_removed_image(&mut self, key: &[u8], value: &[u8]) -> Result<(), RequestError> {
        let removed_in = keys::removal_round_of(key);
        if self.is_root(removed_in) {
            self.add_names(&Owner::REMOVED, ImageState::decode(value)?.roots);
        } else {
            self.purge.images.push(Bytes::copy_from_slice(key));
        }
        Ok(())
    }

    /// Adds a turn or a checkpoint. Its key is a sandbox id and a turn number.
    fn add_sandbox_row(&mut self, table: u8, key: &[u8], value: &[u8]) -> Result<(), RequestError> {
        let Some((id, turn)) = key.split_first_chunk::<16>() else {
            return Err(RequestError::corruption("a row has no sandbox id"));
        };
        let removed_in = self.find_removal(SandboxId(*id))?;
        if !self.is_root(removed_in) {
            return Ok(());
        }
        if table == Table::Turn as u8 {
            let record =
                TurnHeader::decode(value).map_err(|e| RequestError::corruption(e.to_string()))?;
            if !record.links.is_empty() {
                let owner = self.find_owner(SandboxId(*id), None);
                self.add_names(&owner, record.links);
            }
            return Ok(());
        }
        let row = ManifestRow::decode(value)?;
        if !self.is_root(row.removed) {
            self.purged_checkpoints.put_slice(id);
            self.purged_checkpoints.put_slice(turn);
            return Ok(());
        }
        let (removed, _) = self.removed_checkpoints.as_chunks::<32>();
        if removed.binary_search(&row.id.0).is_ok() {
            return Ok(());
        }
        let manifest = Manifest::decode(row.manifest).map_err(|e| {
            RequestError::corruption(format!("the manifest of checkpoint {}: {e}", row.id))
        })?;
        let owner = match row.removed {
            Some(_) => Owner::REMOVED,
            None => self.find_owner(SandboxId(*id), Some(row.id)),
        };
        self.add_names(&owner, manifest.links());
        Ok(())
    }

    /// Encodes the page. `next` is the cursor of the following one, or empty after the last.
    fn finish(mut self, next: Bytes) -> response::GcNames {
        self.purge.sandboxes = self.purged_sandboxes.freeze();
        self.purge.checkpoints = self.purged_checkpoints.freeze();
        let purge = if self.purge == op::Purge::default() {
            Bytes::new()
        } else {
            let command = Command::from(op::Op::Purge(self.purge));
            command.encode_to_vec().into()
        };
        response::GcNames {
            purge,
            items: self.items,
            names: self.names.freeze(),
            next,
            lens: Bytes::new(),
            owners: self.owners,
        }
    }
}

/// Reads a page of roots: from images in the meta group, from checkpoints and journaled outputs in
/// shards. The cursor is the key of the last row.
pub(crate) async fn read_roots(
    context: &Arc<NodeContext>,
    r: request::GcPage,
) -> Result<response::Op, RequestError> {
    let (group, round) = (GroupId(r.group), GcRound(r.round));
    check_group(context, group)?;
    let tables: &'static [Table] = match group {
        GroupId::META => &[Table::Image, Table::ImageGrave],
        _ => &[Table::Manifest, Table::Turn],
    };
    context
        .read_group(group, move |context| {
            check_fence(context, group, round)?;
            let mut page = RootPage {
                context,
                group,
                round,
                removed_checkpoints: r.without,
                names: BytesMut::new(),
                items: 0,
                purge: op::Purge::default(),
                purged_sandboxes: BytesMut::new(),
                purged_checkpoints: BytesMut::new(),
                last_sandbox: None,
                owners: Vec::new(),
                last_owner: None,
            };
            let mut next = Bytes::new();
            let mut rows = 0;
            for table in tables {
                let prefix = keys::table(*table);
                // A key's first byte is its table. Skip the tables that earlier pages finished.
                if !r.after.is_empty() && r.after[0] > prefix[0] {
                    continue;
                }
                let mut error = None;
                let add_row = |key: &[u8], value: Result<Vec<u8>, _>| {
                    if key == &r.after[..] {
                        return true;
                    }
                    let added = value
                        .map_err(RequestError::from)
                        .and_then(|value| page.add_row(key, &value));
                    if let Err(e) = added {
                        error = Some(e);
                        return false;
                    }
                    rows += 1;
                    if rows >= MAX_ROOT_ROWS || page.names.len() >= ANSWER_BYTES {
                        next = Bytes::copy_from_slice(key);
                        return false;
                    }
                    true
                };
                context.db.scan_state(group, &prefix, &r.after, add_row)?;
                if let Some(e) = error {
                    return Err(e);
                }
                if !next.is_empty() {
                    break;
                }
            }
            Ok(response::Op::GcRoots(page.finish(next)))
        })
        .await
}

/// Reads the links of chunks. The answer may cover only the first ones.
pub(crate) async fn read_links(
    context: &Arc<NodeContext>,
    r: request::GcLinks,
) -> Result<response::Op, RequestError> {
    let group = GroupId(r.group);
    check_group(context, group)?;
    let names = split_names(&r.names)?;
    context
        .read_group(group, move |context| {
            let (mut counts, mut links) = (BytesMut::new(), BytesMut::new());
            let mut lens = BytesMut::new();
            for name in &names {
                if links.len() >= ANSWER_BYTES {
                    break;
                }
                let Some(value) = context.db.get_state(group, &keys::chunk(name))? else {
                    counts.put_u32_le(ABSENT);
                    lens.put_u32_le(0);
                    continue;
                };
                let chunk = ChunkState::decode(&value)?;
                lens.put_u32_le(chunk.len);
                if !chunk.linked {
                    counts.put_u32_le(0);
                    continue;
                }
                let damaged =
                    |what: &str| RequestError::corruption(format!("chunk {name}: {what}"));
                let Some(body) = context.bodies.store.get(name)? else {
                    return Err(damaged("its body is missing"));
                };
                let linked = body::links(&body).map_err(|e| damaged(&e.to_string()))?;
                counts.put_u32_le(linked.len() as u32);
                for link in linked {
                    links.put_slice(&link.0);
                }
            }
            Ok(response::Op::GcLinks(response::GcLinks {
                counts: counts.freeze(),
                links: links.freeze(),
                lens: lens.freeze(),
            }))
        })
        .await
}

/// Reads a page of the chunks that were neither added nor pinned since the round began. For a dry
/// run, all chunks count as old.
pub(crate) async fn read_old_chunks(
    context: &Arc<NodeContext>,
    r: request::GcPage,
) -> Result<response::Op, RequestError> {
    let (group, round) = (GroupId(r.group), GcRound(r.round));
    check_group(context, group)?;
    context
        .read_group(group, move |context| {
            check_fence(context, group, round)?;
            let prefix = keys::table(Table::Chunk);
            let (mut names, mut lens, mut next) = (BytesMut::new(), BytesMut::new(), Bytes::new());
            let mut error = None;
            let mut rows = 0;
            let add_row = |key: &[u8], value: Result<Vec<u8>, _>| {
                if key == &r.after[..] {
                    return true;
                }
                let chunk = value
                    .map_err(RequestError::from)
                    .and_then(|v| Ok(ChunkState::decode(&v)?));
                match chunk {
                    Ok(chunk) if round == GcRound::NONE || chunk.stamp < round => {
                        names.put_slice(&key[1..]);
                        lens.put_u32_le(chunk.len);
                    }
                    Ok(_) => {}
                    Err(e) => {
                        error = Some(e);
                        return false;
                    }
                }
                rows += 1;
                if rows >= MAX_CHUNK_ROWS {
                    next = Bytes::copy_from_slice(key);
                    return false;
                }
                true
            };
            context.db.scan_state(group, &prefix, &r.after, add_row)?;
            match error {
                Some(e) => Err(e),
                None => Ok(response::Op::GcOld(response::GcNames {
                    names: names.freeze(),
                    lens: lens.freeze(),
                    next,
                    ..response::GcNames::default()
                })),
            }
        })
        .await
}
