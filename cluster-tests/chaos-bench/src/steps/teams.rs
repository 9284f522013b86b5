//! The short life of a team beside the other sandboxes: its tokens, its quotas, an idle sandbox,
//! and its return from a backup.

use serde_json::Value;
use tidepool_cluster_tests::api::{Api, calls};
use tidepool_proto::api::SandboxState;
use tidepool_proto::api::backup::RestoreBackup;

use super::access::Visitor;
use super::audit::check_state;
use super::history::{list_removable, remove_checkpoint};
use super::life::{forget_sandbox, restore_sandbox};
use super::store::{collect_garbage, locate_backups};
use super::turns::{run_command, take_turn};
use crate::plan::model::{Command, Sandbox, State};
use crate::plan::script::Action;
use crate::rig::client::{Client, Failure, unless_gone};
use crate::rig::e2b::Gateway;
use crate::rig::image::IMAGE;
use crate::rig::machines::AUDITOR;
use crate::violation::{Checked, Kind};
use crate::world::World;

/// Draws a version with which `workload.c` writes a file of 256 KiB. Its content is new, since the
/// quota for older checkpoints does not count chunks that the store had already.
fn draw_large_version(world: &mut World) -> u64 {
    7 + 8 * (1000 + world.random.below(1 << 24))
}

struct Token {
    id: String,
    secret: String,
}

/// A team with one sandbox, as a backup has it.
struct SavedTeam {
    name: String,
    sandbox: Sandbox,
    location: String,
    kept: Token,
    /// It is revoked after the backup.
    revoked: Token,
}

fn create_team(world: &mut World, quota: &str) -> Checked<String> {
    let (team, client) = (world.make_name("team-"), &world.client);
    let create = format!("team create {team} {quota} --requests=6000 --image={IMAGE}");
    client.retry(|entrance| match client.try_cli(entrance, &create) {
        Err(failure) if failure.message.contains("exists") => Ok(()),
        created => created.map(drop),
    })?;
    Ok(team)
}

fn create_token(client: &Client, team: &str) -> Checked<Token> {
    let made = client.run_cli(&format!("token create visitor --team={team}"))?;
    let [id, secret] = ["id", "token"].map(|field| made[field].as_str().unwrap_or_default().into());
    Ok(Token { id, secret })
}

fn remove_team(client: &Client, team: &str) -> Checked {
    client
        .retry(|entrance| unless_gone(client.try_cli(entrance, &format!("team rm {team}"))))
        .map(drop)
}

pub(super) fn visit_as_team(world: &mut World) -> Checked {
    if !world.has_had_rule && world.random.one_in(2) {
        return exceed_history(world);
    }
    let (team, client) = (create_team(world, "--sandboxes=1")?, &world.client);
    let Token { id, secret } = &create_token(client, &team)?;
    // The second one fits only when the first sleeps.
    run_as_member(
        client,
        secret,
        &format!("sandbox create a {IMAGE} --key=a --sleep-after=1s"),
    )?;
    run_as_member(client, secret, &format!("sandbox create b {IMAGE} --key=b"))?;
    let listed = run_as_member(client, secret, "sandbox list")?;
    let seen = listed.as_array().map_or(&[][..], Vec::as_slice);
    let running = seen
        .iter()
        .filter(|sandbox| sandbox["state"] == "running")
        .count();
    let is_within = seen.len() == 2 && (running < 2 || client.is_disturbed);
    Kind::BeyondRights.unless(is_within, || format!("{team} sees {listed}"))?;
    let visitor = Visitor {
        world,
        team: &team,
        token: secret,
        sandbox: "b",
    };
    visitor.exchange_files()?;

    client.run_cli(&format!("token revoke {id}"))?;
    client.choice.set(client.choice.get() + 1);
    let is_refused = client.retry(|entrance| {
        match client.try_cli_as(Some(secret), entrance, "sandbox list") {
            Err(failure) if failure.message.contains("revoked") => Ok(true),
            listed => listed.map(|_| false),
        }
    })?;
    Kind::BeyondRights.unless(is_refused, || format!("the revoked token {id} works"))?;
    for name in ["a", "b"] {
        forget_sandbox(world, &format!("{team}~{name}"))?;
    }
    remove_team(client, &team)
}

