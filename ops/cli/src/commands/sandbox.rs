//! `tidepool sandbox`: creates, lists, shows, pauses, resumes, moves and removes sandboxes.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use serde::Serialize;
use tidepool_host_client::{Call, calls};
use tidepool_proto::api::volumes::{ImageMount, VolumeMount};
use tidepool_proto::api::{
    CreateSandbox, Fallback, Isolation, MountSpec, MoveSandbox, OnExpiry, ResultDurability,
    SandboxInfo, SandboxRange, SandboxState,
};
use tidepool_proto::labels::parse_label;
use tidepool_proto::{ErrorReason, SandboxId};
use tidepool_startup::seconds::parse_seconds;

use crate::args::{SandboxArg, parse_cpus, parse_not_empty, parse_variable};
use crate::client::Client;
use crate::commands::compose::{ComposeOptions, prepare_group};
use crate::commands::egress::EgressOptions;
use crate::commands::events::warn_of_cut_request;
use crate::commands::image_pull::create_with_login;
use crate::commands::lifetime::{RenewArgs, renew_sandbox, warn_of_deletion};
use crate::commands::resize::{self, ResizeArgs, resize_sandbox};
use crate::commands::sandbox_text::{describe, describe_list};
use crate::commands::service::warn_about_failed_services;
use crate::commands::volume::{parse_image_mount, parse_volume};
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

/// The options of a new sandbox that `tidepool run` has too.
#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("outside").multiple(true)
    .args(["network", "allow", "report_only", "secret", "writes"]))]
