//! A trainer that starts again: its take-over, its keys, and the mask of its sandbox.

use tidepool_cluster_tests::api::calls;
use tidepool_host_client::ClientError;
use tidepool_proto::ErrorReason;
use tidepool_proto::api::{Incident, IncidentKind, TakeOver};

use crate::plan::model::{Sandbox, State};
use crate::rig::image::IMAGE;
use crate::violation::{Checked, Kind};
use crate::world::World;

pub(super) fn restart_trainer(world: &mut World) -> Checked {
    let name = world.make_name("episode-");
    let sandbox = Sandbox::new(name.clone(), Vec::new(), State::default());
    let create = format!("sandbox create {name} {IMAGE} --key={name} --label=job={name}");
    world.client.run_cli(&create)?;
    let save = || {
        world.ask_about(&sandbox, |api| {
            api.ask_with("idempotency-key", "start", calls::take_checkpoint(&name))
        })
    };
    let first = save()?;
    for owner in ["old", "new"].map(String::from) {
        let request = TakeOver { owner };
        world.client.ask(|| calls::take_over(&name, &request))?;
    }
    let incident = Incident::new(IncidentKind::SecondRun, true, "it differs");
    world.ask_about(&sandbox, |api| {
        api.ask_with(
            "tidepool-owner",
            "new",
            calls::add_to_mask(&name, &incident),
        )
    })?;
    let is_refused = world.ask_about(&sandbox, |api| {
        match api.ask_with(
            "tidepool-owner",
            "old",
            calls::add_to_mask(&name, &incident),
        ) {
            Err(e) if is_taken_over(&e) => Ok(true),
            other => other.map(|_| false),
        }
    })?;
    Kind::WrongState.unless(is_refused, || format!("{name} obeys its old owner"))?;
    Kind::RunsTwice.unless(save()?.turn == first.turn, || {
        format!("{name} has forgotten the key of turn {}", first.turn)
    })?;
    let fork = format!("fork {name} {name}-fork --key={name}-fork");
    let fork = world.client.retry(|entrance| {
        let forked = world.client.try_cli(entrance, &fork);
        forked.inspect_err(|_| world.revive_if_killed(entrance, &sandbox))
    })?;
    let mask = fork["sandbox"]["mask"].to_string();
    Kind::WrongState.unless(mask.contains("second_run"), || {
        format!("the fork of {name} has lost the mask: {fork}")
    })?;
    let remove = format!("sandbox rm --forget --label=job={name}");
    world.client.run_cli(&remove).map(drop)
}

fn is_taken_over(failure: &anyhow::Error) -> bool {
    matches!(failure.downcast_ref(), Some(ClientError::Api { error, .. })
        if error.reason == Some(ErrorReason::TakenOver))
}
