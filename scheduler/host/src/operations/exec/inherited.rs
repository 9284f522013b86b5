//! The commands that a fork has from its ancestors. `Exec` asks before it follows a command, and
//! before it starts one. See `docs/design/122-following-and-streams.md`.

use tidepool_proto::api::ExecRequest;
use tidepool_proto::turn::{TurnRecord, Verdict};
use tidepool_proto::{ErrorKind, SandboxId, TurnNo};

use super::request::{digest_request, job_request};
use crate::error::{HostError, Result};
use crate::host::Host;
use crate::operations::replays::is_undone_at;
use crate::sandbox::record::ForkPoint;
use crate::sandbox::{Sandbox, TurnState};
use crate::store::ended_commands::CommandName;
use crate::store::records::StoredTurn;

const FIRST_TURN: TurnNo = TurnNo(1);

/// Names a command and its key in the same way in a sandbox and in all its forks.
pub(super) fn name_command(host: &Host, request: &ExecRequest) -> CommandName {
    let service = request.service.as_deref().unwrap_or_default();
    let key = (host.store.key).derive("tidepool v1 ended command", service.as_bytes());
    CommandName::of_digest(job_request(request).digest(&key))
}

/// Refuses to start an agent or a background command whose work a fork has already.
pub(super) async fn refuse_repetition(
    host: &Host,
    sandbox: &Sandbox,
    state: &TurnState,
    request: &ExecRequest,
) -> Result<()> {
    let is_fork = !sandbox.record.lineage.is_empty();
    let Some((_, manifest)) = state.previous.as_ref().filter(|_| is_fork) else {
        return Ok(());
    };
    let (ended, key) = (host.store.open_notes(manifest)?.ended, &request.key);
    let mut has_ended = ended.contains(name_command(host, request));
    // The list may have dropped the command, so every equal command of an ancestor counts.
    if !has_ended
        && ended.is_full()
        && let Some((ancestor, turn)) = find_ancestors_turn(host, sandbox, key).await?
    {
        let first = turn.record.result.and_then(|result| result.request);
        has_ended = first == Some(digest_request(host, ancestor, request));
    }
    if has_ended {
        let name = &sandbox.record.name;
        return Err(HostError::conflict(format!(
            "the command with key {key} has ended before {name} was forked; to get its result, \
             follow it with `tidepool command follow` or Python's `follow`; to run it again, \
             choose another key"
        )));
    }
    Ok(())
}

/// Returns whether a job began before the fork. That is unknown without the first checkpoint.
pub(super) async fn is_inherited_job(host: &Host, sandbox: &Sandbox, key: &str) -> Result<bool> {
    if sandbox.record.lineage.is_empty() {
        return Ok(false);
    }
    let first = allow_absence(host.store.resolve_checkpoint(sandbox.id, "@1").await)?;
    let Some((_, manifest)) = first.filter(|(_, own)| own.processes.is_some()) else {
        return Ok(false);
    };
    let open = host.store.open_notes(&manifest)?.open_jobs;
    Ok(open.iter().any(|own| own == key))
}

/// Finds the turn of a command that has ended before the fork, as the fork's first turn.
pub(super) async fn find_inherited_turn(
    host: &Host,
    sandbox: &Sandbox,
    key: &str,
) -> Result<Option<StoredTurn>> {
    let Some((_, mut turn)) = find_ancestors_turn(host, sandbox, key).await? else {
        return Ok(None);
    };
    // The ancestor's numbers and checkpoints mean nothing in the fork.
    turn.record.turn = FIRST_TURN;
    if let Some(first) = read_turn(host, sandbox.id, FIRST_TURN).await? {
        turn.record.checkpoint = first.checkpoint;
    }
    if let Some(result) = &mut turn.record.result {
        result.rerun = None;
    }
    Ok(Some(turn))
}

async fn find_ancestors_turn(
    host: &Host,
    fork: &Sandbox,
    key: &str,
) -> Result<Option<(SandboxId, StoredTurn)>> {
    for point in &fork.record.lineage {
        if let Some(turn) = allow_absence(host.store.find_turn(point.sandbox, key).await)?.flatten()
            && turn.record.result.is_some()
            && precedes_fork(host, fork, point, &turn.record).await?
        {
            return Ok(Some((point.sandbox, turn)));
        }
    }
    Ok(None)
}

/// Returns whether the state at a fork point has followed from a turn of that ancestor.
async fn precedes_fork(
    host: &Host,
    fork: &Sandbox,
    point: &ForkPoint,
    turn: &TurnRecord,
) -> Result<bool> {
    if turn.turn <= point.turn {
        return Ok(!is_undone_at(host, point.sandbox, turn, point.turn).await?);
    }
    // A command that has changed nothing names the checkpoint of an earlier turn.
    let is_clean = turn.verdict == Verdict::Clean && turn.rerun().is_none();
    if !is_clean || turn.ended_ms > fork.record.created_ms {
        return Ok(false);
    }
    let forked = read_turn(host, point.sandbox, point.turn).await?;
    Ok(forked.is_some_and(|forked| forked.checkpoint == turn.checkpoint))
}

async fn read_turn(host: &Host, id: SandboxId, number: TurnNo) -> Result<Option<TurnRecord>> {
    let turn = host.store.read_turns(id, number, 1).await?.pop();
    Ok(turn.map(|own| own.record).filter(|own| own.turn == number))
}

fn allow_absence<T>(found: Result<T>) -> Result<Option<T>> {
    match found {
        Err(e) if e.kind == ErrorKind::NotFound => Ok(None),
        found => found.map(Some),
    }
}
