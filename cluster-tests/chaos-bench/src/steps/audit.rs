//! The audit: after a collection, a new host restores every checkpoint that the store keeps. Each
//! run ends with one.

use tidepool_cluster_tests::api::{Api, calls};
use tidepool_proto::api::health::HealthState;
use tidepool_proto::api::{CheckpointInfo, ForkRequest, SandboxState};

use super::history::{confirm_removal, list_checkpoints, list_removable, remove_checkpoint};
use super::store::collect_garbage;
use super::turns::{build_request, draw_command, read_report, take_turn};
use crate::plan::model::{Sandbox, State};
use crate::plan::script::Action;
use crate::rig::client::{Failure, unless_gone};
use crate::violation::{Checked, Kind};
use crate::world::World;

/// The older checkpoints of a sandbox that stay, beside those that are kept on request. Without
/// their neighbours, nothing else holds their chunks.
const OLDER_CHECKPOINTS: usize = 3;

pub(crate) fn audit_checkpoints(world: &mut World) -> Checked {
    let mut sandboxes = std::mem::take(&mut world.sandboxes);
    for sandbox in sandboxes.values_mut() {
        if sandbox.phase == SandboxState::Running {
            take_turn(world, sandbox, Action::Check)?;
        }
        let mut removable = list_removable(world, sandbox)?;
        while removable.len() > OLDER_CHECKPOINTS {
            let index = world.random.below(removable.len() as u64) as usize;
            remove_checkpoint(world, sandbox, removable.swap_remove(index))?;
        }
    }
    collect_garbage(world)?;
    let auditor = Api::new(world.machines.lock().start_auditor()).expect("a client");
    for sandbox in sandboxes.values() {
        for checkpoint in list_checkpoints(world, sandbox)? {
            check_restore(world, &auditor, sandbox, &checkpoint)?;
        }
    }
    world.sandboxes = sandboxes;
    check_logs(world)?;
    world.machines.lock().auditor = None;
    check_health(world)
}

fn check_restore(
    world: &mut World,
    auditor: &Api,
    sandbox: &Sandbox,
    checkpoint: &CheckpointInfo,
) -> Checked {
    let name = world.make_name("audit-");
    let fork = ForkRequest {
        name: name.clone(),
        key: name.clone(),
        checkpoint: Some(checkpoint.id.to_string()),
        ..Default::default()
    };
    let call = || calls::fork_sandbox(&sandbox.name, &fork);
    if world
        .client
        .retry(|_| unless_gone(auditor.ask(call())))?
        .is_none()
    {
        return confirm_removal(world, sandbox, checkpoint.id);
    }
    let states = sandbox.list_states_at(checkpoint.turn);
    let source = format!("turn {} of {}", checkpoint.turn, sandbox.name);
    check_state(world, auditor, &name, &states, &source)?;
    world
        .client
        .retry(|_| unless_gone(auditor.ask(calls::remove_sandbox(&name, true))))
        .map(drop)
}

/// Checks that a sandbox on a host outside the cluster has one of these states.
pub(super) fn check_state(
    world: &mut World,
    host: &Api,
    name: &str,
    states: &[State],
    source: &str,
) -> Checked {
    let check = draw_command(world, Action::Check);
    let request = build_request(world, check);
    let answer = world.client.retry(|_| Ok(host.exec(name, &request)?))?;
    let report = read_report(name, &answer)?;
    let matches = Vec::from_iter(states.iter().map(|state| state.match_report(&report)));
    world.restores_checked += 1;
    Kind::WrongState.unless(matches.iter().any(Result::is_ok), || {
        format!("{name}, restored from {source}: {matches:?}")
    })
}

fn check_logs(world: &World) -> Checked {
    for (name, log) in world.machines.lock().read_logs() {
        if let Some(line) = log.lines().find(|line| line.contains("panicked at")) {
            return Err(Kind::Crash.with(format!("{name}: {line}")));
        }
    }
    Ok(())
}

/// Everything holds, so a critical condition is a false alarm, or a fault that the model misses.
fn check_health(world: &World) -> Checked {
    let calm = world.client.retry(|entrance| {
        let health = entrance.api.ask(calls::read_health())?;
        match health.state {
            HealthState::Critical => Err(Failure::not_yet(format!("{:?}", health.conditions))),
            _ => Ok(()),
        }
    });
    calm.map_err(|violation| Kind::WrongHealth.with(violation.message))
}
