//! Requests for sandboxes, their turns and checkpoints. The shard of the sandbox's id keeps them;
//! the meta group keeps the names of sandboxes.
//!
//! For a host, sandboxes of other domains do not exist. Commands carry the host's domain, and the
//! state machine checks it. Reads compare that domain with the sandbox's row. Names are the
//! exception: all domains share them.
//!
//! `Api::dispatch` calls these handlers.

use std::sync::Arc;
use std::time::Instant;

use bytes::{BufMut, Bytes, BytesMut};
use tidepool_proto::manifest::Manifest;
use tidepool_proto::turn::MAX_KEY;
use tidepool_proto::wire::{ANSWER_BYTES, WireError, array, join_names, request, response};
use tidepool_proto::{CheckpointId, ErrorKind, GroupId, RefusalReason, SandboxId, TurnNo};
use tidepool_store_state_machine::keys::{self, Table};
use tidepool_store_state_machine::{
    Command, DomainScope, ManifestRow, Reply, SandboxState, decode_number, decode_sandbox_id, op,
    write_domain,
};

use super::{DONE, OperationResult, parse_sandbox_id};
use crate::context::NodeContext;
use crate::maintenance::integrity::CheckpointGuard;
use crate::request_error::RequestError;
use crate::storage::db::Value;

/// Attempts to reserve a name while other sandboxes take it.
const NAME_ATTEMPTS: usize = 8;
/// Limit of the sandboxes in a page.
const MAX_PAGE_SANDBOXES: usize = 256;
/// Estimated bytes of an item in a page, besides its fields of variable length.
pub(super) const ITEM_OVERHEAD: usize = 64;

/// Proposes a command to a sandbox's shard. If another node leads it, the client is sent there.
pub(super) async fn propose_to_shard(
    context: &Arc<NodeContext>,
    scope: &DomainScope,
    id: SandboxId,
    op: op::Op,
) -> OperationResult {
    let group = context.shard_map.of_sandbox(&id);
    if context.space.is_full() {
        return Err(context.full_disk_error([group]));
    }
    let command = Command::from(op).within(scope);
    match context.propose_here(group, command).await? {
        Reply::Epoch(epoch) => Ok(response::Op::Epoch(epoch.0)),
        _ => Ok(DONE),
    }
}

pub(super) async fn create_sandbox(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: request::CreateSandbox,
) -> OperationResult {
    let (id, name) = (parse_sandbox_id(&r.id)?, r.name.clone());
    create_under_name(context, scope, id, &name, op::Op::CreateSandbox(r)).await
}

/// Reserves the name, then proposes the command that creates the sandbox. Takes the name over if
/// its present owner does not exist.
pub(super) async fn create_under_name(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    id: SandboxId,
    name: &str,
    create: op::Op,
) -> OperationResult {
    let conflict = |text: String| RequestError::new(ErrorKind::Conflict, text);
    // The id of the owner to take the name from. Empty until that owner has a tombstone.
    let mut replacing = Bytes::new();
    for _ in 0..NAME_ATTEMPTS {
        let reserve = op::Op::ReserveName(op::ReserveName {
            name: name.to_owned(),
            id: Bytes::copy_from_slice(&id.0),
            replacing: replacing.clone(),
        });
        match context.propose_adding(GroupId::META, reserve).await? {
            Reply::Done => return propose_to_shard(context, &scope, id, create).await,
            Reply::TakenBy(owner) => {
                let owner_id = Bytes::copy_from_slice(&owner.0);
                // If the owner does not exist, a tombstone keeps it from being created later.
                let tombstone = op::Op::TombstoneSandbox(op::TombstoneSandbox {
                    id: owner_id.clone(),
                });
                let shard = context.shard_map.of_sandbox(&owner);
                match context.propose_adding(shard, tombstone).await? {
                    Reply::Exists(false) => replacing = owner_id,
                    _ => {
                        // The owner may be in another domain: do not name it.
                        let text = format!("another sandbox has the name {name:.80}");
                        return Err(conflict(text).because(RefusalReason::NameTaken));
                    }
                }
            }
            _ => break,
        }
    }
    Err(conflict(format!(
        "other sandboxes named {name:.80} are being created; retry"
    )))
}

