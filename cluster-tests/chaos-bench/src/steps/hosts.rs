//! Changes of the fleet: moves, drains, new hosts and replaced ones.

use tidepool_cluster_tests::api::calls;
use tidepool_cluster_tests::cloud::CLOUDS;
use tidepool_proto::api::MoveSandbox;
use tidepool_proto::api::health::HealthState;

use super::turns::save_memory;
use crate::plan::model::Sandbox;
use crate::plan::script::Fault;
use crate::rig::client::Failure;
use crate::rig::machines::LAST_HOST;
use crate::violation::{Checked, Kind};
use crate::world::World;

pub(super) fn move_sandbox(world: &mut World, sandbox: &mut Sandbox) -> Checked {
    save_memory(world, sandbox)?;
    let hosts = &world.client.entrances;
    let distance = 1 + world.random.below(hosts.len() as u64 - 1) as usize;
    let host = hosts[(world.find_holder(sandbox)? + distance) % hosts.len()]
        .name
        .clone();
    let request = MoveSandbox { host };
    world
        .ask_about(sandbox, |api| {
            api.ask(calls::move_sandbox(&sandbox.name, &request))
        })
        .map(drop)
}

/// Drains or evacuates the host of a sandbox until it is empty, and takes that back.
pub(super) fn drain_holder(world: &mut World, place: usize) -> Checked {
    let client = &world.client;
    let name = &client.entrances[world.find_holder(&world.sandboxes[&place])?].name;
    let verb = world.random.pick(&["drain", "evacuate --deadline=60s"]);
    client.run_cli(&format!("host {verb} {name}"))?;
    wait_until_empty(world, name)?;
    client
        .run_cli(&format!("host drain {name} --undo"))
        .map(drop)
}

fn wait_until_empty(world: &World, name: &str) -> Checked {
    world.client.retry(|entrance| {
        let hosts = entrance.api.ask(calls::list_hosts())?;
        match hosts
            .iter()
            .find(|host| host.name == name && host.sandboxes > 0)
        {
            Some(host) => Err(Failure::not_yet(format!("a drain has left {host:?}"))),
            None => Ok(()),
        }
    })
}

/// Moves a sandbox to a new spot host, gives that host a notice or the option `--no-sandboxes`, and
/// then destroys its machine.
pub(super) fn visit_spot_host(world: &mut World, sandbox: &mut Sandbox) -> Checked {
    save_memory(world, sandbox)?;
    // The hosts of a separate store lack the rights to make a token.
    let is_embedded = world.setup.store_nodes == 0;
    let invitation = is_embedded.then(|| world.client.run_cli("host invite --spot"));
    let invitation = invitation.transpose()?.unwrap_or_default();
    let cloud = *world.random.pick(&CLOUDS);
    let (host, imitation) =
        (world.machines.lock()).start_spot_host(cloud, invitation["token"].as_str());
    let request = MoveSandbox { host };
    world.ask_about(sandbox, |api| {
        api.ask(calls::move_sandbox(&sandbox.name, &request))
    })?;
    if world.random.one_in(3) {
        world.machines.lock().close_spot_host();
    } else {
        imitation.set_notice(true);
    }
    world.client.retry(|entrance| {
        let shown = entrance.api.ask(calls::show_sandbox(&sandbox.name))?;
        let has_left = shown.host.is_some_and(|host| host != request.host);
        (has_left.then_some(())).ok_or_else(|| Failure::not_yet("a notice has moved nothing"))
    })?;
    world.wait_for_phase(sandbox)?;
    wait_until_empty(world, &request.host)?;
    drop(imitation);
    world.machines.lock().auditor = None;
    wait_until_forgotten(world, &request.host)
}

pub(super) fn find_free_number(world: &World) -> Option<u64> {
    let taken = world.setup.store_nodes + world.client.entrances.len() as u64;
    (taken < LAST_HOST).then_some(taken + 1)
}

pub(crate) fn add_host(world: &mut World) -> Checked {
    let number = find_free_number(world).expect("the network has a free machine");
    start_host(world, number)
}

fn start_host(world: &mut World, number: u64) -> Checked {
    let is_embedded = world.setup.store_nodes == 0;
    let invitation = is_embedded
        .then(|| world.client.run_cli("host invite"))
        .transpose()?;
    let token = invitation
        .as_ref()
        .and_then(|invitation| invitation["token"].as_str());
    world.machines.lock().add_host(number, token);
    world.learn_hosts();
    let nodes = if is_embedded {
        world.client.entrances.len() as u64
    } else {
        world.setup.store_nodes
    };
    world.client.retry(|entrance| {
        let copies = entrance.api.ask(calls::read_status())?.store.copies;
        if nodes >= 3 && copies.is_some_and(|copies| copies < 3) {
            return Err(Failure::not_yet(format!("the store has {copies:?} copies")));
        }
        Ok(())
    })
}

/// Destroys the machine of a sandbox with its disk, and lets an empty one take its place.
pub(super) fn replace_holder(world: &mut World, place: usize) -> Checked {
    let index = world.find_holder(&world.sandboxes[&place])?;
    let machine = world.machines.lock().hosts.remove(index);
    let (name, number) = (machine.name(), machine.number);
    drop(machine);
    world.learn_hosts();
    (world.client.is_disturbed, world.open_fault) = (true, Some(Fault::KillMachine));
    let forgets = world
        .setup
        .host_options
        .iter()
        .any(|o| o.starts_with("--forget-after"));
    if forgets && world.setup.store_nodes > 0 {
        wait_until_forgotten(world, &name)?;
    } else {
        remove_lost_host(world, &name)?;
    }
    start_host(world, number)?;
    world.settle()
}

fn wait_until_forgotten(world: &World, name: &str) -> Checked {
    world.client.retry(|entrance| {
        let hosts = entrance.api.ask(calls::list_hosts())?;
        let is_gone = hosts.iter().all(|host| host.name != name);
        is_gone
            .then_some(())
            .ok_or_else(|| Failure::not_yet(format!("{name} is still listed")))
    })
}

fn remove_lost_host(world: &World, name: &str) -> Checked {
    let noticed =
        world.client.retry(
            |entrance| match entrance.api.ask(calls::read_health())?.state {
                HealthState::Critical => Ok(()),
                state => Err(Failure::not_yet(format!(
                    "{name} is destroyed, and the health is {state:?}"
                ))),
            },
        );
    noticed.map_err(|violation| Kind::WrongHealth.with(violation.message))?;
    world
        .client
        .run_cli(&format!("host remove {name}"))
        .map(drop)
}
