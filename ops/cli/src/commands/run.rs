//! `tidepool run`: `sandbox create` and `exec` in one command.
//!
//! With `--image`, the command is an agent. Without, the first word is the image, and the rest
//! means what it means to `docker run`.

use std::mem::take;

use clap::Args;
use tidepool_basics::tasks;
use tidepool_host_client::calls;
use tidepool_proto::ErrorKind;
use tidepool_proto::api::{CreateSandbox, SandboxInfo, is_registry_name};
use tidepool_scheduler_core::agents::AgentProfile;

use crate::args::SandboxArg;
use crate::client::Client;
use crate::commands::image_pull::create_with_login;
use crate::commands::port::{Forward, PortMapping, on_loopback, parse_mapping};
use crate::commands::sandbox_options::SandboxOptions;
use crate::commands::warn_about_gaps;
use crate::exec::{self, ExecArgs, ExecOptions};
use crate::failure::Failure;
use crate::key::shell_quote;
use crate::ui::Ui;
use crate::variables::collect_variables;

const NO_NETWORK: &str = "the sandbox has no network; `--network bridge` gives it one";
const USAGE: &str = "tidepool run [OPTIONS] IMAGE [COMMAND]...
       tidepool run [OPTIONS] --image IMAGE [COMMAND]...";

#[derive(Debug, Args)]
#[command(override_usage = USAGE, mut_arg("command", |a| {
    a.required(false).required_unless_present_any(["run_entrypoint", "entrypoint"])
}))]
pub(crate) struct RunArgs {
    /// Image for an agent, whose COMMAND runs without the image's entrypoint. If the cluster lacks
    /// the image and its name has a tag, a digest or a /, the image is pulled
    #[arg(long)]
    image: Option<String>,
    /// Name of the new sandbox [default: the agent's name, or `sandbox`, with random digits]
    #[arg(long)]
    name: Option<String>,
    /// Run the image's entrypoint. Its arguments are COMMAND, or the image's command if you give no
    /// COMMAND [default without --image]
    #[arg(long)]
    run_entrypoint: bool,
    /// Run this program in place of the image's entrypoint and command
    #[arg(long, value_name = "PROGRAM", conflicts_with = "run_entrypoint")]
    entrypoint: Option<String>,
    /// Delete the sandbox with its checkpoints when the command ends
    #[arg(long)]
    rm: bool,
    /// Forward a port of 127.0.0.1, or of another local address, while the command runs; repeatable
    #[arg(short, long, value_name = "[ADDRESS:]LOCAL_PORT:PORT", value_parser = parse_mapping)]
    publish: Vec<PortMapping>,
    #[command(flatten)]
    sandbox: SandboxOptions,
    #[command(flatten)]
    exec: ExecOptions,
}

/// The sandbox and the command that the arguments ask for.
struct Plan {
    request: CreateSandbox,
    options: ExecOptions,
    /// The command follows the entrypoint of the image.
    runs_entrypoint: bool,
    /// The user may expect a network, as under Docker.
    lacks_network: bool,
}

/// Runs the command and returns its exit code.
/// `options` are the global options for a process in the background.
pub(crate) async fn run(
    mut args: RunArgs,
    options: &[String],
    client: &Client,
    ui: Ui,
) -> Result<u8, Failure> {
    args.sandbox.check_conflicts(ui)?;
    let (removes, mappings) = (args.rm, take(&mut args.publish));
    let plan = make_plan(args)?;
    // Before the creation, so that a port in use leaves no sandbox behind.
    let mut forwards = Vec::new();
    for PortMapping { listen, port } in mappings {
        forwards.push(Forward::bind(listen.unwrap_or(on_loopback(0)), port).await?);
    }
    let mut info = match create_with_login(&plan.request, client, ui).await {
        Err(failure) => return Err(hint_at_pull(failure, &plan.request.image, client).await),
        Ok(info) => info,
    };
    let (name, is_detached) = (plan.request.name.clone(), plan.options.detach);
    if removes && !is_detached {
        // Nobody is going to restore this sandbox.
        info.not_covered.clear();
    }
    warn_about_gaps(&info, ui);
    // In a terminal and in the background, no exit code tells of a failed download.
    let hides_failures = is_detached || plan.options.tty;
    let lacks_network = plan.lacks_network;
    if lacks_network && hides_failures {
        ui.note(NO_NETWORK);
    }
    for forward in forwards {
        ui.note(&forward.describe(&name));
        if is_detached {
            forward.serve_in_background(info.id, options)?;
            continue;
        }
        let serving = forward.serve(info.id, plan.options.service.clone(), client.clone(), ui);
        tasks::spawn(async move {
            let Err(failure) = serving.await;
            ui.warn(&failure.message);
        });
    }
    if !removes && !is_detached {
        let key = shell_quote(&plan.request.key);
        ui.note(&format!(
            "created the sandbox {name}; to attach again, add: --name {name} --key {key}"
        ));
    }
    let ended = run_command(plan, &info, client, ui).await;
    if lacks_network && !hides_failures && matches!(ended, Ok(1..)) {
        ui.note(NO_NETWORK);
    }
    // After the start of a detached command, its host removes the sandbox.
    if removes && !(is_detached && matches!(ended, Ok(0))) {
        return remove_after(ended, &info, client).await;
    }
    if is_detached && ended.is_ok() {
        ui.print_result(&info, || name)?;
    } else if ended.is_ok() {
        ui.note(&format!(
            "{name} keeps running; `tidepool rm -f {name}` deletes it"
        ));
    }
    ended
}

