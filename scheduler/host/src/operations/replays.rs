//! Tells what the replay of a used key means for its caller. Commands, writes and merges call this.

use tidepool_proto::api::Incident;
use tidepool_proto::mask::Disturbance;
use tidepool_proto::turn::{TurnRecord, Verdict};
use tidepool_proto::turn_notes::TurnNote;
use tidepool_proto::{SandboxId, TurnNo};
use tidepool_scheduler_core::undone::TurnFate;

use crate::error::Result;
use crate::host::Host;
use crate::sandbox::Sandbox;

/// The turns that one request to the store reads.
const PAGE: u32 = 1000;
/// Begins the description of a restore. It is the only sign of a rollback before release 0.6.
pub(crate) const RESTORED: &str = "(restored ";

/// Describes the replay of a turn. The incident is masked if a rollback has undone the turn.
pub(crate) async fn judge_replay(
    host: &Host,
    sandbox: &Sandbox,
    turn: &TurnRecord,
) -> Result<Incident> {
    let is_undone = is_undone_at(host, sandbox.id, turn, TurnNo(u64::MAX)).await?;
    let turn = turn.turn;
    Ok(Disturbance::Replay { turn, is_undone }.judge())
}

/// Returns whether the state at the end of the turn `until` has not followed from `turn`.
pub(crate) async fn is_undone_at(
    host: &Host,
    sandbox: SandboxId,
    turn: &TurnRecord,
    until: TurnNo,
) -> Result<bool> {
    let mut fate = TurnFate::new(turn.checkpoint, turn.verdict != Verdict::Clean);
    let mut last = turn.clone();
    loop {
        let page = host.store.read_turns(sandbox, last.turn.next(), PAGE);
        let mut page = page.await?;
        page.retain(|next| next.record.turn <= until);
        if page.is_empty() {
            return Ok(fate.is_undone());
        }
        for next in page {
            fate.follow(next.record.checkpoint, is_rollback(&last, &next.record));
            last = next.record;
        }
    }
}

fn is_rollback(before: &TurnRecord, turn: &TurnRecord) -> bool {
    let is_restore = turn.result.is_none() && turn.command.starts_with(RESTORED);
    let goes_back = turn.checkpoint != before.checkpoint || before.rerun().is_some();
    // A turn that has expired may have been a rollback.
    let follows_gap = turn.turn != before.turn.next();
    follows_gap || turn.evidence.has_note(&TurnNote::Rollback) || (is_restore && goes_back)
}

/// Logs a replay, once for each turn and mask.
pub(crate) async fn log_replay(host: &Host, sandbox: &Sandbox, turn: &TurnRecord, new: &Incident) {
    let occasion = format!("{} {} {}", sandbox.id, turn.turn, new.masked);
    let event = sandbox.describe_incident(new).once_for(occasion);
    host.events.record(event).await;
}

/// Lets the next result tell if a rollback has undone a replayed change of files, whose own
/// response has no list of incidents.
pub(crate) async fn note_replayed_change(
    host: &Host,
    sandbox: &Sandbox,
    turn: &TurnRecord,
) -> Result<()> {
    let incident = judge_replay(host, sandbox, turn).await?;
    if incident.masked {
        sandbox.note_incident(host, &mut *sandbox.lock_turn_state().await, incident);
    }
    Ok(())
}
