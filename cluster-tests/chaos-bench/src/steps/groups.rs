//! Sandboxes that are groups. The workload runs in `main`, and `side` keeps a program waiting.

use serde_json::json;

use crate::plan::model::Sandbox;
use crate::plan::script::{Action, GROUP, GROUP_WITH_VOLUME};
use crate::rig::image::IMAGE;
use crate::world::World;

/// Returns the image or the project of a new sandbox, and its options, for the command line.
pub(super) fn describe_source(world: &World, sandbox: &Sandbox) -> String {
    let mut options = sandbox.options.clone();
    options.retain(|option| !option.starts_with(GROUP));
    let options = options.join(" ");
    if !sandbox.has_option(GROUP) {
        return format!("{IMAGE} {options}");
    }
    let mounts = Vec::from_iter(sandbox.has_option(GROUP_WITH_VOLUME).then_some("work:/w"));
    let project = json!({
        "volumes": {"work": {}},
        "services": {
            "main": {"image": IMAGE, "volumes": mounts},
            "side": {
                "image": IMAGE, "volumes": mounts, "command": ["/chaos", "add"], "stdin_open": true,
            },
        },
    });
    let file = world.dir.path().join("compose.yaml");
    std::fs::write(&file, project.to_string()).expect("a Compose file");
    let file = file.display();
    format!("--compose={file} --default-service=main {options}")
}

/// Lets the other service read the files. Only a command in `main` can end ballast there, or
/// see the `/dev/shm` of `main`.
pub(super) fn choose_service(sandbox: &Sandbox, action: Action) -> Option<String> {
    let state = &sandbox.state;
    let needs_main = state.has_ballast || state.may_lack_memory || state.has_shm_file();
    (action == Action::Read && !needs_main && sandbox.has_option(GROUP_WITH_VOLUME))
        .then(|| "side".into())
}
