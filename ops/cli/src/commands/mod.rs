//! One module for each command group: its arguments and its execution. `main` calls them.

pub(crate) mod backup;
pub(crate) mod build;
mod build_inputs;
pub(crate) mod certificate;
mod changes;
pub(crate) mod checkpoint;
pub(crate) mod command;
mod compose;
pub(crate) mod console;
mod container_options;
pub(crate) mod df;
pub(crate) mod docker;
pub(crate) mod egress;
pub(crate) mod events;
pub(crate) mod files;
pub(crate) mod gc;
pub(crate) mod host;
pub(crate) mod image;
mod image_import;
mod image_pull;
mod lifetime;
pub(crate) mod logs;
pub(crate) mod mcp;
pub(crate) mod merge;
pub(crate) mod node;
mod patch;
pub(crate) mod port;
mod ready;
mod resize;
pub(crate) mod restore;
pub(crate) mod retention;
pub(crate) mod run;
pub(crate) mod sandbox;
mod sandbox_options;
mod sandbox_text;
pub(crate) mod scrub;
pub(crate) mod secret;
pub(crate) mod service;
pub(crate) mod ssh;
pub(crate) mod status;
pub(crate) mod team;
pub(crate) mod token;
pub(crate) mod top;
pub(crate) mod transaction;
pub(crate) mod turn;
pub(crate) mod volume;
pub(crate) mod wait;
pub(crate) mod write;

use tidepool_host_client::calls;
use tidepool_proto::ErrorKind;
use tidepool_proto::api::{SandboxInfo, SandboxState};

use crate::client::Client;
use crate::failure::Failure;
use crate::human;
use crate::ui::Ui;

fn state_name(state: SandboxState) -> &'static str {
    match state {
        SandboxState::Running => "running",
        SandboxState::Paused => "paused",
        SandboxState::Dead => "dead",
        SandboxState::Starting => "starting",
    }
}

fn name_state_or_sleep(sandbox: &SandboxInfo) -> &'static str {
    let has_failed = sandbox.last_death.is_some() || sandbox.stranded.is_some();
    match sandbox.asleep_since_ms {
        Some(_) => "asleep",
        None if sandbox.state == SandboxState::Dead && !has_failed => "stopped",
        None => state_name(sandbox.state),
    }
}

/// Tells whether a sandbox neither runs nor sleeps.
fn is_down(sandbox: &SandboxInfo) -> bool {
    sandbox.state == SandboxState::Dead && sandbox.asleep_since_ms.is_none()
}

/// Adds the next steps if a new sandbox was refused while a dead sandbox has its name.
async fn explain_taken_name(failure: Failure, name: &str, client: &Client) -> Failure {
    if failure.kind() != Some(ErrorKind::Conflict) {
        return failure;
    }
    let owner = client.ask(&calls::show_sandbox(name)).await;
    if !owner.is_ok_and(|owner| owner.name == name && is_down(&owner)) {
        return failure;
    }
    let name = human::escape(name);
    failure
        .hint(format!(
            "{name} is not running, but keeps its name; to bring it back: tidepool restore {name}"
        ))
        .hint(format!(
            "to delete its checkpoints and free the name: tidepool sandbox rm {name} --forget"
        ))
}

/// Warns about steps of an agent that end no turn.
fn warn_about_unrecognized_requests(sandbox: &SandboxInfo, ui: Ui) {
    let name = human::escape(&sandbox.name);
    if let Some(path) = &sandbox.activity.unrecognized_path {
        let requests = human::count(
            sandbox.activity.unrecognized_requests,
            "request",
            "requests",
        );
        ui.warn(&format!(
            "the agent of {name} gets no turns for {requests} that the model proxy does not \
             recognise, the last to {}; only interval checkpoints cover these steps",
            human::escape(path)
        ));
    }
}

/// Warns about state that no checkpoint covers.
fn warn_about_gaps(sandbox: &SandboxInfo, ui: Ui) {
    let name = human::escape(&sandbox.name);
    if let Some(why) = &sandbox.capture_error {
        ui.warn(&format!(
            "the last capture of {name} failed, so its newest state is not checkpointed yet: {}",
            human::escape(why)
        ));
    }
    for warning in &sandbox.warnings {
        ui.warn(&human::escape(warning));
    }
    for what in &sandbox.not_covered {
        ui.warn(&format!(
            "no checkpoint of {name} covers {}",
            human::escape(what)
        ));
    }
}
