//! Raises the limits of a sandbox in any state. `World::wait_for_phase` checks that they last.

use tidepool_cluster_tests::api::calls;
use tidepool_proto::api::{ResizeSandbox, SandboxState};

use super::turns::{save_memory, take_turn};
use crate::plan::model::Sandbox;
use crate::plan::script::Action;
use crate::violation::Checked;
use crate::world::World;

/// The limits stay small, since the workload fills them.
pub(super) fn resize_sandbox(world: &mut World, sandbox: &mut Sandbox) -> Checked {
    save_memory(world, sandbox)?;
    let old = world.wait_for_phase(sandbox)?.limits;
    let raises = |option| sandbox.has_option(option);
    let mut request = ResizeSandbox {
        memory_bytes: (old.memory_bytes.filter(|_| raises("--memory"))).map(|n| n + (1 << 20)),
        pids: old.pids.filter(|_| raises("--pids")).map(|n| n + 1),
        disk_bytes: (old.disk_bytes.filter(|_| raises("--disk"))).map(|n| n + (4 << 20)),
        cpu_millis: Some(old.cpu_millis.unwrap_or(1000) + 10),
    };
    let has_disk = world.ask_about(sandbox, |api| {
        match api.ask(calls::resize_sandbox(&sandbox.name, &request)) {
            Err(e) if format!("{e:#}").contains("would lose its processes") => Ok(false),
            resized => resized.map(|_| true),
        }
    })?;
    request.disk_bytes = request.disk_bytes.filter(|_| has_disk);
    sandbox.resized = request;
    world.wait_for_phase(sandbox)?;
    if sandbox.phase == SandboxState::Running {
        take_turn(world, sandbox, Action::Check)?;
    }
    Ok(())
}
