//! Turns: commands, their replays, uploads and checkpoints.

use tidepool_cluster_tests::api::{Api, ExecAnswer, calls};
use tidepool_cluster_tests::network::ip;
use tidepool_proto::TurnNo;
use tidepool_proto::api::egress::{Resolution, ResolveWrites};
use tidepool_proto::api::files::FileQuery;
use tidepool_proto::api::{ExecRequest, IncidentKind, SandboxState};

use super::groups::choose_service;
use super::incidents::{check_replay, check_result};
use super::own_size::expect_cpus;
use crate::plan::model::{Command, SLOTS, Sandbox, State};
use crate::plan::script::{Action, name_variant};
use crate::rig::machines::CLIENT;
use crate::violation::{Checked, Kind};
use crate::world::World;

/// Few enough that contents return after a collection has taken them.
const VERSIONS: u64 = 200;

pub(super) fn draw_command(world: &mut World, action: Action) -> Command {
    Command {
        action,
        slot: world.random.below(SLOTS),
        version: 1 + world.random.below(VERSIONS),
    }
}

pub(super) fn build_request(world: &mut World, command: Command) -> ExecRequest {
    let Command {
        action,
        slot,
        version,
    } = command;
    ExecRequest {
        argv: vec![
            "/chaos".into(),
            name_variant(action),
            slot.to_string(),
            version.to_string(),
        ],
        checkpoint_every_ms: (action == Action::Slow).then_some(200),
        key: world.make_name("turn-"),
        ..Default::default()
    }
}

/// Returns the output of a command, which must have succeeded.
pub(super) fn read_report(name: &str, answer: &ExecAnswer) -> Checked<String> {
    Kind::WrongState.unless(answer.status.shell_code() == 0, || {
        let said = String::from_utf8_lossy(&answer.stderr);
        format!("a command in {name} ended with {:?}: {said}", answer.status)
    })?;
    Ok(String::from_utf8_lossy(&answer.stdout).into_owned())
}

pub(super) fn take_turn(world: &mut World, sandbox: &mut Sandbox, action: Action) -> Checked {
    let command = draw_command(world, action);
    save_memory(world, sandbox)?;
    run_command(world, sandbox, command)
}

pub(super) fn run_command(world: &mut World, sandbox: &mut Sandbox, command: Command) -> Checked {
    let request = build_request(world, command);
    let answer = send_request(world, sandbox, command, request)?;
    if pays(sandbox, command) {
        check_payment(world, sandbox, &answer)?;
    }
    Ok(())
}

/// Runs a command whose write to the outside must not arrive. Returns its key.
pub(super) fn take_withheld_turn(world: &mut World, sandbox: &mut Sandbox) -> Checked<String> {
    // Only a check tells whether the processes live.
    let action = if sandbox.state.may_lack_memory {
        Action::Check
    } else {
        Action::Write
    };
    let command = draw_command(world, action);
    let request = build_request(world, command);
    world.payments.withhold(&request.key);
    Ok(send_request(world, sandbox, command, request)?.turn.key)
}

fn pays(sandbox: &Sandbox, command: Command) -> bool {
    sandbox.has_option("--writes") && command.action != Action::Read
}

fn send_request(
    world: &World,
    sandbox: &mut Sandbox,
    command: Command,
    mut request: ExecRequest,
) -> Checked<ExecAnswer> {
    let name = sandbox.name.clone();
    request.service = choose_service(sandbox, command.action);
    (request.env).extend(expect_cpus(world, sandbox, command.action)?);
    if pays(sandbox, command) {
        request
            .env
            .push(format!("PAYMENT={} {}", ip(CLIENT), request.key));
    }
    let answer = world.ask_about(sandbox, |api| api.exec(&name, &request))?;
    let report = read_report(&name, &answer)?;
    let found = match_report(world, sandbox, &report)?;
    let turn = answer.turn.turn;
    let found =
        found.map_err(|wrong| Kind::WrongState.with(format!("{name} at turn {turn}: {wrong}")))?;
    check_result(world, sandbox, &found, &answer.turn)?;
    sandbox.state = found;
    let incidents = &answer.turn.incidents;
    sandbox.state.has_lost_processes |= incidents.find(IncidentKind::ProcessesLost).is_some();
    sandbox.last_turn = Some((*answer.turn).clone());
    (sandbox.is_undone, sandbox.has_rolled_back) = (Some(false), false);
    sandbox.state.apply(command);
    if world.may_lose_work() {
        sandbox.state = sandbox.predict_checkpoint();
    }
    if let Some(why) = answer.turn.evidence.lacks_processes() {
        let has_cause = command.action == Action::Trace || world.client.is_disturbed;
        Kind::Refused.unless(has_cause, || {
            format!("the processes of {name} were not saved: {why}")
        })?;
    }
    sandbox.acknowledge(&answer.turn);
    sandbox.last_command = Some((request, report));
    Ok(answer)
}

