//! Volumes: at any time, a volume has the files of its writer's last acknowledged turn.

use tidepool_cluster_tests::api::calls;
use tidepool_proto::api::SandboxState;
use tidepool_proto::api::volumes::VolumeTarget;

use super::life::{fill_place, forget_sandbox};
use super::store::collect_garbage;
use super::turns::{save_memory, take_turn};
use crate::plan::model::{Sandbox, State};
use crate::plan::script::Action;
use crate::rig::image::IMAGE;
use crate::violation::Checked;
use crate::world::World;

pub(super) fn share_volume(world: &mut World, writer: &mut Sandbox) -> Checked {
    let volume = writer.volume.clone().expect("the step applies");
    if writer.phase == SandboxState::Running && world.random.one_in(2) {
        save_memory(world, writer)?;
        take_turn(world, writer, Action::Read)?;
        let (target, content) = draw_upload(world, &mut writer.state);
        world.ask_about(writer, |api| {
            let content = content.clone().into();
            api.ask(calls::write_volume_file(&volume, &target, content))
        })?;
        take_turn(world, writer, Action::Read)?;
    }
    let name = world.make_name("reader-");
    let options = format!("--key={name} --volume={volume}:/w:ro --mount-image={IMAGE}:/tools");
    let line = format!("sandbox create {name} {IMAGE} {options}");
    world.client.run_cli(&line)?;
    let mut reader = Sandbox::new(name, Vec::new(), keep_files(&writer.state));
    take_turn(world, &mut reader, Action::Read)?;
    forget_sandbox(world, &reader.name)
}

pub(super) fn hand_over_volume(world: &mut World, place: usize) -> Checked {
    let old = world.sandboxes.remove(&place).expect("the place is taken");
    let volume = old.volume.expect("the step applies");
    let mut state = keep_files(&old.state);
    forget_sandbox(world, &old.name)?;
    if world.random.one_in(2) {
        let (target, content) = draw_upload(world, &mut state);
        let call = || calls::write_volume_file(&volume, &target, content.clone().into());
        world.client.ask(call)?;
    }
    collect_garbage(world)?;
    fill_place(world, place, Some(volume), state)
}

fn draw_upload(world: &mut World, state: &mut State) -> (VolumeTarget, Vec<u8>) {
    let bytes = world.random.below(50_000);
    state.set("upload", bytes);
    let target = VolumeTarget {
        path: "upload".into(),
        force: true,
        ..Default::default()
    };
    (target, vec![b'v'; bytes as usize])
}

/// No rule makes a writer ignore a file of its volume.
fn keep_files(state: &State) -> State {
    let mut files = state.without_memory();
    (files.may_lack_memory, files.may_lack_ignored) = (false, false);
    files
}
