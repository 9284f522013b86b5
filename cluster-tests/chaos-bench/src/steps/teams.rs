//! The short life of a team beside the other sandboxes: its token, its quota and an idle sandbox.

use serde_json::Value;

use super::life::forget_sandbox;
use crate::rig::client::{Client, Failure, unless_gone};
use crate::rig::image::IMAGE;
use crate::violation::{Checked, Kind};
use crate::world::World;

pub(super) fn visit_as_team(world: &mut World) -> Checked {
    let team = world.make_name("team-");
    let client = &world.client;
    let create = format!("team create {team} --sandboxes=1 --requests=6000 --image={IMAGE}");
    client.retry(|entrance| match client.try_cli(entrance, &create) {
        Err(failure) if failure.message.contains("exists") => Ok(()),
        created => created.map(drop),
    })?;
    let made = client.run_cli(&format!("token create visitor --team={team}"))?;
    let [id, token] = ["id", "token"].map(|field| made[field].as_str().unwrap_or_default());
    // The second one fits only when the first sleeps.
    run_as_member(
        client,
        token,
        &format!("sandbox create a {IMAGE} --key=a --sleep-after=1s"),
    )?;
    run_as_member(client, token, &format!("sandbox create b {IMAGE} --key=b"))?;
    let listed = run_as_member(client, token, "sandbox list")?;
    let seen = listed.as_array().map_or(&[][..], Vec::as_slice);
    let running = seen
        .iter()
        .filter(|sandbox| sandbox["state"] == "running")
        .count();
    let is_within = seen.len() == 2 && (running < 2 || client.is_disturbed);
    Kind::BeyondRights.unless(is_within, || format!("{team} sees {listed}"))?;

    client.run_cli(&format!("token revoke {id}"))?;
    client.choice.set(client.choice.get() + 1);
    let is_refused = client.retry(|entrance| {
        match client.try_cli_as(Some(token), entrance, "sandbox list") {
            Err(failure) if failure.message.contains("revoked") => Ok(true),
            listed => listed.map(|_| false),
        }
    })?;
    Kind::BeyondRights.unless(is_refused, || format!("the revoked token {id} works"))?;
    for name in ["a", "b"] {
        forget_sandbox(world, &format!("{team}~{name}"))?;
    }
    client
        .retry(|entrance| unless_gone(client.try_cli(entrance, &format!("team rm {team}"))))
        .map(drop)
}

/// Waits while a quota refuses the request.
fn run_as_member(client: &Client, token: &str, line: &str) -> Checked<Value> {
    client.choice.set(client.choice.get() + 1);
    client.retry(
        |entrance| match client.try_cli_as(Some(token), entrance, line) {
            Err(failure) if failure.message.contains("quota") => {
                Err(Failure::not_yet(failure.message))
            }
            other => other,
        },
    )
}
