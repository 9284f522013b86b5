//! Requests for chunks: pinning, uploading and reading them, and ending an upload session.
//!
//! `Api::dispatch` calls these handlers. A chunk exists if its shard's state has a *row* for it.
//! A *pin* protects it from the current round of garbage collection. Answers carry the lowest
//! round of their shards, because a commit that rests on too old a round is refused. A *session*
//! only makes a collection wait a while for an upload.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use tidepool_basics::tasks;
use tidepool_proto::body::{check, is_linked};
use tidepool_proto::wire::{
    ANSWER_BYTES, MAX_SESSION_TTL_MS, array, join_names, request, response, split_bodies,
    split_names,
};
use tidepool_proto::{ChunkName, ErrorKind, GcRound, GroupId, NodeId};
use tidepool_store_state_machine::{Command, Reply, ShardMap, keys, op};
use tokio::sync::{Semaphore, oneshot};

use super::{DONE, OperationResult};
use crate::context::NodeContext;
use crate::maintenance::splits::find_missing_chunks;
use crate::replication::driver::{DriverError, await_reply, now_ms};
use crate::request_error::RequestError;
use crate::storage::db::DbError;

/// Attempts of an upload whose chunks are being collected. The second brings all bodies, so no
/// shard should refuse it.
const PUT_ATTEMPTS: usize = 3;
/// Size up to which an upload is checked on the async thread, in bytes. Handing it to a blocking
/// thread would cost more.
const MAX_INLINE_CHECK: u64 = 256 << 10;

fn session_expiry(ttl_ms: u64) -> u64 {
    now_ms().saturating_add(ttl_ms.min(MAX_SESSION_TTL_MS))
}

fn check_session(session: &Bytes) -> Result<(), RequestError> {
    array::<16>(session, "a session id has 16 bytes")?;
    Ok(())
}

/// Proposes all commands before any reply is awaited, so that the shards work at the same time.
fn propose_all(
    context: &NodeContext,
    commands: impl Iterator<Item = (GroupId, op::Op)>,
) -> Vec<(GroupId, oneshot::Receiver<Result<Reply, DriverError>>)> {
    commands
        .map(|(group, op)| (group, context.driver.propose(group, Command::from(op))))
        .collect()
}

/// Pins chunks, and returns the names of the missing or damaged ones.
pub(super) async fn pin_chunks(context: &Arc<NodeContext>, r: request::Pin) -> OperationResult {
    check_session(&r.session)?;
    let (names, map) = (split_names(&r.names)?, context.shard_map.get());
    let (mut missing, mut round) = pin_in_shards(context, map, &r, &names).await?;
    let (moving, staying): (Vec<_>, Vec<_>) =
        (missing.iter().copied()).partition(|name| map.left_by_chunk(name).is_some());
    if !moving.is_empty() {
        // A chunk that is still in its old shard is safe: no collection runs until it has moved.
        let left = |name: &ChunkName| map.left_by_chunk(name).unwrap_or(map.of_chunk(name));
        let absent = find_missing_chunks(context, &moving, left).await?;
        // It may have moved between the two questions.
        let (still_missing, later) = pin_in_shards(context, map, &r, &absent).await?;
        missing = still_missing.into_iter().chain(staying).collect();
        round = round.lower(later);
    }
    let missing =
        (names.iter()).filter(|n| missing.contains(*n) || context.bodies.damaged.contains(n));
    Ok(response::Op::Pinned(response::Pinned {
        missing: join_names(missing),
        round: round.0,
    }))
}

