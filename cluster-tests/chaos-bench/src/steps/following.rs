//! A trainer that follows a command into a fork.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use tidepool_cluster_tests::api::calls;
use tidepool_host_client::ClientError;
use tidepool_proto::ErrorKind;
use tidepool_proto::api::{ApiError, ExecRequest, IncidentKind, Resize, SendInput};

use super::life::forget_sandbox;
use super::turns::read_report;
use crate::plan::model::{Sandbox, State};
use crate::rig::client::unless_gone;
use crate::rig::image::IMAGE;
use crate::violation::{Checked, Kind};
use crate::world::World;

const KEY: &str = "adder";
/// The parent types this number before the fork. A second run of the command would lack it.
const FIRST: &str = "40\n";

pub(super) fn follow_into_fork(world: &mut World) -> Checked {
    let name = world.make_name("followed-");
    let [parent, fork] = [name.clone(), format!("{name}-fork")]
        .map(|name| Sandbox::new(name, Vec::new(), State::default()));
    (world.client).run_cli(&format!("sandbox create {name} {IMAGE} --key={name}"))?;
    let start = ExecRequest {
        argv: vec!["/chaos".into(), "add".into()],
        tty: Some(Resize { cols: 80, rows: 24 }),
        stdin: true,
        background: true,
        key: KEY.into(),
        ..ExecRequest::default()
    };
    world.ask_about(&parent, |api| api.start_command(&name, &start))?;
    type_text(world, &parent, 0, FIRST)?;
    let ends_before_fork = world.random.one_in(2);
    if ends_before_fork {
        type_text(world, &parent, FIRST.len(), "1 0\n")?;
        expect_sum(world, &parent, 41)?;
    }
    let make_fork = format!("fork {name} {0} --key={0}", fork.name);
    world.client.retry(|entrance| {
        let forked = world.client.try_cli(entrance, &make_fork);
        forked.inspect_err(|_| world.revive_if_killed(entrance, &parent))
    })?;
    if ends_before_fork {
        expect_sum(world, &fork, 41)?;
        expect_refusal(world, &fork, &start)?;
    } else {
        type_text(world, &fork, FIRST.len(), "2 0\n")?;
        expect_sum(world, &fork, 42)?;
    }
    forget_sandbox(world, &fork.name)?;
    forget_sandbox(world, &name)
}

fn type_text(world: &World, sandbox: &Sandbox, offset: usize, text: &str) -> Checked {
    let input = SendInput {
        offset: offset as u64,
        data: STANDARD.encode(text),
        checkpoint: true,
        ..SendInput::default()
    };
    // An earlier try may have ended the command.
    let typed = world.client.retry(|entrance| {
        let typed = (entrance.api).ask(calls::send_input(&sandbox.name, KEY, &input));
        unless_gone(typed.inspect_err(|_| world.revive_if_killed(entrance, sandbox)))
    });
    typed.map(drop)
}

fn expect_sum(world: &World, sandbox: &Sandbox, sum: u32) -> Checked {
    let (name, request) = (&sandbox.name, ExecRequest::to_follow(KEY));
    let answer = world.ask_about(sandbox, |api| api.exec(name, &request))?;
    let said = read_report(name, &answer)?;
    Kind::WrongState.unless(said.contains(&format!("sum {sum} ")), || {
        format!("the followed command of {name} lacks the sum {sum}: {said}")
    })?;
    let is_replay = answer.replayed || answer.turn.incidents.find(IncidentKind::Replay).is_some();
    Kind::WrongState.unless(!is_replay, || {
        format!("following a command of {name} counts as a replay")
    })
}

fn expect_refusal(world: &World, fork: &Sandbox, start: &ExecRequest) -> Checked {
    let is_refused = world.ask_about(fork, |api| match api.start_command(&fork.name, start) {
        Err(e) if is_conflict(&e) => Ok(true),
        other => other.map(|()| false),
    })?;
    Kind::RunsTwice.unless(is_refused, || {
        format!("{} repeats a command that has ended", fork.name)
    })
}

fn is_conflict(failure: &anyhow::Error) -> bool {
    let error = match failure.downcast_ref() {
        Some(ClientError::Api { error, .. }) => Some(error),
        _ => failure.downcast_ref::<ApiError>(),
    };
    error.is_some_and(|error| error.kind == ErrorKind::Conflict)
}
