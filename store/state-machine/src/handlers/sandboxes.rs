//! Sandboxes in their shard: their epochs, metadata and committed turns.

use tidepool_proto::manifest::{MAX_MANIFEST_LEN, Manifest};
use tidepool_proto::turn::{MAX_KEY, TurnHeader};
use tidepool_proto::wire::{MAX_RECORD, array, request};
use tidepool_proto::{CheckpointId, Epoch, ErrorKind, GcRound, SandboxId, TurnNo};

use super::gc::{check_fence, load_gc_state};
use super::{
    HandlerResult, accept, accept_unchanged, check_len, check_name, parse_checkpoint_id,
    parse_sandbox_id, refuse,
};
use crate::command::op;
use crate::domain_scope::DomainScope;
use crate::keys::{self, Table};
use crate::kv::{KvRead, Write};
use crate::records::{self, ManifestRow, SandboxState, Tombstone};
use crate::refusal::Refusal;
use crate::reply::Reply;

pub(super) fn load_sandbox(
    state: &dyn KvRead,
    id: &SandboxId,
) -> Result<Option<SandboxState>, Refusal> {
    Ok(match state.get(&keys::sandbox(id))? {
        Some(value) => Some(SandboxState::decode(&value)?),
        None => None,
    })
}

/// Loads a sandbox if its domain is in `scope`.
fn load_sandbox_within(
    state: &dyn KvRead,
    id: &SandboxId,
    scope: &DomainScope,
) -> Result<Option<SandboxState>, Refusal> {
    let sandbox = load_sandbox(state, id)?;
    Ok(sandbox.filter(|sandbox| scope.includes(&sandbox.domain)))
}

/// Loads a sandbox for the holder of `epoch`, and refuses any other epoch.
pub(super) fn load_owned_sandbox(
    state: &dyn KvRead,
    id: &SandboxId,
    scope: &DomainScope,
    epoch: u64,
) -> Result<SandboxState, Refusal> {
    let Some(sandbox) = load_sandbox_within(state, id, scope)? else {
        if state.get(&keys::tombstone(id))?.is_some() {
            return refuse(ErrorKind::Fenced, format!("sandbox {id} was removed"));
        }
        return Err(missing_sandbox(id));
    };
    if sandbox.epoch.0 != epoch {
        return refuse(
            ErrorKind::Fenced,
            format!(
                "sandbox {id} is at epoch {}, the request came from epoch {epoch}",
                sandbox.epoch
            ),
        );
    }
    Ok(sandbox)
}

pub(super) fn missing_sandbox(id: &SandboxId) -> Refusal {
    Refusal::new(ErrorKind::NotFound, format!("sandbox {id} does not exist"))
}

pub(super) fn save_sandbox(id: &SandboxId, sandbox: &SandboxState) -> Write {
    Write::Put {
        key: keys::sandbox(id),
        value: sandbox.encode(),
    }
}

pub(crate) fn create_sandbox(
    state: &dyn KvRead,
    c: &request::CreateSandbox,
    scope: &DomainScope,
) -> HandlerResult {
    let id = parse_sandbox_id(&c.id)?;
    check_name(&c.name, "a sandbox")?;
    check_len(c.meta.len(), MAX_RECORD, "the metadata of a sandbox")?;
    if state.get(&keys::tombstone(&id))?.is_some() {
        return refuse(
            ErrorKind::Conflict,
            format!(
                "cannot create sandbox {id}: it was removed, or its name {} was given to another",
                c.name
            ),
        );
    }
    if let Some(old) = load_sandbox(state, &id)? {
        let is_repeated =
            old.name == c.name && old.epoch == Epoch(1) && scope.includes(&old.domain);
        if is_repeated {
            return accept_unchanged(Reply::Epoch(old.epoch));
        }
        return refuse(ErrorKind::Conflict, format!("sandbox {id} already exists"));
    }
    let sandbox = SandboxState {
        domain: scope.owner(),
        name: c.name.clone(),
        epoch: Epoch(1),
        token: [0; 16],
        turns: 0,
        last_turn: TurnNo(0),
        head: None,
        meta_version: 1,
        changes: 0,
    };
    let meta = Write::Put {
        key: keys::meta(&id),
        value: c.meta.to_vec(),
    };
    accept(
        Reply::Epoch(Epoch(1)),
        vec![save_sandbox(&id, &sandbox), meta],
    )
}