/// Pins chunks in their shards. Returns the missing ones, and the lowest round of the shards.
async fn pin_in_shards(
    context: &NodeContext,
    map: ShardMap,
    r: &request::Pin,
    names: &[ChunkName],
) -> Result<(BTreeSet<ChunkName>, GcRound), RequestError> {
    let expires_ms = session_expiry(r.ttl_ms);
    // The positions of each shard's names in `names`.
    let mut positions: BTreeMap<GroupId, Vec<usize>> = BTreeMap::new();
    for (i, name) in names.iter().enumerate() {
        let shard = map.of_chunk(name);
        positions.entry(shard).or_default().push(i);
    }
    if context.space.is_full() {
        return Err(context.full_disk_error(positions.keys().copied()));
    }
    let commands = positions.iter().map(|(group, positions)| {
        let op = op::Op::Pin(op::Pin {
            session: r.session.clone(),
            expires_ms,
            names: join_names(positions.iter().map(|i| &names[*i])),
        });
        (*group, op)
    });
    let mut all_missing = BTreeSet::new();
    let mut lowest_round = GcRound::NONE;
    for (group, result) in propose_all(context, commands) {
        if let Reply::Missing {
            names: missing,
            round,
        } = await_reply(result).await?
        {
            lowest_round = lowest_round.lower(round);
            // `missing` holds positions among the names that this shard was sent.
            for i in missing {
                if let Some(i) = positions[&group].get(i as usize) {
                    all_missing.insert(names[*i]);
                }
            }
        }
    }
    Ok((all_missing, lowest_round))
}

pub(super) async fn put_chunks(context: &Arc<NodeContext>, mut r: request::Put) -> OperationResult {
    let bodies = split_bodies(&r.lens, std::mem::take(&mut r.bodies))?;
    put_bodies(context, r, bodies, Origin::Network).await
}

/// The place where bodies were encoded.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    Network,
    /// They have crossed nothing that their checksums guard.
    OwnProcess,
}

/// Stores chunks: bodies first, then the log entries that name them.
pub(crate) async fn put_bodies(
    context: &Arc<NodeContext>,
    r: request::Put,
    bodies: Vec<Bytes>,
    origin: Origin,
) -> OperationResult {
    check_session(&r.session)?;
    let names = split_names(&r.names)?;
    if names.len() != bodies.len() {
        return Err(RequestError::invalid(format!(
            "{} names for {} bodies",
            names.len(),
            bodies.len()
        )));
    }
    let bytes: u64 = bodies.iter().map(|b| b.len() as u64).sum();
    let Some(_reservation) = context.space.reserve(bytes) else {
        let groups = names.iter().map(|n| context.shard_map.of_chunk(n));
        return Err(context.full_disk_error(groups));
    };
    let bodies: BTreeMap<ChunkName, Bytes> = names.into_iter().zip(bodies).collect();
    // No body of these names may be deleted while this upload waits for its log entries.
    let _held = context.holds.hold(bodies.keys().copied());
    let (bodies, new) = if bytes <= MAX_INLINE_CHECK {
        find_new_bodies(context, bodies, origin)?
    } else {
        context
            .run_blocking(move |context| find_new_bodies(context, bodies, origin))
            .await?
    };
    let upload = Upload {
        context,
        session: r.session,
        expires_ms: session_expiry(r.ttl_ms),
        bodies,
        stored: BTreeSet::new(),
        answer: response::Put::default(),
    };
    upload.run(new).await
}

type NamedBodies = Vec<(ChunkName, Bytes)>;

/// An upload in progress.
struct Upload<'a> {
    context: &'a Arc<NodeContext>,
    session: Bytes,
    expires_ms: u64,
    bodies: BTreeMap<ChunkName, Bytes>,
    /// Names whose bodies this upload has stored.
    stored: BTreeSet<ChunkName>,
    answer: response::Put,
}