/// Beyond its quota for older checkpoints, a team gets no new sandbox, and its turns go on.
fn exceed_history(world: &mut World) -> Checked {
    let team = create_team(world, "--history=100KiB")?;
    let token = create_token(&world.client, &team)?.secret;
    let [first, second] =
        ["a", "b"].map(|name| format!("sandbox create {name} {IMAGE} --key={name}"));
    run_as_member(&world.client, &token, &first)?;
    let mut sandbox = Sandbox::new(format!("{team}~a"), Vec::new(), State::default());
    for _ in 0..3 {
        let write = Command {
            action: Action::Write,
            slot: 0,
            version: draw_large_version(world),
        };
        run_command(world, &mut sandbox, write)?;
    }
    let (client, surplus) = (&world.client, format!("{team}~b"));
    // A host may admit sandboxes by its last measurement for some seconds.
    let refused =
        client.retry(
            |entrance| match client.try_cli_as(Some(&token), entrance, &second) {
                Err(failure) if failure.message.contains("older checkpoints") => Ok(()),
                created => {
                    created?;
                    entrance.api.ask(calls::remove_sandbox(&surplus, true))?;
                    Err(Failure::not_yet(format!(
                        "{team} passes its quota for older checkpoints"
                    )))
                }
            },
        );
    refused.map_err(|violation| Kind::BeyondRights.with(violation.message))?;
    take_turn(world, &mut sandbox, Action::Append)?;
    for id in list_removable(world, &sandbox)? {
        remove_checkpoint(world, &mut sandbox, id)?;
    }
    run_as_member(&world.client, &token, &second)?;
    forget_sandbox(world, &surplus)?;
    forget_sandbox(world, &sandbox.name)?;
    remove_team(&world.client, &team)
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

/// Revokes a token after a backup, and restores that backup here or in a new cluster.
pub(super) fn revoke_after_backup(world: &mut World) -> Checked {
    let name = create_team(world, "--sandboxes=1")?;
    let mut team = SavedTeam {
        sandbox: Sandbox::new(format!("{name}~a"), Vec::new(), State::default()),
        // Apart from the backups whose sandboxes the model remembers.
        location: locate_backups(world, "teams"),
        kept: create_token(&world.client, &name)?,
        revoked: create_token(&world.client, &name)?,
        name,
    };
    let create = format!("sandbox create a {IMAGE} --key=a");
    run_as_member(&world.client, &team.revoked.secret, &create)?;
    take_turn(world, &mut team.sandbox, Action::Write)?;
    let client = &world.client;
    client.run_cli(&format!("backup create --location={}", team.location))?;
    client.run_cli(&format!("token revoke {}", team.revoked.id))?;
    if world.random.one_in(2) {
        team.restore_here(world)?;
    } else {
        team.restore_in_new_cluster(world)?;
    }
    forget_sandbox(world, &team.sandbox.name)?;
    remove_team(&world.client, &team.name)
}

impl SavedTeam {
    fn restore_here(&mut self, world: &mut World) -> Checked {
        forget_sandbox(world, &self.sandbox.name)?;
        // The removal of a team revokes all its tokens.
        let keeps_team = world.random.one_in(2);
        if !keeps_team {
            remove_team(&world.client, &self.name)?;
        }
        collect_garbage(world)?;
        let line = format!("backup restore --no-start --location={}", self.location);
        world.client.run_cli(&line)?;
        check_admission(&world.client, None, &self.revoked, false)?;
        check_admission(&world.client, None, &self.kept, keeps_team)?;
        self.sandbox.phase = SandboxState::Dead;
        restore_sandbox(world, &mut self.sandbox)?;
        take_turn(world, &mut self.sandbox, Action::Read)
    }

    fn restore_in_new_cluster(&self, world: &mut World) -> Checked {
        let api = Api::new(world.machines.lock().start_new_cluster()).expect("a client");
        let request = RestoreBackup {
            location: Some(self.location.clone()),
            no_start: true,
            ..Default::default()
        };
        let (client, name) = (&world.client, &self.sandbox.name);
        let failed = client
            .retry(|_| Ok(api.ask(calls::restore_backup(&request))?))?
            .failed;
        Kind::Refused.unless(failed.is_empty(), || {
            format!("a new cluster cannot restore {failed:?}")
        })?;
        check_admission(client, Some(AUDITOR), &self.revoked, false)?;
        check_admission(client, Some(AUDITOR), &self.kept, false)?;
        client.retry(|_| Ok(api.ask(calls::restore_sandbox(name, &Default::default()))?))?;
        let states = std::slice::from_ref(&self.sandbox.state);
        check_state(world, &api, name, states, "its backup")?;
        world.machines.lock().auditor = None;
        Ok(())
    }
}

/// Asks the E2B API of one machine, or of any host: the command line refuses some tokens by itself.
fn check_admission(client: &Client, machine: Option<u64>, token: &Token, wanted: bool) -> Checked {
    let is_admitted = client.retry(|entrance| {
        Gateway::of_machine(client, machine.unwrap_or(entrance.number)).admits_token(&token.secret)
    })?;
    let (kind, result) = if wanted {
        (Kind::Refused, "is refused")
    } else {
        (Kind::BeyondRights, "works again")
    };
    kind.unless(is_admitted == wanted, || {
        format!(
            "after the restore of a backup, the token {} {result}",
            token.id
        )
    })
}
