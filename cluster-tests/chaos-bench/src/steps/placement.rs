//! Guests that crowd the host of a sandbox, until a rebalancing or the host's pressure moves them.

use tidepool_cluster_tests::api::calls;
use tidepool_cluster_tests::output::exit_code_of;

use super::life::forget_sandbox;
use crate::plan::model::{Sandbox, State};
use crate::rig::client::Failure;
use crate::rig::image::IMAGE;
use crate::violation::{Checked, Kind};
use crate::world::World;

/// Two guests of this size fit a host with `SMALL_MEMORY`, and three do not.
const GUEST_MIB: u64 = 56;

/// Creates three sandboxes on the host of a place, and lets each hold so much memory.
fn crowd_holder(world: &mut World, place: usize, mib: u64) -> Checked<Vec<String>> {
    let holder = world.find_holder(&world.sandboxes[&place])?;
    let guests = Vec::from_iter((0..3).map(|_| world.make_name("guest-")));
    let (client, host) = (&world.client, &world.client.entrances[holder].name);
    for name in &guests {
        let line = format!("sandbox create {name} {IMAGE} --key={name} --host={host} --wait=5s");
        let created = client.run_cli(&line)?;
        // After a fault, a retry finds the guest wherever it runs by then.
        let is_right = created["host"] == **host || client.is_disturbed;
        Kind::WrongState.unless(is_right || world.has_failed_over(name)?, || {
            format!("{name} was to start on {host}: {created}")
        })?;
    }
    for name in &guests {
        run_hog(world, name, mib)?;
    }
    Ok(guests)
}

fn run_hog(world: &World, name: &str, mib: u64) -> Checked {
    let (client, guest) = (
        &world.client,
        Sandbox::new(name.into(), Vec::new(), State::default()),
    );
    let line = format!("exec {name} --key=hog-{mib} -- /chaos hog {mib}");
    let result = client.retry(|entrance| {
        let tried = client.try_cli(entrance, &line);
        tried.inspect_err(|_| world.revive_if_killed(entrance, &guest))
    })?;
    Kind::WrongState.unless(exit_code_of(&result) == Some(0), || {
        format!("{name} has lost the process that holds its memory: {result}")
    })
}

fn dismiss_guests(world: &World, guests: &[String]) -> Checked {
    for name in guests {
        run_hog(world, name, 0)?;
        forget_sandbox(world, name)?;
    }
    Ok(())
}

pub(super) fn rebalance_guests(world: &mut World, place: usize) -> Checked {
    let guests = crowd_holder(world, place, 1)?;
    world.client.run_cli("host rebalance")?;
    dismiss_guests(world, &guests)
}

pub(super) fn overfill_holder(world: &mut World, place: usize) -> Checked {
    let guests = crowd_holder(world, place, GUEST_MIB)?;
    world.client.retry(|entrance| {
        let hosts = entrance.api.ask(calls::list_hosts())?;
        match (hosts.iter()).find(|h| h.memory.is_some_and(|m| m.used_bytes > h.memory_bytes)) {
            Some(host) => Err(Failure::not_yet(format!("a host stays overfull: {host:?}"))),
            None => Ok(()),
        }
    })?;
    dismiss_guests(world, &guests)
}