/// Blocks the id of a sandbox that does not exist, so that its reserved name can be given away.
pub(crate) fn tombstone_sandbox(state: &dyn KvRead, c: &op::TombstoneSandbox) -> HandlerResult {
    let id = parse_sandbox_id(&c.id)?;
    if load_sandbox(state, &id)?.is_some() {
        return accept_unchanged(Reply::Exists(true));
    }
    let key = keys::tombstone(&id);
    if state.get(&key)?.is_some() {
        return accept_unchanged(Reply::Exists(false));
    }
    let tombstone = Tombstone {
        removed: load_gc_state(state)?.round,
        name: String::new(),
    };
    let value = tombstone.encode();
    accept(Reply::Exists(false), vec![Write::Put { key, value }])
}

/// Takes a sandbox over: gives the caller the next epoch, which fences the previous holder.
pub(crate) fn acquire_sandbox(
    state: &dyn KvRead,
    c: &request::AcquireSandbox,
    scope: &DomainScope,
) -> HandlerResult {
    let id = parse_sandbox_id(&c.id)?;
    let token = array::<16>(&c.token, "the token of an epoch must have 16 bytes")?;
    if token == [0; 16] {
        return refuse(ErrorKind::Invalid, "the token of an epoch must not be zero");
    }
    let Some(mut sandbox) = load_sandbox_within(state, &id, scope)? else {
        return Err(missing_sandbox(&id));
    };
    // A repeated request carries the same token and gets the same epoch.
    if sandbox.token == token {
        return accept_unchanged(Reply::Epoch(sandbox.epoch));
    }
    // A host that acts on an older version of the assignment must not fence a newer holder.
    let key = keys::acquired(&id);
    let newest = state
        .get(&key)?
        .map_or(Ok(0), |row| records::decode_number(&row))?;
    if c.assignment < newest {
        return refuse(
            ErrorKind::Fenced,
            format!("sandbox {id} was given to another host"),
        );
    }
    let Some(next) = sandbox.epoch.0.checked_add(1) else {
        return refuse(
            ErrorKind::Failed,
            format!("sandbox {id} has no epochs left"),
        );
    };
    sandbox.epoch = Epoch(next);
    sandbox.token = token;
    let mut writes = vec![save_sandbox(&id, &sandbox)];
    if c.assignment > newest {
        let value = records::encode_number(c.assignment);
        writes.push(Write::Put { key, value });
    }
    accept(Reply::Epoch(sandbox.epoch), writes)
}

pub(crate) fn update_sandbox_meta(
    state: &dyn KvRead,
    c: &request::UpdateSandboxMeta,
    scope: &DomainScope,
) -> HandlerResult {
    let id = parse_sandbox_id(&c.id)?;
    check_len(c.meta.len(), MAX_RECORD, "the metadata of a sandbox")?;
    let mut sandbox = load_owned_sandbox(state, &id, scope, c.epoch)?;
    let key = keys::meta(&id);
    if sandbox.meta_version != c.version {
        let is_repeated = sandbox.meta_version.checked_sub(1) == Some(c.version)
            && state.get(&key)?.is_some_and(|old| old == c.meta);
        if is_repeated {
            return accept_unchanged(Reply::Done);
        }
        return refuse(
            ErrorKind::Conflict,
            format!(
                "the metadata of sandbox {id} is at version {}, not {}; read it and try again",
                sandbox.meta_version, c.version
            ),
        );
    }
    sandbox.meta_version = sandbox.meta_version.saturating_add(1);
    let value = c.meta.to_vec();
    accept(
        Reply::Done,
        vec![save_sandbox(&id, &sandbox), Write::Put { key, value }],
    )
}