pub(super) async fn acquire_sandbox(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: request::AcquireSandbox,
) -> OperationResult {
    let id = parse_sandbox_id(&r.id)?;
    propose_to_shard(context, &scope, id, op::Op::AcquireSandbox(r)).await
}

pub(super) async fn update_sandbox_meta(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: request::UpdateSandboxMeta,
) -> OperationResult {
    let id = parse_sandbox_id(&r.id)?;
    propose_to_shard(context, &scope, id, op::Op::UpdateSandboxMeta(r)).await
}

pub(super) async fn commit_turn(
    context: &Arc<NodeContext>,
    guard: &CheckpointGuard,
    scope: DomainScope,
    mut r: request::Commit,
) -> OperationResult {
    let id = parse_sandbox_id(&r.sandbox)?;
    // An unreadable manifest would stop every garbage collection.
    let manifest = (!r.checkpoint.is_empty()).then(|| Manifest::decode(&r.manifest));
    let manifest = manifest
        .transpose()
        .map_err(|e| RequestError::invalid(e.to_string()))?;
    let began = Instant::now();
    let round = guard.check_commit(&scope, id, &r, manifest.as_ref());
    r.round = round.await?.0;
    tracing::debug!(us = began.elapsed().as_micros(), "checked a commit");
    propose_to_shard(context, &scope, id, op::Op::Commit(r)).await
}

/// Returns the name of a chunk that a checkpoint lacks, or an empty record.
pub(super) async fn check_checkpoint(
    guard: &CheckpointGuard,
    scope: DomainScope,
    r: request::Manifest,
) -> OperationResult {
    let id = parse_sandbox_id(&r.sandbox)?;
    let checkpoint = CheckpointId(array(&r.checkpoint, "a checkpoint id has 32 bytes")?);
    let missing = guard.find_missing_chunk(scope, id, checkpoint).await?;
    Ok(response::Op::Record(join_names(missing.as_slice())))
}

pub(super) async fn remove_sandbox(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: request::RemoveSandbox,
) -> OperationResult {
    let id = r.id.clone();
    let group = context.shard_map.of_sandbox(&parse_sandbox_id(&id)?);
    let remove = Command::from(op::Op::RemoveSandbox(r)).within(&scope);
    let reply = context.propose_deleting(group, remove).await?;
    if let Reply::Removed { name } = reply
        && !name.is_empty()
    {
        let release = op::Op::ReleaseName(op::ReleaseName { name, id });
        context.propose_deleting(GroupId::META, release).await?;
    }
    Ok(DONE)
}

/// Returns whether a sandbox exists for the sender of a request.
pub(super) fn sandbox_exists(
    context: &NodeContext,
    scope: &DomainScope,
    id: SandboxId,
) -> Result<bool, RequestError> {
    let group = context.shard_map.of_sandbox(&id);
    match context.db.get_state(group, &keys::sandbox(&id))? {
        Some(row) => Ok(scope.includes(&SandboxState::decode(&row)?.domain)),
        None => Ok(false),
    }
}

/// Loads the other records of a sandbox whose state row was read. Returns `None` if the sandbox was
/// removed since.
pub(super) fn load_sandbox(
    context: &NodeContext,
    group: GroupId,
    id: SandboxId,
    state: SandboxState,
) -> Result<Option<response::Sandbox>, RequestError> {
    let Some(meta) = context.db.get_state(group, &keys::meta(&id))? else {
        if !sandbox_exists(context, &DomainScope::All, id)? {
            return Ok(None);
        }
        return Err(RequestError::corruption(format!(
            "the metadata of sandbox {id} is missing"
        )));
    };
    let labels = context.db.get_state(group, &keys::labels(&id))?;
    let head = state.head.map(|h| Bytes::copy_from_slice(&h.0));
    Ok(Some(response::Sandbox {
        id: Bytes::copy_from_slice(&id.0),
        name: state.name,
        epoch: state.epoch.0,
        turns: state.turns,
        last_turn: state.last_turn.0,
        head: head.unwrap_or_default(),
        version: state.meta_version,
        meta: meta.into(),
        changes: state.changes,
        labels: labels.unwrap_or_default().into(),
        domain: write_domain(&state.domain),
    }))
}

