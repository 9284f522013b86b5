//! `tidepool sandbox`: creates, lists, shows, pauses, resumes, moves and removes sandboxes.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use serde::Serialize;
use tidepool_host_client::{Call, calls};
use tidepool_proto::api::{CreateSandbox, MoveSandbox, SandboxInfo, SandboxRange, SandboxState};
use tidepool_proto::labels::parse_label;
use tidepool_proto::{ErrorReason, SandboxId};

use crate::args::{SandboxArg, parse_not_empty, parse_variable};
use crate::client::Client;
use crate::commands::compose::{ComposeOptions, prepare_group};
use crate::commands::events::warn_of_cut_request;
use crate::commands::image_pull::create_with_login;
use crate::commands::lifetime::{RenewArgs, renew_sandbox, warn_of_deletion};
use crate::commands::resize::{self, ResizeArgs, resize_sandbox};
use crate::commands::sandbox_options::SandboxOptions;
use crate::commands::sandbox_text::{describe, describe_list};
use crate::commands::service::warn_about_failed_services;
use crate::commands::{name_state_or_sleep, warn_about_gaps, warn_about_unrecognized_requests};
use crate::failure::{Failure, kind_name};
use crate::help;
use crate::human;
use crate::key::KeyArg;
use crate::ui::Ui;
use crate::variables::collect_variables;

#[derive(Debug, Subcommand)]
pub(crate) enum SandboxCommand {
    /// Create a sandbox from an image or a Compose project, and start it
    #[command(after_help = help::SANDBOX_CREATE_AFTER)]
    Create(Box<CreateArgs>),
    /// List all sandboxes, including the sandboxes that are not running
    #[command(alias = "ls", after_help = help::SANDBOX_LIST_AFTER)]
    List {
        /// List one page of at most N sandboxes, up to 1000
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000))]
        limit: Option<u32>,
        /// Begin the page after the sandbox that has this full id
        #[arg(long, value_name = "ID", requires = "limit")]
        after: Option<SandboxId>,
        /// List only the sandboxes with this label; repeatable
        #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label, conflicts_with = "limit")]
        label: Vec<(String, String)>,
    },
    /// Show one sandbox
    #[command(after_help = help::SANDBOX_SHOW_AFTER)]
    Show {
        #[command(flatten)]
        sandbox: SandboxArg,
    },
    /// Stop sandboxes without a new checkpoint; their earlier checkpoints are kept
    #[command(long_about = help::SANDBOX_RM, after_help = help::SANDBOX_RM_AFTER)]
    Rm(RmArgs),
    /// Freeze all processes of a sandbox, and take a checkpoint
    #[command(after_help = help::SANDBOX_PAUSE_AFTER)]
    Pause {
        #[command(flatten)]
        sandbox: SandboxArg,
    },
    /// Save a sandbox and release its memory and disk; the next request wakes the sandbox
    Sleep {
        #[command(flatten)]
        sandbox: SandboxArg,
    },
    /// Raise the limits of a sandbox, and keep its processes
    #[command(after_help = resize::AFTER_HELP)]
    Resize(ResizeArgs),
    /// Restart the time to live of a sandbox, or change that time
    Renew(RenewArgs),
    /// Save a sandbox and end it; `tidepool restore` starts the sandbox again
    #[command(long_about = help::SANDBOX_STOP, after_help = help::SANDBOX_STOP_AFTER)]
    Stop {
        #[command(flatten)]
        sandbox: SandboxArg,
        /// Save only the files; the processes are lost
        #[arg(long)]
        files_only: bool,
    },
    /// Move a sandbox to another host of the cluster
    Move {
        #[command(flatten)]
        sandbox: SandboxArg,
        /// Name of the new host, or the start of its id
        host: String,
    },
    /// Resume a paused sandbox
    #[command(after_help = help::SANDBOX_RESUME_AFTER)]
    Resume {
        #[command(flatten)]
        sandbox: SandboxArg,
    },
}