/// Docker pulls any unknown image. Tidepool pulls only names that are clearly of a registry.
async fn hint_at_pull(failure: Failure, image: &str, client: &Client) -> Failure {
    if failure.kind() != Some(ErrorKind::NotFound)
        || is_registry_name(image)
        || client.ask(&calls::show_image(image)).await.is_ok()
    {
        return failure;
    }
    let image = shell_quote(image);
    failure.hint(format!(
        "if the image is on Docker Hub: tidepool pull {image}"
    ))
}

fn make_plan(args: RunArgs) -> Result<Plan, Failure> {
    let (mut options, is_like_docker) = (args.exec, args.image.is_none());
    let image = match args.image {
        Some(image) => image,
        None => take_image(&mut options.command)?,
    };
    let runs_entrypoint = args.run_entrypoint || (is_like_docker && args.entrypoint.is_none());
    let program = args.entrypoint.filter(|program| !program.is_empty());
    options.command.splice(..0, program);
    if options.command.is_empty() && !runs_entrypoint {
        return Err(Failure::usage("an empty --entrypoint needs a COMMAND"));
    }
    options.env = collect_variables(&take(&mut options.env_file), take(&mut options.env))?;
    let lacks_network = is_like_docker && !args.sandbox.chooses_network();
    // The name is set below, once the agent is known.
    let mut request = args.sandbox.into_request(String::new(), image);
    if is_like_docker {
        (request.cwd, request.user) = (options.workdir.take(), options.user.take());
    } else {
        request.agent.get_or_insert("other".into());
    }
    match &request.agent {
        // Variables go to an agent alone, so the sandbox's record holds no API key.
        Some(agent) => {
            let profile = AgentProfile::find(agent).map_err(Failure::usage)?;
            profile.complete_command(&mut options.command, &options.env);
        }
        None => request.env = take(&mut options.env),
    }
    // Six hex digits of the random key tell the default names apart.
    let random = tidepool_host_client::generate_key();
    let digits = &random[random.len() - 6..];
    let stem = request.agent.as_deref().unwrap_or("sandbox");
    request.name = args.name.unwrap_or_else(|| format!("{stem}-{digits}"));
    request.key = options.key.get_or_insert(random).clone();
    request.main_key = options.detach.then(|| request.key.clone());
    request.remove_after_main = options.detach && args.rm;
    Ok(Plan {
        request,
        options,
        runs_entrypoint,
        lacks_network,
    })
}

/// Takes the image from the start of the words, and a `--` after it.
fn take_image(words: &mut Vec<String>) -> Result<String, Failure> {
    if words.is_empty() {
        return Err(Failure::usage("name an image: tidepool run IMAGE"));
    }
    let image = words.remove(0);
    if words.first().is_some_and(|word| word == "--") {
        words.remove(0);
    }
    Ok(image)
}

async fn run_command(
    plan: Plan,
    info: &SandboxInfo,
    client: &Client,
    ui: Ui,
) -> Result<u8, Failure> {
    let (name, mut options) = (plan.request.name, plan.options);
    if plan.runs_entrypoint {
        let image = client.ask(&calls::show_image(&info.image)).await?;
        options.command = image.build_command(&options.command);
        if options.command.is_empty() {
            let text = format!("the image {} has no entrypoint and no command", image.name);
            let hint = format!("name one after the image, or use `tidepool exec {name}`");
            return Err(Failure::usage(text).hint(hint));
        }
    }
    let sandbox = SandboxArg { name };
    // With -d, the only document is that of the sandbox.
    let json = ui.json && !options.detach;
    exec::run(client, Ui { json, ..ui }, ExecArgs { sandbox, options }).await
}

/// Deletes the sandbox of `--rm`, unless a retry may still get the result of its command.
async fn remove_after(
    ended: Result<u8, Failure>,
    info: &SandboxInfo,
    client: &Client,
) -> Result<u8, Failure> {
    let name = &info.name;
    let advice = format!("{name} is not removed; `tidepool rm -f {name}` deletes it");
    let ended = match ended {
        Err(f) if matches!(f.kind(), Some(ErrorKind::Unavailable | ErrorKind::Fenced)) => {
            return Err(f.hint(advice));
        }
        ended => ended,
    };
    let call = calls::remove_sandbox(&info.id.to_string(), true);
    match client.ask(&call).await {
        Err(f) if f.kind() != Some(ErrorKind::NotFound) => {
            // With --json, the command's result is printed already.
            let failure = f.hint(advice);
            Err(Failure {
                reported: ended.is_ok(),
                ..failure
            })
        }
        // The hints of a failure are about a sandbox that is gone now.
        _ => ended.map_err(|failure| Failure {
            hints: vec![format!("removed {name} with its commands, as --rm asks")],
            ..failure
        }),
    }
}