/// Returns a page with one sandbox, or an empty one.
pub(super) async fn get_sandbox(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: request::Sandbox,
) -> OperationResult {
    let id = parse_sandbox_id(&r.id)?;
    let group = context.shard_map.of_sandbox(&id);
    context
        .read_group(group, move |context| {
            let mut page = response::Sandboxes::default();
            let row = context.db.get_state(group, &keys::sandbox(&id))?;
            let state = row.map(|row| SandboxState::decode(&row)).transpose()?;
            if let Some(state) = state.filter(|state| scope.includes(&state.domain)) {
                page.items.extend(load_sandbox(context, group, id, state)?);
            }
            Ok(response::Op::Sandboxes(page))
        })
        .await
}

/// Returns a page with the sandbox of this name, or an empty one.
pub(super) async fn find_sandbox_by_name(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: request::SandboxName,
) -> OperationResult {
    let read_owner = move |context: &NodeContext| {
        let row = context.db.get_state(GroupId::META, &keys::name(&r.name))?;
        Ok(row.map(|row| decode_sandbox_id(&row)).transpose()?)
    };
    let Some(owner) = context.read_group(GroupId::META, read_owner).await? else {
        return Ok(response::Op::Sandboxes(response::Sandboxes::default()));
    };
    let id = Bytes::copy_from_slice(&owner.0);
    let group = context.shard_map.of_sandbox(&owner);
    let query = request::Op::Sandbox(request::Sandbox { id });
    match context.client.call_group(group, query).await? {
        response::Op::Sandboxes(mut page) => {
            // This node has asked with its own rights, which reach all domains.
            if let DomainScope::Only(domain) = &scope {
                page.items.retain(|s| s.domain == write_domain(domain));
            }
            Ok(response::Op::Sandboxes(page))
        }
        _ => Err(RequestError::unexpected_answer(format!("group {group}"))),
    }
}

/// A position in the list of all sandboxes, which goes shard by shard.
struct ListCursor {
    group: GroupId,
    /// The last sandbox of the previous page.
    after: Option<SandboxId>,
}

impl ListCursor {
    fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        const INVALID: &str = "invalid position in the list of sandboxes";
        if bytes.is_empty() {
            return Ok(Self {
                group: GroupId::FIRST_SHARD,
                after: None,
            });
        }
        let (group, id) = bytes
            .split_first_chunk::<4>()
            .ok_or(WireError::Field(INVALID))?;
        let after = match id {
            [] => None,
            id => Some(SandboxId(array(id, INVALID)?)),
        };
        Ok(Self {
            group: GroupId(u32::from_be_bytes(*group)),
            after,
        })
    }

    fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u32(self.group.0);
        if let Some(id) = self.after {
            out.put_slice(&id.0);
        }
        out.freeze()
    }
}

pub(super) async fn list_sandboxes(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: request::After,
) -> OperationResult {
    let shards = context.shard_map.get();
    let cursor = ListCursor::decode(&r.after)?;
    if !shards.has_sandbox_group(cursor.group) {
        return Err(WireError::Field("invalid position in the list of sandboxes").into());
    }
    let group = cursor.group;
    context
        .read_group(group, move |context| {
            let (states, mut more) = scan_sandboxes(context, &scope, &cursor)?;
            let mut page = response::Sandboxes::default();
            let (mut bytes, mut last) = (0, None);
            for (id, state) in states {
                if bytes >= ANSWER_BYTES {
                    more = true;
                    break;
                }
                last = Some(id);
                let item = state.and_then(|state| load_sandbox(context, group, id, state));
                if let Some(item) = context.skip_damaged(item, &mut page.damaged).flatten() {
                    bytes += item.meta.len() + item.labels.len() + item.name.len() + ITEM_OVERHEAD;
                    page.items.push(item);
                }
            }
            if more && last.is_some() {
                page.next = ListCursor { group, after: last }.encode();
            } else if shards.has_sandbox_group(group.next()) {
                let next = ListCursor {
                    group: group.next(),
                    after: None,
                };
                page.next = next.encode();
            }
            Ok(response::Op::Sandboxes(page))
        })
        .await
}