#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// Name of the new sandbox
    name: String,
    /// Image to start from (the same as --image IMAGE)
    #[arg(value_name = "IMAGE", required_unless_present_any = ["image", "compose"])]
    image_name: Option<String>,
    /// Image to start from. If the cluster lacks the image and its name has a tag, a digest or a /,
    /// the image is pulled
    #[arg(long, value_name = "IMAGE", conflicts_with = "image_name")]
    image: Option<String>,
    /// Environment variable for every command in the sandbox; KEY alone takes the value from your
    /// environment; repeatable
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = parse_variable)]
    env: Vec<String>,
    /// File with a KEY=VALUE on each line, as for `docker run`; repeatable. With --compose, the
    /// file replaces .env, as for `docker compose`
    #[arg(long, value_name = "PATH")]
    env_file: Vec<PathBuf>,
    /// Working directory of commands [default: the image's working directory]
    #[arg(short = 'w', long, value_name = "DIR")]
    workdir: Option<String>,
    /// User that runs commands, as uid, uid:gid or name [default: the image's user]
    #[arg(short, long)]
    user: Option<String>,
    /// Start the entrypoint and command of the image in the background
    #[arg(long)]
    run_entrypoint: bool,
    #[command(flatten)]
    compose: ComposeOptions,
    #[command(flatten)]
    options: SandboxOptions,
    #[command(flatten)]
    key: KeyArg,
}

#[derive(Debug, Args)]
pub(crate) struct RmArgs {
    /// Sandbox names, ids, or id prefixes of at least 4 digits
    #[arg(value_name = "SANDBOX", required_unless_present = "label")]
    #[arg(value_parser = parse_not_empty)]
    sandboxes: Vec<String>,
    /// Remove the sandboxes with this label. If you repeat the option, a sandbox must have all the
    /// labels
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
    #[arg(conflicts_with = "sandboxes")]
    label: Vec<(String, String)>,
    /// Also delete the checkpoints and turns, and free the name. The sandbox can never be restored
    #[arg(long)]
    forget: bool,
    /// Show the effect without removing anything
    #[arg(long)]
    dry_run: bool,
}

pub(crate) async fn run(command: SandboxCommand, client: &Client, ui: Ui) -> Result<(), Failure> {
    match command {
        SandboxCommand::Create(args) => create_sandbox(*args, client, ui).await,
        SandboxCommand::List {
            limit,
            after,
            label,
        } => {
            let until = None;
            let range = SandboxRange {
                after,
                until,
                limit,
            };
            list_sandboxes(range, &label, client, ui).await
        }
        SandboxCommand::Resize(args) => resize_sandbox(args, client, ui).await,
        SandboxCommand::Renew(args) => renew_sandbox(args, client, ui).await,
        SandboxCommand::Show { sandbox } => {
            let info = client.ask(&calls::show_sandbox(&sandbox.name)).await?;
            warn_about_unrecognized_requests(&info, ui);
            ui.print_result(&info, || describe(&info))
        }
        SandboxCommand::Rm(args) => remove_sandboxes(args, client, ui).await,
        SandboxCommand::Pause { sandbox } => {
            change_state(calls::pause_sandbox(&sandbox.name), client, ui).await
        }
        SandboxCommand::Sleep { sandbox } => {
            change_state(calls::put_to_sleep(&sandbox.name), client, ui).await
        }
        SandboxCommand::Stop {
            sandbox,
            files_only,
        } => stop_sandbox(&sandbox.name, files_only, client, ui).await,
        SandboxCommand::Move { sandbox, host } => {
            move_sandbox(&sandbox.name, host, client, ui).await
        }
        SandboxCommand::Resume { sandbox } => {
            change_state(calls::resume_sandbox(&sandbox.name), client, ui).await
        }
    }
}

async fn create_sandbox(args: CreateArgs, client: &Client, ui: Ui) -> Result<(), Failure> {
    args.options.check_conflicts(ui)?;
    let image = args.image.or(args.image_name).unwrap_or_default();
    let has_project = args.compose.has_project();
    let env_files: &[PathBuf] = if has_project { &[] } else { &args.env_file };
    let mut request = CreateSandbox {
        env: collect_variables(env_files, args.env)?,
        cwd: args.workdir,
        user: args.user,
        run_entrypoint: args.run_entrypoint,
        key: args.key.choose(client),
        ..args.options.into_request(args.name, image)
    };
    if has_project {
        let group = prepare_group(args.compose, &args.env_file, &request, client, ui).await?;
        request.group = Some(group);
    }
    let info = create_with_login(&request, client, ui).await?;
    warn_about_gaps(&info, ui);
    if has_project {
        warn_about_failed_services(&info.id.to_string(), client, ui).await;
    }
    ui.print_result(&info, || {
        format!(
            "created {} ({}) from {}: {}",
            human::escape(&info.name),
            info.id.short(),
            human::escape(&info.image),
            name_state_or_sleep(&info),
        )
    })
}

