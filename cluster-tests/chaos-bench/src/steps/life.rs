//! The life cycle of a sandbox: creation, pause, stop, restore and removal.

use tidepool_cluster_tests::api::calls;
use tidepool_cluster_tests::output::stdout_of;
use tidepool_proto::api::{RestoreInfo, RestoreRequest, SandboxState};

use super::groups::describe_source;
use super::incidents::note_undoing;
use super::secret::set_secret;
use super::turns::{acknowledge_key, save_memory, take_turn};
use crate::plan::model::{Sandbox, State};
use crate::plan::script::{Action, NO_MOUNT, OWN_VOLUME};
use crate::rig::client::unless_gone;
use crate::rig::image::IMAGE;
use crate::violation::{Checked, Kind};
use crate::world::World;

pub(super) fn create_sandbox(world: &mut World, place: usize) -> Checked {
    let options = &world.setup.sandbox_options[place];
    let has_volume = options.iter().any(|option| option == OWN_VOLUME);
    let volume = has_volume.then(|| create_volume(world)).transpose()?;
    fill_place(world, place, volume, State::default())
}

/// Creates the sandbox of a place, which gets this state from its volume.
pub(super) fn fill_place(
    world: &mut World,
    place: usize,
    volume: Option<String>,
    state: State,
) -> Checked {
    let (name, options) = (
        world.make_name("box-"),
        world.setup.sandbox_options[place].clone(),
    );
    let mut sandbox = Sandbox::new(name.clone(), options, state);
    if sandbox.has_option("--agent") {
        sandbox
            .options
            .extend(world.machines.lock().model.options());
    }
    if sandbox.has_option("--secret") {
        set_secret(world)?;
    }
    let (out, source) = (world.ticks.dir.display(), describe_source(world, &sandbox));
    let mut line = format!("sandbox create {name} {source} --key={name}");
    if !sandbox.has_option("--isolation=vm") && !sandbox.has_option(NO_MOUNT) {
        line += &format!(" --mount={out}:/out");
    }
    if let Some(volume) = &volume {
        line = line.replace(OWN_VOLUME, &format!("--volume={volume}:/w"));
    }
    sandbox.volume = volume;
    world.client.run_cli(&line)?;
    world.sandboxes.insert(place, sandbox);
    Ok(())
}

pub(super) fn create_series(world: &mut World) -> Checked {
    for _ in 0..5 {
        let name = world.make_name("series-");
        let sandbox = Sandbox::new(name.clone(), Vec::new(), State::default());
        let client = &world.client;
        client.run_cli(&format!("sandbox create {name} {IMAGE} --key={name}"))?;
        let line = format!(
            "exec {name} --key=name -- /.tidepool/init files read /proc/sys/kernel/hostname"
        );
        let result = client.retry(|entrance| {
            let tried = client.try_cli(entrance, &line);
            tried.inspect_err(|_| world.revive_if_killed(entrance, &sandbox))
        })?;
        let seen = stdout_of(&result);
        Kind::WrongState.unless(seen.trim() == name, || format!("{name} is called {seen}"))?;
        forget_sandbox(world, &name)?;
    }
    Ok(())
}

pub(super) fn run_detached(world: &mut World) -> Checked {
    let name = world.make_name("job-");
    let sandbox = Sandbox::new(name.clone(), Vec::new(), State::default());
    let removal = *world.random.pick(&["", "--rm"]);
    let command = "/.tidepool/init files read /proc/sys/kernel/hostname";
    let run = format!("run -d {removal} -p 80 --name={name} --key={name} {IMAGE} {command}");
    let ask = |line: &str| {
        world.client.retry(|entrance| {
            let tried = unless_gone(world.client.try_cli(entrance, line));
            tried.inspect_err(|_| world.revive_if_killed(entrance, &sandbox))
        })
    };
    ask(&run)?;
    let ended = ask(&format!("wait {name}"))?;
    let is_right = ended
        .as_ref()
        .map_or(!removal.is_empty(), |ended| ended[0]["exit_code"] == 0);
    Kind::WrongState.unless(is_right, || format!("{name} has ended with {ended:?}"))?;
    forget_sandbox(world, &name)
}

pub(super) fn pause_sandbox(world: &mut World, sandbox: &mut Sandbox) -> Checked {
    save_memory(world, sandbox)?;
    world.ask_about(sandbox, |api| api.ask(calls::pause_sandbox(&sandbox.name)))?;
    sandbox.phase = SandboxState::Paused;
    world.ticks.check(&sandbox.name, true)
}