type SandboxRow = (SandboxId, Result<SandboxState, RequestError>);

/// Reads the state rows after a cursor. Also returns whether the shard has more.
fn scan_sandboxes(
    context: &NodeContext,
    scope: &DomainScope,
    cursor: &ListCursor,
) -> Result<(Vec<SandboxRow>, bool), RequestError> {
    let mut states: Vec<SandboxRow> = Vec::new();
    let mut more = false;
    let prefix = keys::table(Table::Sandbox);
    let from = cursor.after.map_or(prefix.clone(), |id| keys::sandbox(&id));
    let add_row = |key: &[u8], value: Value| {
        let Ok(id) = <[u8; 16]>::try_from(&key[1..]) else {
            return true;
        };
        if Some(SandboxId(id)) == cursor.after {
            return true;
        }
        let state = value
            .map_err(RequestError::from)
            .and_then(|row| Ok(SandboxState::decode(&row)?));
        // Skip other domains here, or the next page's cursor could reveal one of their sandbox ids.
        // A damaged row has no known domain, so it counts for every caller.
        if matches!(&state, Ok(state) if !scope.includes(&state.domain)) {
            return true;
        }
        more = states.len() >= MAX_PAGE_SANDBOXES;
        if !more {
            states.push((SandboxId(id), state));
        }
        !more
    };
    context
        .db
        .scan_state(cursor.group, &prefix, &from, add_row)?;
    Ok((states, more))
}

pub(super) async fn get_manifest(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: request::Manifest,
) -> OperationResult {
    let id = parse_sandbox_id(&r.sandbox)?;
    let checkpoint = CheckpointId(array(&r.checkpoint, "a checkpoint id has 32 bytes")?);
    let group = context.shard_map.of_sandbox(&id);
    context
        .read_group(group, move |context| {
            let round = context.gc_round(group)?;
            let key = keys::checkpoint(&id, &checkpoint);
            let absent = || {
                let text = format!("sandbox {id} has no checkpoint {checkpoint}");
                RequestError::new(ErrorKind::NotFound, text)
            };
            // The checkpoint may have been removed between two of the reads below.
            let damaged = |what: &str| match context.db.get_state(group, &key) {
                Ok(None) => absent(),
                _ => RequestError::corruption(format!(
                    "checkpoint {checkpoint} of sandbox {id}: {what}"
                )),
            };
            let exists = sandbox_exists(context, &scope, id)?;
            let turn = context.db.get_state(group, &key)?;
            let turn = turn.filter(|_| exists).ok_or_else(absent)?;
            let turn = TurnNo(decode_number(&turn)?);
            let Some(row) = context.db.get_state(group, &keys::manifest(&id, turn))? else {
                return Err(damaged("its manifest is missing"));
            };
            let row = ManifestRow::decode(&row)?;
            if row.id != checkpoint || row.removed.is_some() {
                return Err(damaged("its turn has another manifest"));
            }
            Ok(response::Op::Found(response::Found {
                record: Bytes::copy_from_slice(row.manifest),
                round: round.0,
            }))
        })
        .await
}

pub(super) async fn list_manifests(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: request::FromTurn,
) -> OperationResult {
    list_by_turn(context, scope, r, Table::Manifest, |turn, value| {
        let row = ManifestRow::decode(&value)?;
        Ok(row.removed.is_none().then(|| response::Record {
            turn,
            key: Bytes::copy_from_slice(&row.id.0),
            bytes: Bytes::copy_from_slice(row.manifest),
        }))
    })
    .await
}