async fn list_sandboxes(
    range: SandboxRange,
    labels: &[(String, String)],
    client: &Client,
    ui: Ui,
) -> Result<(), Failure> {
    let call = match range.limit {
        Some(_) => calls::list_sandbox_range(&range),
        None if labels.is_empty() => calls::list_sandboxes(),
        None => calls::list_labelled(labels),
    };
    let sandboxes = client.ask(&call).await?;
    if sandboxes.is_empty() && !labels.is_empty() {
        note_no_match(labels, ui);
    }
    if let Some(last) = sandboxes.last()
        && range.limit == Some(sandboxes.len() as u32)
    {
        ui.note(&format!("more may follow: add --after {}", last.id));
    }
    ui.print_result(&sandboxes, || describe_list(&sandboxes))
}

fn note_no_match(labels: &[(String, String)], ui: Ui) {
    ui.note("no sandbox has these labels");
    if labels.iter().any(|(_, value)| value.contains(',')) {
        ui.note("a comma is part of a label's value; for several labels, repeat --label");
    }
}

async fn change_state(call: Call<SandboxInfo>, client: &Client, ui: Ui) -> Result<(), Failure> {
    let info = client.ask(&call).await?;
    if info.state == SandboxState::Paused {
        if let Some(why) = &info.capture_error {
            ui.warn(&format!("the checkpoint failed: {}", human::escape(why)));
        } else if let Some(why) = &info.lacks_processes {
            let why = human::escape(why);
            ui.warn(&format!(
                "the sandbox's files are saved, but not its processes: {why}"
            ));
        }
    } else if info.asleep_since_ms.is_some() {
        warn_of_cut_request(&info, client, ui).await;
    }
    ui.print_result(&info, || {
        format!(
            "{} is {}",
            human::escape(&info.name),
            name_state_or_sleep(&info)
        )
    })
}

async fn stop_sandbox(
    sandbox: &str,
    files_only: bool,
    client: &Client,
    ui: Ui,
) -> Result<(), Failure> {
    let info = save_and_stop(sandbox, files_only, client, ui).await?;
    let name = human::escape(&info.name);
    ui.print_result(&info, || {
        format!("stopped {name}; `tidepool restore {name}` brings it back")
    })
}

/// Stops a sandbox, and warns if it will not stay stopped.
pub(super) async fn save_and_stop(
    sandbox: &str,
    files_only: bool,
    client: &Client,
    ui: Ui,
) -> Result<SandboxInfo, Failure> {
    let call = if files_only {
        calls::stop_sandbox_without_memory(sandbox)
    } else {
        calls::stop_sandbox(sandbox)
    };
    client.ask(&call).await?;
    let info = client.ask(&calls::show_sandbox(sandbox)).await?;
    let name = human::escape(&info.name);
    warn_of_cut_request(&info, client, ui).await;
    warn_of_deletion(&info, ui);
    if is_running_for_e2b(&info, client).await {
        ui.warn(&format!(
            "{name} belongs to the E2B API, so the next request of an E2B client restores it; to \
             keep it stopped, call `pause()` in the E2B SDK"
        ));
    }
    Ok(info)
}

/// Tells whether the E2B gateway counts a sandbox as running. Its record is the annotation.
async fn is_running_for_e2b(sandbox: &SandboxInfo, client: &Client) -> bool {
    if !tidepool_proto::teams::strip_team(&sandbox.name).starts_with("e2b") {
        return false;
    }
    let call = calls::read_annotation(&sandbox.id.to_string());
    client.ask(&call).await.is_ok_and(|annotation| {
        serde_json::from_str::<serde_json::Value>(&annotation.text)
            .is_ok_and(|record| record["e2b_phase"] == "running")
    })
}

async fn move_sandbox(sandbox: &str, host: String, client: &Client, ui: Ui) -> Result<(), Failure> {
    let request = MoveSandbox { host };
    let call = calls::move_sandbox(sandbox, &request);
    let info = tokio::select! {
        moved = client.ask(&call) => moved?,
        never = tell_of_slow_move(sandbox, client, ui) => never,
    };
    warn_of_cut_request(&info, client, ui).await;
    ui.print_result(&info, || {
        let (name, state) = (&info.name, name_state_or_sleep(&info));
        let host = info.host.as_ref().unwrap_or(&request.host);
        human::escape(&format!("{name} is {state} on {host}"))
    })
}

/// Prints the host's account of a move, which names a command that holds the move up.
async fn tell_of_slow_move(sandbox: &str, client: &Client, ui: Ui) -> ! {
    const INTERVAL: Duration = Duration::from_secs(3);
    let mut told = String::new();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let shown = client.host.ask(&calls::show_sandbox(sandbox)).await;
        let account = shown.ok().and_then(|info| info.placement);
        if let Some(account) = account.filter(|account| *account != told) {
            ui.note(&human::escape(&format!("{sandbox}: {account}")));
            told = account;
        }
    }
}