pub(crate) struct SandboxOptions {
    /// Memory limit, such as 512M or 2GiB [default: the host's `sandbox-memory`]
    #[arg(short, long, value_name = "SIZE", value_parser = human::parse_size)]
    memory: Option<u64>,
    /// Limit of CPU time, as a number of CPUs such as 2 or 0.5 [default: all CPUs]
    #[arg(long, value_name = "N", value_parser = parse_cpus)]
    cpus: Option<u32>,
    /// Maximum number of processes and threads [default: the host's `sandbox-pids`]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    #[arg(alias = "pids-limit")]
    pids: Option<u32>,
    /// Size limit of new and changed files [default: the host's `sandbox-disk`]
    #[arg(long, value_name = "SIZE", value_parser = human::parse_size)]
    disk: Option<u64>,
    /// Allow connections to public addresses through this host. MODE is `bridge`, which means the
    /// same, or `none` [default: no network]
    #[arg(long, alias = "net", value_name = "MODE", value_parser = parse_network)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "bridge")]
    network: Option<bool>,
    /// Allow connections to the private networks of this host too
    #[arg(long, requires = "outside")]
    private_networks: bool,
    #[command(flatten)]
    egress: EgressOptions,
    /// Mount a host directory; checkpoints do not include its files
    #[arg(long, value_name = "SOURCE:TARGET[:ro]", value_parser = parse_mount)]
    mount: Vec<MountSpec>,
    /// Attach a named volume, as its only writer or with :ro as a reader; repeatable
    #[arg(long, value_name = "NAME:PATH[:ro]", value_parser = parse_volume)]
    volume: Vec<VolumeMount>,
    /// Mount the files of an image at a path, read-only; repeatable
    #[arg(long, value_name = "IMAGE:PATH", value_parser = parse_image_mount)]
    mount_image: Vec<ImageMount>,
    /// Take no checkpoint for a turn that changes only paths which match this gitignore pattern;
    /// repeatable
    #[arg(long, value_name = "PATTERN")]
    ignore: Vec<String>,
    /// Send this agent's model requests through the host: aider, claude, codex, gemini,
    /// mini-swe-agent, opencode or other
    #[arg(long, value_name = "NAME")]
    agent: Option<String>,
    /// Use this URL for a model service (anthropic, openai, gemini) instead of its public URL;
    /// repeatable
    #[arg(long, value_name = "SERVICE=URL", requires = "agent", value_parser = parse_model_url)]
    model_url: Vec<(String, String)>,
    /// What to do after a failure, if no host can restore the sandbox's newest processes [default:
    /// files]
    #[arg(long, value_enum, value_name = "WAY")]
    if_unrestorable: Option<FallbackOption>,
    /// The same as --if-unrestorable older
    #[arg(long, conflicts_with = "if_unrestorable")]
    accept_older: bool,
    /// Fail a turn whose processes cannot be saved, instead of committing only its files
    #[arg(long)]
    require_processes: bool,
    /// Whether the result of a command waits for its checkpoint
    #[arg(long, value_enum, default_value_t)]
    durability: DurabilityOption,
    /// Keep the last dump of background processes that a turn cannot have touched. A restore may
    /// take back up to 30 s of their work that nobody has seen
    #[arg(long)]
    skip_untouched_servers: bool,
    /// Let programs such as bubblewrap create namespaces and mounts. This exposes more of the
    /// host's kernel to the sandbox
    #[arg(long)]
    nested_namespaces: bool,
    /// `container`, or `vm` for a microVM with its own kernel [default: the team's setting, else
    /// the host's]
    #[arg(long, value_name = "KIND")]
    isolation: Option<Isolation>,
    /// Run the sandbox only on hosts that show this feature in `tidepool host list`; repeatable
    #[arg(long, value_name = "FEATURE")]
    need: Vec<String>,
    /// Let the sandbox sleep after this idle time, until its next request; 0s means never [default:
    /// the host's `sleep-after`]
    #[arg(long, value_name = "TIME", value_parser = parse_seconds)]
    sleep_after: Option<u32>,
    /// Start the sandbox on this host, given by its name or the start of its id [default: a host
    /// with free memory]
    #[arg(long, value_name = "HOST", value_parser = parse_not_empty)]
    host: Option<String>,
    /// If no host has free memory, wait up to this time, such as 5m [default: fail at once]
    #[arg(long, value_name = "TIME", value_parser = parse_seconds)]
    wait: Option<u32>,
    /// Time to live, such as 2h; `tidepool sandbox renew` restarts the time [default: none]
    #[arg(long, value_name = "TIME", value_parser = parse_seconds)]
    ttl: Option<u32>,
    /// What happens at the end of --ttl: `sleep`, or `remove`, which deletes the sandbox with its
    /// checkpoints [default: sleep]
    #[arg(long, value_name = "ACTION", requires = "ttl")]
    on_expiry: Option<OnExpiry>,
    /// Label by which lists, removals and events can select the sandbox; repeatable
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = parse_label)]
    label: Vec<(String, String)>,
}

#[derive(Debug, Clone, Copy, Default, clap::ValueEnum)]
enum DurabilityOption {
    /// The result returns after its checkpoint is committed
    #[default]
    Committed,
    /// The result returns before its checkpoint. If the host dies in between, the command runs
    /// again
    Journaled,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum FallbackOption {
    /// Restore the newest files without processes
    Files,
    /// Restore an older checkpoint with its processes; later turns are lost
    Older,
    /// Leave the sandbox dead, and retry from time to time
    Wait,
}

impl From<FallbackOption> for Fallback {
    fn from(option: FallbackOption) -> Self {
        match option {
            FallbackOption::Files => Self::Files,
            FallbackOption::Older => Self::Older,
            FallbackOption::Wait => Self::Wait,
        }
    }
}

impl SandboxOptions {
    /// Tells whether any option is about the network.
    pub(crate) fn chooses_network(&self) -> bool {
        self.network.is_some() || self.opens_network()
    }

    /// Refuses options that contradict each other.
    pub(crate) fn check_conflicts(&self) -> Result<(), Failure> {
        for (key, value) in &self.label {
            if self.label.iter().any(|(k, v)| k == key && v != value) {
                let key = human::escape(key);
                let text =
                    format!("the label {key} is given with two values, but can have only one");
                return Err(Failure::usage(text));
            }
        }
        if self.network == Some(false) && self.opens_network() {
            return Err(Failure::usage(
                "`--network none` excludes --private-networks, and rules such as --allow",
            ));
        }
        Ok(())
    }