pub(crate) fn remove_sandbox(
    state: &dyn KvRead,
    c: &request::RemoveSandbox,
    scope: &DomainScope,
) -> HandlerResult {
    let id = parse_sandbox_id(&c.id)?;
    if let (None, Some(tombstone)) = (load_sandbox(state, &id)?, state.get(&keys::tombstone(&id))?)
    {
        // A repeated removal: the caller may still have to release the name.
        let name = Tombstone::decode(&tombstone)?.name;
        return accept_unchanged(Reply::Removed { name });
    }
    let sandbox = load_owned_sandbox(state, &id, scope, c.epoch)?;
    let name = sandbox.name;
    let tombstone = Tombstone {
        removed: load_gc_state(state)?.round,
        name: name.clone(),
    };
    let rows = [
        keys::sandbox(&id),
        keys::meta(&id),
        keys::labels(&id),
        keys::acquired(&id),
        keys::sandbox_ages(&id),
        keys::idle_ages(&id),
        keys::use_ages(&id),
    ];
    let mut writes = Vec::from(rows.map(|key| Write::Delete { key }));
    writes.push(Write::Put {
        key: keys::tombstone(&id),
        value: tombstone.encode(),
    });
    // Manifests and turns stay until the fence passes this round: a fork may be reading them.
    for table in [Table::Checkpoint, Table::Key, Table::Keep] {
        writes.push(Write::DeletePrefix {
            prefix: keys::of_sandbox(table, &id),
        });
    }
    writes.extend(remove_rows(state, &id)?);
    accept(Reply::Removed { name }, writes)
}

/// The decoded fields of a commit.
struct NewTurn<'a> {
    sandbox: SandboxId,
    turn: TurnNo,
    header: TurnHeader,
    /// The checkpoint that the commit brings, if it brings one.
    checkpoint: Option<CheckpointId>,
    command: &'a request::Commit,
}

/// Records a turn, together with its checkpoint if it has a new one.
pub(crate) fn commit_turn(
    state: &dyn KvRead,
    c: &request::Commit,
    scope: &DomainScope,
) -> HandlerResult {
    let new = parse_commit(c)?;
    let (id, turn) = (new.sandbox, new.turn);
    let mut sandbox = load_owned_sandbox(state, &id, scope, c.epoch)?;
    if sandbox.turns > 0 && turn <= sandbox.last_turn {
        return check_repeated_commit(state, &new);
    }
    // The first turn may be 0, the state at creation, or 1.
    let follows = match sandbox.turns {
        0 => turn.0 <= 1,
        _ => Some(turn.0) == sandbox.last_turn.0.checked_add(1),
    };
    if !follows {
        return refuse(
            ErrorKind::Conflict,
            format!(
                "turn {turn} of sandbox {id} does not follow its last turn {}",
                sandbox.last_turn
            ),
        );
    }
    check_chunks_protected(state, &new)?;
    let head = new.header.checkpoint;
    if new.checkpoint != Some(head) && state.get(&keys::checkpoint(&id, &head))?.is_none() {
        return refuse(
            ErrorKind::Invalid,
            format!("turn {turn} refers to checkpoint {head}, which sandbox {id} does not have"),
        );
    }
    let mut writes = Vec::new();
    writes.extend(claim_idempotency_key(state, &new)?);
    if let Some(checkpoint) = new.checkpoint {
        writes.extend(save_manifest(state, &new, checkpoint)?);
    }
    writes.push(Write::Put {
        key: keys::turn(&id, turn),
        value: c.record.to_vec(),
    });
    sandbox.turns += 1;
    sandbox.changes = sandbox.changes.saturating_add(1);
    sandbox.last_turn = turn;
    sandbox.head = Some(head);
    writes.push(save_sandbox(&id, &sandbox));
    accept(Reply::Done, writes)
}

/// Decodes a commit and checks that its parts belong together.
fn parse_commit(c: &request::Commit) -> Result<NewTurn<'_>, Refusal> {
    let sandbox = parse_sandbox_id(&c.sandbox)?;
    let turn = TurnNo(c.turn);
    check_len(c.manifest.len(), MAX_MANIFEST_LEN, "a manifest")?;
    check_len(c.key.len(), MAX_KEY, "an idempotency key")?;
    let header = TurnHeader::decode(&c.record)
        .map_err(|e| Refusal::new(ErrorKind::Invalid, e.to_string()))?;
    if header.turn != turn || header.key != c.key {
        return refuse(
            ErrorKind::Invalid,
            format!("the record does not match turn {turn} with key {:?}", c.key),
        );
    }
    let checkpoint = match c.checkpoint.is_empty() {
        true => None,
        false => Some(parse_checkpoint_id(&c.checkpoint)?),
    };
    match checkpoint {
        None if !c.manifest.is_empty() => {
            return refuse(ErrorKind::Invalid, "the manifest comes without its id");
        }
        Some(id) if Manifest::id_of(&c.manifest) != id => {
            return refuse(
                ErrorKind::Invalid,
                format!("the manifest does not match checkpoint {id}"),
            );
        }
        _ => {}
    }
    Ok(NewTurn {
        sandbox,
        turn,
        header,
        checkpoint,
        command: c,
    })
}