/// The effect of `sandbox rm`; with `--dry-run` the effect it would have.
#[derive(Serialize)]
struct Removal {
    dry_run: bool,
    forget: bool,
    removed: Vec<Removed>,
    failed: Vec<NotRemoved>,
}

#[derive(Serialize)]
struct Removed {
    /// The name or id that the user gave, or the name of a sandbox with the given labels.
    sandbox: String,
    /// Set only in a dry run.
    #[serde(skip_serializing_if = "Option::is_none")]
    info: Option<SandboxInfo>,
    restorable: bool,
}

#[derive(Serialize)]
struct NotRemoved {
    sandbox: String,
    kind: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<ErrorReason>,
    message: String,
}

async fn remove_sandboxes(args: RmArgs, client: &Client, ui: Ui) -> Result<(), Failure> {
    let mut done = Removal {
        dry_run: args.dry_run,
        forget: args.forget,
        removed: Vec::new(),
        failed: Vec::new(),
    };
    let mut first_failure: Option<Failure> = None;
    let mut chosen = Vec::from_iter(args.sandboxes.into_iter().map(|s| (s.clone(), s)));
    if !args.label.is_empty() {
        // By id, since a sandbox without the label may take a name meanwhile.
        let labelled = client.ask(&calls::list_labelled(&args.label)).await?;
        chosen.extend(labelled.into_iter().map(|s| (s.name, s.id.to_string())));
        if chosen.is_empty() {
            note_no_match(&args.label, ui);
        }
    }
    for (sandbox, which) in chosen {
        match remove_sandbox(&which, args.forget, args.dry_run, client).await {
            Ok(removed) => {
                if removed.restorable
                    && let Ok(info) = client.ask(&calls::show_sandbox(&which)).await
                {
                    warn_of_deletion(&info, ui);
                }
                done.removed.push(Removed { sandbox, ..removed });
            }
            Err(e) => {
                done.failed.push(NotRemoved {
                    sandbox,
                    kind: e.kind().map_or("failed".to_owned(), kind_name),
                    reason: e.reason,
                    message: e.message.clone(),
                });
                first_failure.get_or_insert(e);
            }
        }
    }
    match first_failure {
        None => ui.print_result(&done, || describe_removal(&done)),
        Some(e) if done.removed.is_empty() => Err(e),
        Some(_) => {
            // The document lists the failures, so no error document follows it.
            ui.print_result(&done, || describe_removal(&done))?;
            for f in &done.failed {
                ui.warn(&format!(
                    "cannot remove {}: {}",
                    human::escape(&f.sandbox),
                    f.message
                ));
            }
            Err(Failure::partial(format!(
                "{} of {} sandboxes not removed",
                done.failed.len(),
                done.failed.len() + done.removed.len()
            ))
            .already_reported())
        }
    }
}

async fn remove_sandbox(
    sandbox: &str,
    forget: bool,
    dry_run: bool,
    client: &Client,
) -> Result<Removed, Failure> {
    let mut removed = Removed {
        sandbox: sandbox.to_owned(),
        info: None,
        restorable: !forget,
    };
    if dry_run {
        let info = client.ask(&calls::show_sandbox(sandbox)).await?;
        removed.restorable &= info.checkpoint.is_some();
        removed.info = Some(info);
    } else {
        client.ask(&calls::remove_sandbox(sandbox, forget)).await?;
    }
    Ok(removed)
}

fn describe_removal(done: &Removal) -> String {
    let mut out = String::new();
    for r in &done.removed {
        let name = human::escape(&r.sandbox);
        out += &match (&r.info, done.forget) {
            (None, true) => format!("removed {name} and its checkpoints"),
            (None, false) => {
                format!(
                    "removed {name}; its checkpoints are kept, \
                     `tidepool restore {name}` brings it back"
                )
            }
            (Some(i), true) => format!(
                "would remove {name} ({}), its {} and all its checkpoints; \
                 nothing could be restored",
                name_state_or_sleep(i),
                human::count(i.turn.0, "turn", "turns"),
            ),
            (Some(i), false) => match i.checkpoint {
                Some(checkpoint) => format!(
                    "would remove {name} ({}); what happened since turn {} would be lost, \
                     checkpoint {} kept",
                    name_state_or_sleep(i),
                    i.turn,
                    checkpoint.short(),
                ),
                None => format!(
                    "would remove {name} ({}); it has no checkpoint and could not be restored",
                    name_state_or_sleep(i)
                ),
            },
        };
        out.push('\n');
    }
    out
}