    fn opens_network(&self) -> bool {
        self.private_networks || self.egress != EgressOptions::default()
    }

    pub(crate) fn into_request(self, name: String, image: String) -> CreateSandbox {
        CreateSandbox {
            name,
            image,
            memory_bytes: self.memory,
            pids: self.pids,
            disk_bytes: self.disk,
            cpu_millis: self.cpus,
            network: self.network.unwrap_or(false),
            private_networks: self.private_networks,
            egress: self.egress.into_policy(),
            mounts: self.mount,
            volumes: self.volume,
            image_mounts: self.mount_image,
            ignore: self.ignore,
            agent: self.agent,
            model_urls: self.model_url.into_iter().collect(),
            accept_older: self.accept_older,
            if_unrestorable: self.if_unrestorable.map(Fallback::from),
            require_processes: self.require_processes,
            durability: match self.durability {
                DurabilityOption::Committed => ResultDurability::Committed,
                DurabilityOption::Journaled => ResultDurability::Journaled,
            },
            skip_untouched_servers: self.skip_untouched_servers,
            nested_namespaces: self.nested_namespaces,
            isolation: self.isolation,
            needs: self.need,
            sleep_after_s: self.sleep_after,
            host: self.host,
            wait_s: self.wait,
            ttl_s: self.ttl,
            on_expiry: self.on_expiry,
            labels: self.label.into_iter().collect(),
            ..CreateSandbox::default()
        }
    }
}

/// Parses Docker's name of a network into whether the sandbox has one.
fn parse_network(text: &str) -> Result<bool, String> {
    match text {
        "bridge" | "default" => Ok(true),
        "none" => Ok(false),
        "host" => Err(
            "a sandbox never shares its host's network; use `--network=bridge \
                       --private-networks`, and `tidepool port` to reach its servers"
                .into(),
        ),
        _ => Err(
            "choose `bridge` or `none`; for containers that reach each other, use \
                  `tidepool sandbox create NAME --compose FILE`"
                .into(),
        ),
    }
}

fn parse_model_url(text: &str) -> Result<(String, String), String> {
    let (service, url) = text
        .split_once('=')
        .ok_or("write it like openai=http://gpu:8000")?;
    Ok((service.to_owned(), url.to_owned()))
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

fn parse_mount(text: &str) -> Result<MountSpec, String> {
    let parts: Vec<&str> = text.split(':').collect();
    let (source, target, read_only) = match parts[..] {
        [source, target] => (source, target, false),
        [source, target, "ro"] => (source, target, true),
        [source, target, "rw"] => (source, target, false),
        _ => return Err(format!("{text:?} is not SOURCE:TARGET or SOURCE:TARGET:ro")),
    };
    if source.is_empty() || !target.starts_with('/') {
        return Err(
            "SOURCE must be a directory of this host, TARGET an absolute path in the sandbox"
                .to_owned(),
        );
    }
    let source = std::path::absolute(source).map_err(|e| e.to_string())?;
    let source = source
        .to_str()
        .ok_or("SOURCE is not valid UTF-8")?
        .to_owned();
    Ok(MountSpec {
        source,
        target: target.to_owned(),
        read_only,
    })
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
    args.options.check_conflicts()?;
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
    let info = client.ask(&calls::move_sandbox(sandbox, &request)).await?;
    warn_of_cut_request(&info, client, ui).await;
    ui.print_result(&info, || {
        let (name, state) = (&info.name, name_state_or_sleep(&info));
        let host = info.host.as_ref().unwrap_or(&request.host);
        human::escape(&format!("{name} is {state} on {host}"))
    })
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_without_an_absolute_target_is_refused() {
        let mount = parse_mount("/data:/mnt:ro").unwrap();
        assert!(mount.read_only && mount.source == "/data" && mount.target == "/mnt");
        for wrong in ["/data", "/a:b", "/a:/b:zz"] {
            assert!(parse_mount(wrong).is_err(), "{wrong}");
        }
    }
}