/// Accepts a commit of a recorded turn only if it is the same commit again.
fn check_repeated_commit(state: &dyn KvRead, new: &NewTurn<'_>) -> HandlerResult {
    let (id, turn) = (&new.sandbox, new.turn);
    let same_record = state
        .get(&keys::turn(id, turn))?
        .is_some_and(|old| old == new.command.record);
    let same_manifest = match (state.get(&keys::manifest(id, turn))?, new.checkpoint) {
        (Some(row), committed) => Some(ManifestRow::decode(&row)?.id) == committed,
        (None, None) => true,
        // An earlier turn brought the same manifest. Hosts never do this: a manifest names its
        // turn.
        (None, Some(committed)) => state.get(&keys::checkpoint(id, &committed))?.is_some(),
    };
    if same_record && same_manifest {
        return accept_unchanged(Reply::Done);
    }
    refuse(
        ErrorKind::Conflict,
        format!("turn {turn} of sandbox {id} is already recorded with other content"),
    )
}

/// Refuses a commit whose chunks may have been collected. It must name the lowest collection round
/// of all replies that it used, an existing checkpoint whose chunks it reuses, or both.
fn check_chunks_protected(state: &dyn KvRead, new: &NewTurn<'_>) -> Result<(), Refusal> {
    let c = new.command;
    let names_chunks = new.checkpoint.is_some() || !new.header.links.is_empty();
    let round = GcRound(c.round);
    if round != GcRound::NONE {
        check_fence(&load_gc_state(state)?, round)?;
    }
    if !c.base.is_empty() {
        let base = parse_checkpoint_id(&c.base)?;
        if state.get(&keys::checkpoint(&new.sandbox, &base))?.is_none() {
            return Err(Refusal::upload_again(format!(
                "turn {} is based on checkpoint {base} of sandbox {}, which was removed; pin and \
                 upload its chunks again",
                new.turn, new.sandbox
            )));
        }
    }
    if names_chunks && round == GcRound::NONE && c.base.is_empty() {
        return refuse(
            ErrorKind::Invalid,
            format!(
                "turn {} names chunks without a collection round or a base checkpoint",
                new.turn
            ),
        );
    }
    Ok(())
}

fn claim_idempotency_key(state: &dyn KvRead, new: &NewTurn<'_>) -> Result<Option<Write>, Refusal> {
    let text = &new.command.key;
    if text.is_empty() {
        return Ok(None);
    }
    let key = keys::idempotency(&new.sandbox, text);
    if let Some(value) = state.get(&key)? {
        let owner = records::decode_number(&value)?;
        return refuse(
            ErrorKind::Conflict,
            format!(
                "idempotency key {text:?} of sandbox {} belongs to turn {owner}",
                new.sandbox
            ),
        );
    }
    let value = records::encode_number(new.turn.0);
    Ok(Some(Write::Put { key, value }))
}

/// Saves a manifest, unless an earlier turn committed the same one.
fn save_manifest(
    state: &dyn KvRead,
    new: &NewTurn<'_>,
    checkpoint: CheckpointId,
) -> Result<Vec<Write>, Refusal> {
    let key = keys::checkpoint(&new.sandbox, &checkpoint);
    if state.get(&key)?.is_some() {
        return Ok(Vec::new());
    }
    let row = ManifestRow {
        removed: None,
        id: checkpoint,
        manifest: &new.command.manifest,
    };
    let value = records::encode_number(new.turn.0);
    let manifest = Write::Put {
        key: keys::manifest(&new.sandbox, new.turn),
        value: row.encode(),
    };
    Ok(vec![Write::Put { key, value }, manifest])
}

/// Deletes all rows of a sandbox, if it has any.
pub(super) fn remove_rows(state: &dyn KvRead, id: &SandboxId) -> Result<Option<Write>, Refusal> {
    let prefix = keys::of_sandbox(Table::SandboxRow, id);
    Ok(state.get(&prefix)?.map(|_| Write::DeletePrefix { prefix }))
}