pub(super) fn stop_sandbox(world: &mut World, sandbox: &mut Sandbox) -> Checked {
    save_memory(world, sandbox)?;
    let (client, name) = (&world.client, &sandbox.name);
    if !world.random.one_in(2) {
        client.ask(|| calls::remove_sandbox(name, false))?;
        world.forgive_loss(sandbox);
    } else if world.random.one_in(2) {
        client.run_cli(&format!("sandbox stop {name}"))?;
    } else {
        client.ask(|| calls::stop_sandbox(name))?;
    }
    sandbox.phase = SandboxState::Dead;
    world.ticks.check(&sandbox.name, true)
}

pub(super) fn put_to_sleep(world: &World, sandbox: &Sandbox) -> Checked {
    world.ask_about(sandbox, |api| {
        match api.ask(calls::put_to_sleep(&sandbox.name)) {
            Err(e) if e.to_string().contains("would lose its processes") => Ok(()),
            slept => slept.map(drop),
        }
    })
}

pub(super) fn sleep_and_wake(world: &mut World, sandbox: &mut Sandbox) -> Checked {
    save_memory(world, sandbox)?;
    put_to_sleep(world, sandbox)?;
    world.client.choice.set(world.client.choice.get() + 1);
    take_turn(world, sandbox, Action::Check)
}

pub(super) fn wake_sandbox(world: &mut World, sandbox: &mut Sandbox) -> Checked {
    if world.wait_for_phase(sandbox)?.state == SandboxState::Dead {
        return restore_sandbox(world, sandbox);
    }
    world.client.ask(|| calls::resume_sandbox(&sandbox.name))?;
    sandbox.phase = SandboxState::Running;
    Ok(())
}

/// Restores the newest checkpoint, whether the sandbox runs or not.
pub(super) fn restore_sandbox(world: &mut World, sandbox: &mut Sandbox) -> Checked {
    let request = RestoreRequest {
        force: true,
        files_only: world.random.one_in(6),
        salvage: world.random.one_in(4),
        verify: world.setup.verifies,
        key: world.make_name("restore-"),
        ..Default::default()
    };
    let restored = world
        .client
        .ask(|| calls::restore_sandbox(&sandbox.name, &request))?;
    check_verification(world, &restored)?;
    if sandbox.phase != SandboxState::Dead {
        world.forgive_loss(sandbox);
    }
    note_restore(world, sandbox, &request, sandbox.state.clone())
}

/// A restore, rollback or fork that was asked to check all contents must say that it has.
pub(super) fn check_verification(world: &World, restored: &RestoreInfo) -> Checked {
    let holds = !world.setup.verifies || restored.contents_verified == Some(true);
    Kind::WrongState.unless(holds, || {
        format!("{} has started unverified", restored.sandbox.name)
    })
}

/// Notes the return to an earlier checkpoint, whose state this is.
pub(super) fn note_rollback(
    world: &mut World,
    sandbox: &mut Sandbox,
    request: &RestoreRequest,
    state: State,
) -> Checked {
    note_restore(world, sandbox, request, state)?;
    world.forgive_loss(sandbox);
    match &request.checkpoint {
        Some(id) => note_undoing(world, sandbox, id),
        // A transaction was aborted, with its command.
        None => {
            (sandbox.is_undone, sandbox.has_rolled_back) = (Some(true), true);
            Ok(())
        }
    }
}

fn note_restore(
    world: &World,
    sandbox: &mut Sandbox,
    request: &RestoreRequest,
    state: State,
) -> Checked {
    sandbox.state = if request.files_only {
        state.without_memory()
    } else {
        state
    };
    sandbox.phase = SandboxState::Running;
    acknowledge_key(world, sandbox, &request.key)
}

pub(super) fn clear_place(world: &mut World, place: usize) -> Checked {
    let Some(sandbox) = world.sandboxes.remove(&place) else {
        return Ok(());
    };
    forget_sandbox(world, &sandbox.name)?;
    (sandbox.volume).map_or(Ok(()), |volume| remove_volume(world, &volume))
}

pub(super) fn forget_sandbox(world: &World, name: &str) -> Checked {
    let client = &world.client;
    client
        .retry(|entrance| unless_gone(entrance.api.ask(calls::remove_sandbox(name, true))))
        .map(drop)
}

fn create_volume(world: &mut World) -> Checked<String> {
    let name = world.make_name("volume-");
    let line = format!("volume create {name} --key={name}");
    world.client.run_cli(&line).map(|_| name)
}

fn remove_volume(world: &World, name: &str) -> Checked {
    let call = || calls::remove_volume(name, false);
    let client = &world.client;
    let removed = client.retry(|entrance| unless_gone(entrance.api.ask(call())));
    removed.map(drop)
}
