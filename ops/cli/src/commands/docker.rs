//! The commands with Docker's names: `ps`, `stop`, `start`, `rm`, `inspect`, `images`, `pull` and
//! `build`. `docs/docker.md` compares them with Docker's.

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use tidepool_host_client::calls;
use tidepool_proto::ErrorKind;
use tidepool_proto::api::{RestoreRequest, SandboxInfo, SandboxState};

use crate::args::parse_not_empty;
use crate::client::Client;
use crate::commands::build::{BuildArgs, build_image};
use crate::commands::image::list_images;
use crate::commands::image_pull::{PullArgs, pull_image};
use crate::commands::restore::warn_about_restore;
use crate::commands::sandbox::save_and_stop;
use crate::commands::sandbox_text::describe_list;
use crate::commands::{is_down, name_state_or_sleep};
use crate::failure::Failure;
use crate::human;
use crate::ui::Ui;

#[derive(Debug, Subcommand)]
pub(crate) enum DockerCommand {
    /// List the sandboxes that run or sleep; with -q only their ids
    Ps {
        /// Also list the stopped sandboxes
        #[arg(short, long)]
        all: bool,
    },
    /// Save sandboxes with their processes, and end them
    Stop(Sandboxes),
    /// Let stopped sandboxes continue, with their processes
    Start(Sandboxes),
    /// Delete stopped sandboxes with all their checkpoints; `sandbox rm` keeps the checkpoints
    Rm {
        #[command(flatten)]
        sandboxes: Sandboxes,
        /// Also delete sandboxes that run or sleep, and ignore unknown names
        #[arg(short, long)]
        force: bool,
    },
    /// Print sandboxes or images as a JSON array
    Inspect {
        /// Names of sandboxes or images
        #[arg(value_name = "NAME", required = true, value_parser = parse_not_empty)]
        names: Vec<String>,
    },
    /// List the images; with -q only their names
    Images,
    /// Pull an image from a registry, as `image pull` does
    Pull(PullArgs),
    /// Build an image from a Dockerfile, as `image build` does
    Build(TaggedBuild),
}

#[derive(Debug, Args)]
pub(crate) struct Sandboxes {
    /// Sandbox names, ids, or id prefixes of at least 4 digits
    #[arg(value_name = "SANDBOX", required = true, value_parser = parse_not_empty)]
    names: Vec<String>,
}

#[derive(Debug, Args)]
#[command(mut_arg("name", |name| name.short('t').long("tag")))]
pub(crate) struct TaggedBuild {
    #[command(flatten)]
    build: BuildArgs,
}

pub(crate) async fn run(command: DockerCommand, client: &Client, ui: Ui) -> Result<(), Failure> {
    match command {
        DockerCommand::Ps { all } => {
            let mut sandboxes = client.ask(&calls::list_sandboxes()).await?;
            sandboxes.retain(|sandbox| all || !is_down(sandbox));
            ui.print_result(&sandboxes, || {
                if ui.quiet {
                    return String::from_iter(sandboxes.iter().map(|s| format!("{}\n", s.id)));
                }
                describe_list(&sandboxes)
            })
        }
        DockerCommand::Stop(sandboxes) => act_on_each(Action::Stop, sandboxes, client, ui).await,
        DockerCommand::Start(sandboxes) => act_on_each(Action::Start, sandboxes, client, ui).await,
        DockerCommand::Rm { sandboxes, force } => {
            act_on_each(Action::Remove { force }, sandboxes, client, ui).await
        }
        DockerCommand::Inspect { names } => {
            let mut found = Vec::new();
            for name in &names {
                found.push(inspect(name, client).await?);
            }
            let found = Value::Array(found);
            ui.print_result(&found, || format!("{found:#}"))
        }
        DockerCommand::Images if ui.quiet => {
            let images = client.ask(&calls::list_images()).await?;
            let lines = images.iter().map(|image| human::escape(&image.name) + "\n");
            ui.print_result(&images, || lines.collect())
        }
        DockerCommand::Images => list_images(client, ui).await,
        DockerCommand::Pull(args) => pull_image(args, client, ui).await,
        DockerCommand::Build(TaggedBuild { build }) => {
            if !build.network {
                ui.note("the commands of this build have no network; --network gives them one");
            }
            build_image(build, client, ui).await
        }
    }
}