/// Returns the allowed state that a report shows, or its differences from the model.
fn match_report(world: &World, sandbox: &Sandbox, report: &str) -> Checked<Result<State, String>> {
    let exact = sandbox.state.match_report(report);
    let saved = sandbox.predict_checkpoint().match_report(report);
    if exact.is_ok() || saved.is_err() {
        return Ok(exact);
    }
    if world.may_lose_work() || world.has_failed_over(&sandbox.name)? {
        return Ok(saved);
    }
    Ok(exact.map_err(|wrong| format!("a planned stop has lost an ignored file: {wrong}")))
}

/// A write arrives, or the result tells why not. Only a fault may cut it off without a word.
fn check_payment(world: &mut World, sandbox: &mut Sandbox, answer: &ExecAnswer) -> Checked {
    let key = &answer.turn.key;
    if answer.turn.egress.is_empty() {
        let is_explained = world.payments.has_arrived(key) || world.client.is_disturbed;
        return Kind::Refused.unless(is_explained, || format!("the write of {key} is lost"));
    }
    // After a rollback, the earlier writes would block all further ones.
    world.ask_about(sandbox, |api| confirm_writes(api, &sandbox.name))
}

/// Resolves all unseen and unknown writes as done.
pub(super) fn confirm_writes(api: &Api, name: &str) -> anyhow::Result<()> {
    let request = ResolveWrites {
        numbers: Vec::new(),
        resolution: Resolution::Done,
    };
    api.ask(calls::resolve_writes(name, &request)).map(drop)
}

/// After a checkpoint without processes: finds out whether they live, and ends their debugger.
pub(super) fn save_memory(world: &mut World, sandbox: &mut Sandbox) -> Checked {
    while sandbox.state.may_lack_memory && sandbox.phase == SandboxState::Running {
        if world.has_fault_ended() {
            world.settle()?;
        }
        let check = draw_command(world, Action::Check);
        run_command(world, sandbox, check)?;
    }
    Ok(())
}

pub(super) fn replay_command(world: &mut World, sandbox: &mut Sandbox) -> Checked {
    let (request, first) = sandbox.last_command.as_ref().expect("the step applies");
    let answer = world.ask_about(sandbox, |api| api.exec(&sandbox.name, request))?;
    let is_same = answer.replayed && read_report(&sandbox.name, &answer)? == *first;
    Kind::WrongState.unless(is_same, || {
        format!("{} was not replayed: {answer:?}", request.key)
    })?;
    check_replay(world, sandbox, request, &answer)
}

pub(super) fn upload_file(world: &mut World, sandbox: &mut Sandbox) -> Checked {
    if sandbox.state.has_ballast {
        take_turn(world, sandbox, Action::Read)?;
    }
    let content = vec![b'u'; world.random.below(50_000) as usize];
    let query = FileQuery {
        path: "/w/upload".into(),
        key: world.make_name("upload-"),
        ..Default::default()
    };
    let name = sandbox.name.clone();
    world.ask_about(sandbox, |api| {
        api.ask(calls::write_file(&name, &query, content.clone().into()))
    })?;
    sandbox.state.set("upload", content.len() as u64);
    acknowledge_key(world, sandbox, &query.key)
}

/// Looks up the turn of a request whose response does not name it.
pub(super) fn acknowledge_key(world: &World, sandbox: &mut Sandbox, key: &str) -> Checked {
    let from = sandbox.history.keys().next_back().map_or(1, |turn| turn.0);
    let turns = world
        .client
        .ask(|| calls::list_turns(&sandbox.name, from, 1000))?;
    let turn = turns.iter().find(|turn| turn.key == key);
    sandbox.acknowledge(turn.ok_or_else(|| Kind::WrongState.with(format!("{key} has no turn")))?);
    Ok(())
}

pub(super) fn acknowledge_turn(world: &World, sandbox: &mut Sandbox, turn: TurnNo) -> Checked {
    let listed = world
        .client
        .ask(|| calls::list_turns(&sandbox.name, turn.0, 1))?;
    let absent = || Kind::WrongState.with(format!("there is no turn {turn}"));
    sandbox.acknowledge(listed.first().ok_or_else(absent)?);
    Ok(())
}

pub(super) fn take_checkpoint(world: &mut World, sandbox: &mut Sandbox) -> Checked {
    save_memory(world, sandbox)?;
    let turn = world.ask_about(sandbox, |api| {
        api.ask(calls::take_checkpoint(&sandbox.name))
    })?;
    sandbox.acknowledge(&turn);
    Ok(())
}