impl Upload<'_> {
    /// Stores the `new` bodies and adds all chunks. A shard refuses if it has collected a chunk
    /// whose body this upload skipped. The next attempt stores all skipped bodies of that shard.
    async fn run(mut self, mut new: NamedBodies) -> OperationResult {
        let mut pending: BTreeMap<GroupId, Vec<ChunkName>> = BTreeMap::new();
        for name in self.bodies.keys() {
            let shard = self.context.shard_map.of_chunk(name);
            pending.entry(shard).or_default().push(*name);
        }
        for _ in 0..PUT_ATTEMPTS {
            if !new.is_empty() {
                self.store_bodies(new).await?;
            }
            let collected = self.add_chunks(&pending).await?;
            if collected.is_empty() {
                self.answer.stored = self.stored.len() as u64;
                self.answer.present = (self.bodies.len() - self.stored.len()) as u64;
                return Ok(response::Op::Put(self.answer));
            }
            pending.retain(|group, _| collected.contains(group));
            new = pending
                .values()
                .flatten()
                .filter(|n| !self.stored.contains(*n))
                .map(|n| (*n, self.bodies[n].clone()))
                .collect();
        }
        Err(RequestError::retry(
            "these chunks are being collected; send them again",
        ))
    }

    async fn store_bodies(&mut self, bodies: NamedBodies) -> Result<(), RequestError> {
        let names: Vec<ChunkName> = bodies.iter().map(|(n, _)| *n).collect();
        push_to_followers(self.context, &bodies);
        self.answer.stored_bytes += bodies.iter().map(|(_, b)| b.len() as u64).sum::<u64>();
        self.context.bodies.writer.put(bodies).await?;
        self.stored.extend(names);
        Ok(())
    }

    /// Proposes the entries that name the chunks. Returns the shards that have collected one.
    async fn add_chunks(
        &mut self,
        by_shard: &BTreeMap<GroupId, Vec<ChunkName>>,
    ) -> Result<Vec<GroupId>, RequestError> {
        let commands = by_shard
            .iter()
            .map(|(group, names)| (*group, self.build_command(names)));
        let mut collected = Vec::new();
        for (group, result) in propose_all(self.context, commands) {
            match await_reply(result).await {
                Ok(Reply::Added { round, .. }) => {
                    self.answer.round = GcRound(self.answer.round).lower(round).0;
                }
                Ok(_) => {}
                Err(DriverError::Refused(refusal)) if refusal.again => collected.push(group),
                Err(e) => return Err(e.into()),
            }
        }
        Ok(collected)
    }

    fn build_command(&self, names: &[ChunkName]) -> op::Op {
        let mut lens = BytesMut::with_capacity(names.len() * 4);
        let mut kinds = BytesMut::with_capacity(names.len());
        for name in names {
            let body = &self.bodies[name];
            lens.extend_from_slice(&(body.len() as u32).to_le_bytes());
            let brought = if self.stored.contains(name) {
                op::BROUGHT
            } else {
                0
            };
            let linked = if is_linked(body) { op::LINKED } else { 0 };
            kinds.extend_from_slice(&[brought | linked]);
        }
        op::Op::AddChunks(op::AddChunks {
            session: self.session.clone(),
            expires_ms: self.expires_ms,
            names: join_names(names),
            lens: lens.freeze(),
            kinds: kinds.freeze(),
        })
    }
}

/// Pushes bodies to the other members of their groups, which write them while this node does.
fn push_to_followers(context: &NodeContext, bodies: &[(ChunkName, Bytes)]) {
    let mut followers: BTreeMap<GroupId, Vec<NodeId>> = BTreeMap::new();
    for (name, body) in bodies {
        let group = context.shard_map.of_chunk(name);
        let nodes = followers
            .entry(group)
            .or_insert_with(|| context.driver.followers(group));
        for node in nodes {
            context.peers.push(*node, *name, body);
        }
    }
}

/// Verifies the checksums of bodies from the network. Returns all bodies, and the ones to store:
/// their chunk has no row yet, or this node's copy is damaged.
fn find_new_bodies(
    context: &NodeContext,
    bodies: BTreeMap<ChunkName, Bytes>,
    origin: Origin,
) -> Result<(BTreeMap<ChunkName, Bytes>, NamedBodies), RequestError> {
    let mut new = Vec::new();
    for (name, body) in &bodies {
        if origin == Origin::Network
            && let Err(e) = check(body)
        {
            return Err(RequestError::invalid(format!(
                "the body of chunk {name} arrived damaged: {e}"
            )));
        }
        let group = context.shard_map.of_chunk(name);
        let has_row = context.db.get_state(group, &keys::chunk(name))?.is_some();
        if !has_row || context.bodies.damaged.contains(name) {
            new.push((*name, body.clone()));
        }
    }
    Ok((bodies, new))
}

