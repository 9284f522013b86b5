//! A command on a terminal, which adds up typed numbers while its sandbox changes its instance.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use tidepool_cluster_tests::api::{Api, calls};
use tidepool_proto::api::{ExecRequest, Resize, RestoreRequest, SendInput};

use super::hosts::move_sandbox;
use super::life::put_to_sleep;
use super::turns::{read_report, save_memory, take_turn};
use crate::plan::model::Sandbox;
use crate::plan::script::Action;
use crate::rig::client::unless_gone;
use crate::violation::{Checked, Kind};
use crate::world::World;

pub(super) fn type_in_terminal(world: &mut World, sandbox: &mut Sandbox) -> Checked {
    save_memory(world, sandbox)?;
    if sandbox.state.has_ballast {
        take_turn(world, sandbox, Action::Read)?;
    }
    let [first, second, cols] = [(); 3].map(|()| 1 + world.random.below(500) as u16);
    let request = ExecRequest {
        argv: vec!["/chaos".into(), "add".into()],
        tty: Some(Resize { cols, rows: 24 }),
        stdin: true,
        background: true,
        key: world.make_name("terminal-"),
        ..Default::default()
    };
    let (name, lines) = (
        sandbox.name.clone(),
        [format!("{first}\n"), format!("{second} 0\n")],
    );
    let type_line = |api: &Api, index: usize| {
        let input = SendInput {
            offset: lines[..index].concat().len() as u64,
            data: STANDARD.encode(&lines[index]),
            checkpoint: true,
            ..Default::default()
        };
        api.ask(calls::send_input(&name, &request.key, &input))
    };
    world.ask_about(sandbox, |api| api.start_command(&name, &request))?;
    world.ask_about(sandbox, |api| type_line(api, 0))?;
    // With a killed helper, the newest checkpoint may lack the command.
    if !world.may_have_killed {
        replace_instance(world, sandbox)?;
    }
    // An earlier try may have ended the command.
    world.client.retry(|entrance| {
        let typed = type_line(&entrance.api, 1);
        unless_gone(typed.inspect_err(|_| world.revive_if_killed(entrance, sandbox)))
    })?;
    let answer = world.ask_about(sandbox, |api| api.exec(&name, &request))?;
    let (shown, wanted) = (
        read_report(&name, &answer)?,
        format!("sum {} on {cols} columns", first + second),
    );
    Kind::WrongState.unless(shown.contains(&wanted), || {
        format!("the terminal of {name} shows {shown:?}, not {wanted:?}")
    })?;
    sandbox.acknowledge(&answer.turn);
    Ok(())
}

/// Its turns stay out of the model's history: a rollback to one would bring the command back.
fn replace_instance(world: &mut World, sandbox: &mut Sandbox) -> Checked {
    let restore = RestoreRequest {
        force: true,
        key: world.make_name("restore-"),
        ..Default::default()
    };
    let (name, choice) = (sandbox.name.clone(), world.random.below(4));
    match choice {
        0 if world.setup.hosts > 1 => return move_sandbox(world, sandbox),
        1 => return put_to_sleep(world, sandbox),
        2 => world.client.ask(|| calls::stop_sandbox(&name))?,
        _ => {}
    }
    world
        .client
        .ask(|| calls::restore_sandbox(&name, &restore))?;
    if choice != 2 {
        world.forgive_loss(sandbox);
    }
    Ok(())
}