/// Finds a sandbox, or else an image.
async fn inspect(name: &str, client: &Client) -> Result<Value, Failure> {
    let is_unknown = |f: &Failure| matches!(f.kind(), Some(ErrorKind::NotFound));
    match client.ask(&calls::show_sandbox(name)).await {
        Err(f) if is_unknown(&f) => {}
        shown => return shown.map(|sandbox| json!(sandbox)),
    }
    match client.ask(&calls::show_image(name)).await {
        Err(f) if is_unknown(&f) => {
            let text = format!("there is no sandbox and no image {name:?}");
            Err(Failure::new(ErrorKind::NotFound, text))
        }
        shown => shown.map(|image| json!(image)),
    }
}

#[derive(Clone, Copy)]
enum Action {
    Stop,
    Start,
    Remove { force: bool },
}

/// Goes on after a failure, as Docker does. With `--json`, it prints the sandboxes that it has
/// dealt with.
async fn act_on_each(
    action: Action,
    sandboxes: Sandboxes,
    client: &Client,
    ui: Ui,
) -> Result<(), Failure> {
    let (mut done, mut lines, mut failures) = (Vec::new(), String::new(), Vec::new());
    let ignores_unknown = matches!(action, Action::Remove { force: true });
    for name in &sandboxes.names {
        match act_on_one(action, name, client, ui).await {
            Ok((sandbox, line)) => {
                done.push(sandbox);
                lines += &(human::escape(&line) + "\n");
            }
            Err(f) if ignores_unknown && f.kind() == Some(ErrorKind::NotFound) => {
                ui.note(&f.message);
            }
            Err(failure) => failures.push(failure),
        }
    }
    let failed = failures.len();
    let whole_failure = failures.pop_if(|_| done.is_empty());
    failures.iter().for_each(|f| ui.warn(&f.message));
    if let Some(failure) = whole_failure {
        return Err(failure);
    }
    ui.print_result(&done, || lines)?;
    if failed > 0 {
        let text = format!("{failed} of {} sandboxes failed", sandboxes.names.len());
        return Err(Failure::partial(text).already_reported());
    }
    Ok(())
}

/// Returns the sandbox, and a sentence about the result.
async fn act_on_one(
    action: Action,
    which: &str,
    client: &Client,
    ui: Ui,
) -> Result<(SandboxInfo, String), Failure> {
    let sandbox = client.ask(&calls::show_sandbox(which)).await?;
    // By id, since another sandbox may take the name meanwhile.
    let (id, name) = (sandbox.id.to_string(), sandbox.name.clone());
    let state = name_state_or_sleep(&sandbox);
    match action {
        Action::Stop if is_down(&sandbox) => Ok((sandbox, format!("{name} is not running"))),
        Action::Stop => {
            let stopped = save_and_stop(&id, false, client, ui).await?;
            Ok((stopped, format!("stopped {name}")))
        }
        Action::Start if sandbox.state != SandboxState::Dead => {
            Ok((sandbox, format!("{name} is {state}")))
        }
        Action::Start => {
            let request = RestoreRequest {
                key: client.host.choose_key(None),
                ..RestoreRequest::default()
            };
            let call = calls::restore_sandbox(&id, &request);
            let restored = client.ask_keyed(&call).await?;
            warn_about_restore(&restored, ui);
            let count = human::count(restored.processes_restored.into(), "process", "processes");
            Ok((restored.sandbox, format!("started {name} with {count}")))
        }
        Action::Remove { force: false } if !is_down(&sandbox) => {
            let text = format!("{name} is {state}; stop it first, or add --force");
            let hint = "`rm` also deletes all checkpoints; `tidepool sandbox rm` keeps them";
            Err(Failure::new(ErrorKind::Conflict, human::escape(&text)).hint(hint))
        }
        Action::Remove { .. } => {
            client.ask(&calls::remove_sandbox(&id, true)).await?;
            Ok((sandbox, format!("removed {name} and its checkpoints")))
        }
    }
}