/// Ends an upload session in its shards. Only speeds up collections, which do not depend on it.
pub(super) async fn end_session(
    context: &Arc<NodeContext>,
    session_end_permits: &Arc<Semaphore>,
    r: request::EndSession,
) -> OperationResult {
    check_session(&r.session)?;
    // Shards that other nodes lead need no space here.
    if !context.space.may_delete() && context.driver.statuses().iter().any(|s| s.leads) {
        return Err(RequestError::disk_full());
    }
    let end = op::Op::EndSession(op::EndSession { session: r.session });
    let (names, map) = (split_names(&r.names)?, context.shard_map.get());
    let mut shards: BTreeSet<GroupId> = names.iter().map(|name| map.of_chunk(name)).collect();
    if shards.is_empty() {
        shards.extend(map.shard_groups());
    }
    let commands = shards.into_iter().map(|group| (group, end.clone()));
    let mut led_elsewhere = Vec::new();
    for (group, result) in propose_all(context, commands) {
        match await_reply(result).await {
            Err(DriverError::NotLeader { .. }) => led_elsewhere.push(group),
            result => {
                result?;
            }
        }
    }
    // Tell the other shards in the background, or not at all if too many are being told.
    if !led_elsewhere.is_empty()
        && let Ok(permit) = session_end_permits.clone().try_acquire_owned()
    {
        let context = context.clone();
        tasks::spawn(async move {
            for group in led_elsewhere {
                let _ = context.propose(group, end.clone()).await;
            }
            drop(permit);
        });
    }
    Ok(DONE)
}

/// Reads bodies until they reach [`ANSWER_BYTES`]. Bodies never change, so any replica can answer.
pub(super) async fn get_bodies(
    context: &Arc<NodeContext>,
    r: request::Get,
) -> Result<Vec<Bytes>, RequestError> {
    let names = split_names(&r.names)?;
    context
        .run_blocking(move |context| {
            let (mut bodies, mut bytes) = (Vec::with_capacity(names.len()), 0);
            for (i, name) in names.iter().enumerate() {
                match read_body(context, name, r.verify) {
                    Ok(body) => {
                        bytes += body.len();
                        bodies.push(body);
                    }
                    // Return the good bodies. The next request begins with the bad one.
                    Err(_) if i > 0 => break,
                    Err(e) => return Err(e),
                }
                if bytes >= ANSWER_BYTES {
                    break;
                }
            }
            Ok(bodies)
        })
        .await
}

pub(super) fn read_body(
    context: &NodeContext,
    name: &ChunkName,
    verify: bool,
) -> Result<Bytes, RequestError> {
    let bodies = &context.bodies;
    let body = if verify {
        bodies.store.get(name)
    } else {
        bodies.store.get_unverified(name)
    };
    match body {
        Ok(Some(body)) => Ok(body),
        Ok(None) => {
            // With a row, a missing body is damage. Only the chunk's present shard counts: a new
            // replica of its old one may have the row, after its source has released the body.
            let group = context.shard_map.of_chunk(name);
            if context.db.get_state(group, &keys::chunk(name))?.is_some() {
                bodies.damaged.add(*name);
                return Err(RequestError::corruption(format!(
                    "the body of chunk {name} is missing"
                )));
            }
            Err(RequestError::new(
                ErrorKind::NotFound,
                format!("there is no chunk {name}"),
            ))
        }
        Err(e) => {
            if let DbError::Corruption(_) = e {
                bodies.damaged.add(*name);
            }
            Err(RequestError::from(e).about(format_args!("chunk {name}")))
        }
    }
}
