//! Checks the incidents in a result against all that the model knows.

use tidepool_cluster_tests::api::{ExecAnswer, calls};
use tidepool_proto::ErrorReason;
use tidepool_proto::api::events::EventRange;
use tidepool_proto::api::{ApiError, ExecRequest, IncidentKind, TurnInfo};

use crate::plan::model::{Sandbox, State};
use crate::violation::{Checked, Kind};
use crate::world::World;

/// Checks the result of a command that has found the state `found`.
pub(super) fn check_result(
    world: &World,
    sandbox: &Sandbox,
    found: &State,
    turn: &TurnInfo,
) -> Checked {
    let describe = |what: &str| {
        format!(
            "turn {} of {} {what}: {:?}",
            turn.turn, sandbox.name, turn.incidents
        )
    };
    let tells_loss = turn.incidents.find(IncidentKind::ProcessesLost).is_some();
    if sandbox.state.has_memory() && !found.has_memory() {
        Kind::WrongState.unless(tells_loss && turn.masked, || {
            describe("hides lost processes")
        })?;
    }
    let is_false_alarm = tells_loss && found.has_memory() && !found.has_lost_processes;
    Kind::WrongState.unless(!is_false_alarm, || describe("has lost no processes"))?;
    let is_undone = (turn.incidents.find(IncidentKind::Replay)).is_some_and(|replay| replay.masked);
    Kind::WrongState.unless(!is_undone, || describe("is not undone"))?;
    let is_forgotten = tells_loss && turn.mask.find(IncidentKind::ProcessesLost).is_none();
    Kind::WrongState.unless(!is_forgotten, || describe("lacks the loss in its mask"))?;
    check_failover(world, sandbox, turn)
}

/// The first turn after a failover tells of it, unless the user or a fault came in between.
fn check_failover(world: &World, sandbox: &Sandbox, turn: &TurnInfo) -> Checked {
    let (name, Some(since)) = (&sandbox.name, sandbox.last_turn.as_ref()) else {
        return Ok(());
    };
    if world.setup.hosts == 1 {
        return Ok(());
    }
    let range = EventRange {
        sandbox: Some(name.clone()),
        ..Default::default()
    };
    let mut events = world.client.ask(|| calls::list_events(&range))?.events;
    events.retain(|e| (since.ended_ms..turn.ended_ms).contains(&e.time_ms));
    events.retain(|e| e.kind == "failover.finished" || e.kind.starts_with("sandbox."));
    let last = events.iter().max_by_key(|e| e.time_ms);
    let Some(failover) = last.filter(|e| e.kind == "failover.finished") else {
        return Ok(());
    };
    let turns = world
        .client
        .ask(|| calls::list_turns(name, since.turn.0, 1000))?;
    let next = turns.iter().find(|next| next.ended_ms > failover.time_ms);
    let is_hidden = next.is_some_and(|next| {
        next.incidents.find(IncidentKind::Failover).is_none()
            && !next.command.starts_with("(restored")
    });
    Kind::WrongState.unless(!is_hidden, || format!("{name} hides a failover: {next:?}"))
}

/// Checks the replay of the last command, and the refusal of an undone one.
pub(super) fn check_replay(
    world: &World,
    sandbox: &Sandbox,
    request: &ExecRequest,
    answer: &ExecAnswer,
) -> Checked {
    let replay = answer.turn.incidents.find(IncidentKind::Replay);
    let is_right =
        replay.is_some_and(|replay| sandbox.is_undone.is_none_or(|is| is == replay.masked));
    Kind::WrongState.unless(is_right, || {
        format!(
            "{} has {replay:?}, and is undone: {:?}",
            request.key, sandbox.is_undone
        )
    })?;
    let strict = ExecRequest {
        refuse_undone: true,
        ..request.clone()
    };
    let is_refused = world.ask_about(sandbox, |api| match api.exec(&sandbox.name, &strict) {
        Err(e)
            if e.downcast_ref::<ApiError>()
                .is_some_and(|e| e.reason == Some(ErrorReason::RolledBack)) =>
        {
            Ok(true)
        }
        other => other.map(|_| false),
    })?;
    Kind::WrongState.unless(
        Some(is_refused) == replay.map(|replay| replay.masked),
        || {
            format!(
                "{} has {replay:?}, and its refusal is {is_refused}",
                request.key
            )
        },
    )
}

/// Notes a rollback to the checkpoint `id`, for the key of the last command.
pub(super) fn note_undoing(world: &World, sandbox: &mut Sandbox, id: &str) -> Checked {
    let Some(last) = sandbox.last_turn.as_ref() else {
        return Ok(());
    };
    let target = world
        .client
        .ask(|| calls::show_checkpoint(&sandbox.name, id))?;
    sandbox.is_undone = match sandbox.is_undone {
        _ if target.turn < last.turn => Some(true),
        // The checkpoint may be from before or after an earlier rollback.
        Some(false) if !sandbox.has_rolled_back => Some(false),
        _ => None,
    };
    sandbox.has_rolled_back = true;
    Ok(())
}
