//! The short life of a sandbox of the E2B API: commands, files, pauses and a snapshot.

use serde_json::{Value, json};

use super::turns::{build_request, draw_command, save_memory, take_turn};
use crate::plan::model::{Sandbox, State};
use crate::plan::script::Action;
use crate::rig::client::{Tried, unless_gone};
use crate::rig::e2b::{Access, Gateway};
use crate::violation::{Checked, Kind};
use crate::world::World;

const CALLS: usize = 5;
const UPLOAD: &str = "/w/upload";

struct Visit {
    access: Access,
    sandbox: Sandbox,
}

pub(super) fn visit_by_e2b(world: &mut World) -> Checked {
    let layers = [&world.images.base_layer, &world.images.shell_layer].map(Vec::as_slice);
    world.registry.put_image("shell:1", &layers, json!({}));
    let template = format!("{}/shell:1", world.registry.addr);
    let mut visit = Visit::begin(world, &template, State::default())?;
    // The API has no keys for commands, so one that must not run twice takes Tidepool's own.
    take_turn(world, &mut visit.sandbox, Action::Memory)?;
    for _ in 0..CALLS {
        match world.random.below(4) {
            0 => visit.run_command(world, Action::Write)?,
            1 => visit.run_command(world, Action::Shm)?,
            2 => visit.copy_file(world)?,
            _ => visit.pause_and_connect(world)?,
        }
    }
    if world.random.one_in(2) {
        visit.check_snapshot(world)?;
    }
    visit.end(world)
}

fn ask<T>(world: &World, call: impl Fn(Gateway<'_>) -> Tried<T>) -> Checked<T> {
    let client = &world.client;
    client.retry(|entrance| call(Gateway::of_machine(client, entrance.number)))
}

fn delete(world: &World, path: &str) -> Checked {
    let request = format!("DELETE {path}");
    ask(world, |gateway| {
        unless_gone(gateway.control(&request, &Value::Null)).map(drop)
    })
}

impl Visit {
    fn begin(world: &mut World, template: &str, state: State) -> Checked<Self> {
        let key = world.make_name("e2b-");
        let access = ask(world, |gateway| gateway.create_sandbox(template, &key))?;
        let sandbox = Sandbox::new(access.id.clone(), Vec::new(), state);
        Ok(Self { access, sandbox })
    }

    fn end(mut self, world: &mut World) -> Checked {
        self.run_command(world, Action::Check)?;
        delete(world, &format!("/sandboxes/{}", self.access.id))
    }

    /// A second run of the action must change nothing more.
    fn run_command(&mut self, world: &mut World, action: Action) -> Checked {
        save_memory(world, &mut self.sandbox)?;
        let command = draw_command(world, action);
        let (argv, client) = (build_request(world, command).argv, &world.client);
        let mut tries = 0;
        let report = client.retry(|entrance| {
            tries += 1;
            Gateway::of_machine(client, entrance.number).run_command(&self.access, &argv)
        })?;
        let state = &mut self.sandbox.state;
        let mut found = state.match_report(&report);
        if found.is_err() && tries > 1 {
            state.apply(command);
            found = state.match_report(&report);
        }
        let id = &self.access.id;
        *state = found.map_err(|wrong| Kind::WrongState.with(format!("{id}: {wrong}")))?;
        state.apply(command);
        // The API does not tell of a dump that a killed helper has failed.
        state.may_lack_memory = world.may_have_killed;
        Ok(())
    }

    fn copy_file(&mut self, world: &mut World) -> Checked {
        let mut content = vec![0; world.random.below(50_000) as usize];
        world.random.fill(&mut content);
        let access = &self.access;
        ask(world, |gateway| {
            gateway.write_file(access, UPLOAD, &content)
        })?;
        self.sandbox.state.set("upload", content.len() as u64);
        self.sandbox.state.may_lack_memory |= world.may_have_killed;
        world.client.choice.set(world.client.choice.get() + 1);
        let read = ask(world, |gateway| gateway.read_file(access, UPLOAD))?;
        Kind::WrongState.unless(read == content, || {
            format!("{} returns other bytes than it was sent", access.id)
        })
    }

    fn pause_and_connect(&mut self, world: &mut World) -> Checked {
        save_memory(world, &mut self.sandbox)?;
        let (id, keeps_memory) = (&self.access.id, !world.random.one_in(4));
        let [pause, connect] = ["pause", "connect"].map(|to| format!("POST /sandboxes/{id}/{to}"));
        ask(world, |gateway| {
            match gateway.control(&pause, &json!({"memory": keeps_memory})) {
                Err(failure) if failure.message.contains("paused already") => Ok(()),
                paused => paused,
            }
        })?;
        if !keeps_memory {
            self.sandbox.state = self.sandbox.state.without_memory();
        }
        world.client.choice.set(world.client.choice.get() + 1);
        let timeout = json!({"timeout": 3600});
        ask(world, |gateway| gateway.control(&connect, &timeout))?;
        self.run_command(world, Action::Check)
    }

    /// Starts another sandbox from a snapshot, after this one has changed again.
    fn check_snapshot(&mut self, world: &mut World) -> Checked {
        save_memory(world, &mut self.sandbox)?;
        let name = world.make_name("snapshot-");
        let request = format!("POST /sandboxes/{}/snapshots", self.access.id);
        let body = json!({"name": name});
        ask(world, |gateway| gateway.control(&request, &body))?;
        let mut saved = self.sandbox.state.clone();
        saved.may_lack_memory = world.may_have_killed;
        self.run_command(world, Action::Write)?;
        let copy = Self::begin(world, &name, saved)?;
        delete(world, &format!("/templates/{name}"))?;
        copy.end(world)
    }
}
