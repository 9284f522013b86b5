//! Pulls and builds. A sandbox then reports the files of the new image.

use std::fs;

use serde_json::json;
use tidepool_cluster_tests::registry::{Fault, compute_digest, pack_layer};

use super::life::{forget_sandbox, restore_sandbox};
use super::store::{collect_garbage, remove_image};
use super::turns::take_turn;
use crate::plan::model::{Command, Sandbox, State};
use crate::plan::script::Action;
use crate::rig::image::IMAGE;
use crate::violation::Checked;
use crate::world::World;

/// So few that layers and cached steps return, also after a collection has taken them.
const VARIANTS: u64 = 3;
const REGISTRY_FAULTS: &[Fault] = &[Fault::Status(503), Fault::Cut(500)];

pub(super) fn pull_image(world: &mut World) -> Checked {
    let (name, state) = publish_image(world);
    world.client.run_cli(&format!("image pull {name}"))?;
    check_image(world, &name, state)
}

/// Moves a tag of the registry to a drawn image. Returns its name and the state of its files.
fn publish_image(world: &mut World) -> (String, State) {
    let (root, mut state) = (world.dir.path().join("layer"), State::default());
    draw_upload(world, "layer/w", &mut state);
    let layer = pack_layer(&root);
    let layers = [world.images.base_layer.as_slice(), &layer];
    world.registry.put_image("app:1", &layers, json!({}));
    let fault = *world.random.pick(REGISTRY_FAULTS);
    let faults = world
        .random
        .one_in(2)
        .then(|| (compute_digest(&layer), fault));
    world.registry.state().faults = faults.into_iter().collect();
    (format!("{}/app:1", world.registry.addr), state)
}

/// Writes the file `upload` into a directory of the run.
fn draw_upload(world: &mut World, dir: &str, state: &mut State) {
    let (dir, len) = (
        world.dir.path().join(dir),
        (1 + world.random.below(VARIANTS)) * 20_000,
    );
    fs::create_dir_all(&dir).expect("a directory");
    fs::write(dir.join("upload"), vec![b'u'; len as usize]).expect("room for a file");
    state.set("upload", len);
}

pub(super) fn build_image(world: &mut World) -> Checked {
    let (base, mut state, pull) = if world.random.one_in(2) {
        let (base, state) = publish_image(world);
        (base, state, "--pull")
    } else {
        (IMAGE.into(), State::default(), "")
    };
    let mut dockerfile = format!("FROM {base}\n");
    for slot in 0..2 {
        let version = 1 + world.random.below(VARIANTS);
        dockerfile += &format!("RUN [\"/chaos\", \"write\", \"{slot}\", \"{version}\"]\n");
        state.apply(Command {
            action: Action::Write,
            slot,
            version,
        });
    }
    if world.random.one_in(2) {
        dockerfile += "COPY upload /w/\n";
        draw_upload(world, "context", &mut state);
    }
    let context = world.dir.path().join("context");
    fs::create_dir_all(&context).expect("a directory");
    fs::write(context.join("Dockerfile"), dockerfile).expect("room for a file");
    let line = format!("image build built {} {pull}", context.display());
    world.client.run_cli(&line)?;
    if world.random.one_in(3) {
        world.client.run_cli("image prune --older-than=0s")?;
    }
    check_image(world, "built", state)
}

/// Starts a sandbox on another host. At times it is restored after a collection of its image.
fn check_image(world: &mut World, image: &str, state: State) -> Checked {
    let name = world.make_name("user-");
    world.client.choice.set(world.client.choice.get() + 1);
    let create = format!("sandbox create {name} {image} --key={name}");
    world.client.run_cli(&create)?;
    let mut sandbox = Sandbox::new(name, Vec::new(), state);
    take_turn(world, &mut sandbox, Action::Append)?;
    if world.random.one_in(2) {
        remove_image(world, image)?;
        collect_garbage(world)?;
        restore_sandbox(world, &mut sandbox)?;
        take_turn(world, &mut sandbox, Action::Read)?;
    }
    forget_sandbox(world, &sandbox.name)
}