pub(super) async fn list_turns(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: request::FromTurn,
) -> OperationResult {
    list_by_turn(context, scope, r, Table::Turn, |turn, value| {
        Ok(Some(response::Record {
            turn,
            key: Bytes::new(),
            bytes: value.into(),
        }))
    })
    .await
}

/// Lists the rows of a sandbox in a table that is sorted by turn. `decode` may skip a row.
async fn list_by_turn(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: request::FromTurn,
    table: Table,
    decode: impl Fn(u64, Vec<u8>) -> Result<Option<response::Record>, RequestError> + Send + 'static,
) -> OperationResult {
    let id = parse_sandbox_id(&r.sandbox)?;
    let group = context.shard_map.of_sandbox(&id);
    context
        .read_group(group, move |context| {
            let prefix = keys::of_sandbox(table, &id);
            let mut from = prefix.clone();
            from.extend_from_slice(&r.from.to_be_bytes());
            let mut page = response::Records {
                round: context.gc_round(group)?.0,
                ..response::Records::default()
            };
            // A removed sandbox keeps rows until a collection deletes them.
            if !sandbox_exists(context, &scope, id)? {
                return Ok(response::Op::Records(page));
            }
            let mut bytes = 0;
            context.db.scan_state(group, &prefix, &from, |key, value| {
                if bytes >= ANSWER_BYTES || page.items.len() >= r.limit as usize {
                    page.more = true;
                    return false;
                }
                let turn = keys::turn_of(key).map_or(0, |t| t.0);
                let record = value
                    .map_err(RequestError::from)
                    .and_then(|v| decode(turn, v));
                if let Some(Some(record)) = context.skip_damaged(record, &mut page.damaged) {
                    bytes += record.bytes.len() + ITEM_OVERHEAD;
                    page.items.push(record);
                }
                true
            })?;
            Ok(response::Op::Records(page))
        })
        .await
}

/// Finds a turn by its number.
pub(super) async fn find_turn_by_number(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: request::TurnByNumber,
) -> OperationResult {
    let (id, turn) = (parse_sandbox_id(&r.sandbox)?, TurnNo(r.turn));
    let group = context.shard_map.of_sandbox(&id);
    context
        .read_group(group, move |context| {
            if sandbox_exists(context, &scope, id)?
                && let Some(record) = context.db.get_state(group, &keys::turn(&id, turn))?
            {
                return Ok(response::Op::Record(record.into()));
            }
            let text = format!("sandbox {id} has no turn {turn}");
            Err(RequestError::new(ErrorKind::NotFound, text))
        })
        .await
}

/// Finds a turn by its idempotency key.
pub(super) async fn find_turn_by_key(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: request::TurnByKey,
) -> OperationResult {
    let id = parse_sandbox_id(&r.sandbox)?;
    if r.key.len() > MAX_KEY {
        let text = format!("an idempotency key has at most {MAX_KEY} bytes");
        return Err(RequestError::invalid(text));
    }
    let group = context.shard_map.of_sandbox(&id);
    context
        .read_group(group, move |context| {
            let key = keys::idempotency(&id, &r.key);
            let absent = || {
                let text = format!("sandbox {id} has no turn with key {:?}", r.key);
                RequestError::new(ErrorKind::NotFound, text)
            };
            let exists = sandbox_exists(context, &scope, id)?;
            let turn = context.db.get_state(group, &key)?;
            let turn = turn.filter(|_| exists).ok_or_else(absent)?;
            let turn = TurnNo(decode_number(&turn)?);
            match context.db.get_state(group, &keys::turn(&id, turn))? {
                Some(record) => Ok(response::Op::Record(record.into())),
                // The turn has expired between the two reads.
                None if context.db.get_state(group, &key)?.is_none() => Err(absent()),
                None => Err(RequestError::corruption(format!(
                    "turn {turn} of sandbox {id} is missing"
                ))),
            }
        })
        .await
}
