//! Chunks of a shard, and the sessions of uploads.
//!
//! Adding or pinning a chunk stamps it with the shard's collection round. A sweep spares chunks of
//! its own round and later ones, so pins need no records of their own; see
//! `docs/design/10-chunk-collection.md`. A session only announces a running upload to collections.

use std::collections::BTreeMap;

use tidepool_proto::wire::split_names;
use tidepool_proto::{ChunkName, ErrorKind, GcRound, SessionId};

use super::gc::{load_gc_state, load_stats};
use super::splits::check_share;
use super::{HandlerResult, accept, accept_unchanged, parse_session_id, refuse};
use crate::bugs::command_time;
use crate::command::op;
use crate::keys;
use crate::kv::{KvRead, Write};
use crate::records::{ChunkState, SessionState};
use crate::refusal::Refusal;
use crate::reply::Reply;

/// The length and the kind bits of a chunk in an `AddChunks` command.
struct NewChunk {
    len: u32,
    kind: u8,
}

/// Opens a session, or extends one that is open.
fn renew_session(
    state: &dyn KvRead,
    id: &SessionId,
    expires_ms: u64,
    round: GcRound,
) -> Result<Option<Write>, Refusal> {
    let key = keys::session(id);
    let old = match state.get(&key)? {
        Some(value) => Some(SessionState::decode(&value)?),
        None => None,
    };
    // A renewal never shortens a session: it may be a delayed copy of an older request.
    if old.is_some_and(|s| s.expires_ms >= expires_ms) {
        return Ok(None);
    }
    let round = old.map_or(round, |s| s.round);
    let value = SessionState { expires_ms, round }.encode();
    Ok(Some(Write::Put { key, value }))
}

fn load_chunk(state: &dyn KvRead, key: &[u8]) -> Result<Option<ChunkState>, Refusal> {
    Ok(match state.get(key)? {
        Some(value) => Some(ChunkState::decode(&value)?),
        None => None,
    })
}

/// Stamps the chunks that exist and replies which ones are missing.
pub(crate) fn pin_chunks(state: &dyn KvRead, c: &op::Pin) -> HandlerResult {
    let session = parse_session_id(&c.session)?;
    let names = split_names(&c.names)?;
    check_share(state, &names)?;
    let round = load_gc_state(state)?.round;
    let mut writes = Vec::from_iter(renew_session(state, &session, c.expires_ms, round)?);
    let mut missing = Vec::new();
    for (i, name) in names.iter().enumerate() {
        let key = keys::chunk(name);
        match load_chunk(state, &key)? {
            None => missing.push(i as u32),
            Some(old) if old.stamp < round => {
                let stamp = round;
                let value = ChunkState { stamp, ..old }.encode();
                writes.push(Write::Put { key, value });
            }
            Some(_) => {}
        }
    }
    let names = missing;
    accept(Reply::Missing { names, round }, writes)
}

pub(crate) fn add_chunks(state: &dyn KvRead, c: &op::AddChunks) -> HandlerResult {
    let session = parse_session_id(&c.session)?;
    let chunks = parse_new_chunks(c)?;
    check_share(state, chunks.keys())?;
    let round = load_gc_state(state)?.round;
    let mut writes = Vec::from_iter(renew_session(state, &session, c.expires_ms, round)?);
    let (mut added, mut bytes) = (0u64, 0u64);
    for (name, NewChunk { len, kind }) in &chunks {
        let key = keys::chunk(name);
        let old = load_chunk(state, &key)?;
        let new = match old {
            Some(old) => ChunkState {
                stamp: round.max(old.stamp),
                ..old
            },
            None if kind & op::BROUGHT == 0 => {
                return Err(Refusal::again(format!(
                    "chunk {name} was collected in the meantime; send its body again"
                )));
            }
            None => {
                added += 1;
                bytes += u64::from(*len);
                ChunkState {
                    len: *len,
                    stamp: round,
                    linked: kind & op::LINKED != 0,
                }
            }
        };
        if old != Some(new) {
            let value = new.encode();
            writes.push(Write::Put { key, value });
        }
    }
    if added > 0 {
        let mut stats = load_stats(state)?;
        stats.chunks = stats.chunks.saturating_add(added);
        stats.chunk_bytes = stats.chunk_bytes.saturating_add(bytes);
        writes.push(Write::Put {
            key: keys::stats(),
            value: stats.encode(),
        });
    }
    let reply = Reply::Added {
        chunks: added,
        bytes,
        round,
    };
    accept(reply, writes)
}

/// Reads the parallel lists of a command. A name that comes twice has the kind bits of both.
fn parse_new_chunks(c: &op::AddChunks) -> Result<BTreeMap<ChunkName, NewChunk>, Refusal> {
    let names = split_names(&c.names)?;
    let (lens, rest) = c.lens.as_chunks::<4>();
    if lens.len() != names.len() || c.kinds.len() != names.len() || !rest.is_empty() {
        return refuse(
            ErrorKind::Invalid,
            format!(
                "{} chunk names come with {} bytes of lengths and {} kinds",
                names.len(),
                c.lens.len(),
                c.kinds.len()
            ),
        );
    }
    let mut chunks: BTreeMap<ChunkName, NewChunk> = BTreeMap::new();
    for ((name, len), kind) in names.into_iter().zip(lens).zip(&c.kinds) {
        if kind & !(op::BROUGHT | op::LINKED) != 0 {
            return refuse(
                ErrorKind::Invalid,
                format!("chunk {name} has the unknown kind {kind:#x}"),
            );
        }
        let chunk = chunks.entry(name).or_insert(NewChunk {
            len: u32::from_le_bytes(*len),
            kind: 0,
        });
        chunk.kind |= kind;
    }
    Ok(chunks)
}

pub(crate) fn end_session(state: &dyn KvRead, c: &op::EndSession) -> HandlerResult {
    let key = keys::session(&parse_session_id(&c.session)?);
    match state.get(&key)? {
        Some(_) => accept(Reply::Done, vec![Write::Delete { key }]),
        None => accept_unchanged(Reply::Done),
    }
}

pub(crate) fn expire_sessions(
    state: &dyn KvRead,
    c: &op::ExpireSessions,
    now_ms: u64,
) -> HandlerResult {
    let (ids, rest) = c.sessions.as_chunks::<16>();
    if !rest.is_empty() {
        return refuse(
            ErrorKind::Invalid,
            format!(
                "{} bytes of session ids: not a multiple of 16",
                c.sessions.len()
            ),
        );
    }
    let now_ms = command_time(now_ms);
    let mut writes = Vec::new();
    for id in ids {
        let key = keys::session(&SessionId(*id));
        if let Some(value) = state.get(&key)?
            && SessionState::decode(&value)?.expires_ms <= now_ms
        {
            writes.push(Write::Delete { key });
        }
    }
    accept(Reply::Done, writes)
}
