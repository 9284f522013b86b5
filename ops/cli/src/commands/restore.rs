//! `tidepool restore`, `rollback` and `fork`.
//!
//! `--dry-run` prints the request, the sandbox and the checkpoint. It restores nothing, but its
//! diff saves the present files.

use clap::Args;
use serde::Serialize;
use tidepool_host_client::calls;
use tidepool_proto::TurnNo;
use tidepool_proto::api::{
    CheckpointDiff, CheckpointInfo, ForkMany, ForkRequest, Isolation, RestoreInfo, RestoreRequest,
    Salvaged, SandboxInfo, SandboxState,
};
use tidepool_proto::error::ErrorKind;

use crate::args::{SandboxArg, parse_not_empty};
use crate::client::Client;
use crate::commands::changes::diff_table;
use crate::commands::egress::WritesOption;
use crate::commands::write::warn_about_lasting_writes;
use crate::commands::{checkpoint, explain_taken_name, state_name, warn_about_gaps};
use crate::failure::Failure;
use crate::human;
use crate::key::KeyArg;
use crate::ui::{Ui, flexible, left, right, table};

#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    #[command(flatten)]
    sandbox: SandboxArg,
    /// Checkpoint id, a unique prefix of it, or @N for turn N [default: the newest]
    #[arg(long, value_parser = parse_not_empty)]
    checkpoint: Option<String>,
    /// If the sandbox is running, stop it first; changes since its last checkpoint are lost
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    parts: PartsArg,
    /// If the store has lost parts of the checkpoint, restore the remaining files and list the lost
    /// files
    #[arg(long, conflicts_with_all = ["force", "dry_run"])]
    salvage: bool,
    /// Show the effect without restoring anything
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    key: KeyArg,
}

#[derive(Debug, Args)]
pub(crate) struct RollbackArgs {
    #[command(flatten)]
    sandbox: SandboxArg,
    /// Checkpoint to return to: its id, a unique prefix of it, or @N for turn N
    #[arg(long, value_name = "CHECKPOINT", value_parser = parse_not_empty)]
    to: String,
    #[command(flatten)]
    parts: PartsArg,
    /// Show the effect without changing anything
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    key: KeyArg,
}

#[derive(Debug, Args)]
pub(crate) struct ForkArgs {
    #[command(flatten)]
    sandbox: SandboxArg,
    /// Name of the new sandbox
    #[arg(value_name = "NEWNAME")]
    new_name: String,
    /// Make N forks, named NEWNAME-1 to NEWNAME-N, and spread them over the hosts of the cluster
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    count: Option<u32>,
    /// `container` or `vm`. If this differs from the parent's isolation, you must add --files-only
    #[arg(long, value_name = "KIND", conflicts_with = "count")]
    isolation: Option<Isolation>,
    /// Start the fork on this host [default: the parent's host, if that host has free memory]
    #[arg(long, value_name = "HOST", value_parser = parse_not_empty, conflicts_with = "count")]
    host: Option<String>,
    /// What to do with the fork's writes to the outside [default: the parent's setting]
    #[arg(long, value_enum, value_name = "MODE")]
    writes: Option<WritesOption>,
    /// Checkpoint id, a unique prefix of it, or @N for turn N [default: the current state]
    #[arg(long, value_parser = parse_not_empty)]
    checkpoint: Option<String>,
    #[command(flatten)]
    parts: PartsArg,
    #[command(flatten)]
    key: KeyArg,
}

#[derive(Debug, Args)]
struct PartsArg {
    /// Restore only the files, without the processes. The checkpoint itself is not changed
    #[arg(long)]
    files_only: bool,
    /// Read and check all files and memory of the checkpoint before the start, and fail if any part
    /// is damaged
    #[arg(long)]
    verify: bool,
}

/// The output of a dry run.
#[derive(Serialize)]
struct Plan<'a> {
    dry_run: bool,
    action: &'static str,
    request: &'a RestoreRequest,
    sandbox: &'a SandboxInfo,
    checkpoint: &'a CheckpointInfo,
    /// For a rollback: the differences between the checkpoint and the newest one.
    #[serde(skip_serializing_if = "Option::is_none")]
    undone: Option<&'a CheckpointDiff>,
}

pub(crate) async fn restore(args: RestoreArgs, client: &Client, ui: Ui) -> Result<(), Failure> {
    let request = RestoreRequest {
        checkpoint: args.checkpoint,
        force: args.force,
        salvage: args.salvage,
        files_only: args.parts.files_only,
        verify: args.parts.verify,
        key: args.key.choose(client),
    };
    let sandbox = &args.sandbox.name;
    if args.dry_run {
        return print_plan("restore", sandbox, &request, client, ui).await;
    }
    let call = calls::restore_sandbox(sandbox, &request);
    let restored = client.ask_keyed(&call).await?;
    print_outcome(Action::Restore(&request), &restored, ui)
}

pub(crate) async fn rollback(args: RollbackArgs, client: &Client, ui: Ui) -> Result<(), Failure> {
    // The sandbox usually runs; a rollback implies stopping it.
    let request = RestoreRequest {
        checkpoint: Some(args.to),
        force: true,
        salvage: false,
        files_only: args.parts.files_only,
        verify: args.parts.verify,
        key: args.key.choose(client),
    };
    let sandbox = &args.sandbox.name;
    if args.dry_run {
        return print_plan("rollback", sandbox, &request, client, ui).await;
    }
    let call = calls::roll_back(sandbox, &request);
    let restored = client.ask_keyed(&call).await?;
    print_outcome(Action::Rollback(&request), &restored, ui)
}

pub(crate) async fn fork(args: ForkArgs, client: &Client, ui: Ui) -> Result<(), Failure> {
    if let Some(count) = args.count {
        return fork_many(args, count, client, ui).await;
    }
    let request = ForkRequest {
        name: args.new_name,
        isolation: args.isolation,
        host: args.host,
        writes: args.writes.map(Into::into),
        checkpoint: args.checkpoint,
        files_only: args.parts.files_only,
        verify: args.parts.verify,
        key: args.key.choose(client),
        ..ForkRequest::default()
    };
    let call = calls::fork_sandbox(&args.sandbox.name, &request);
    match client.ask_keyed(&call).await {
        Ok(info) => print_outcome(Action::ForkOf(&args.sandbox.name), &info, ui),
        Err(failure) => Err(explain_taken_name(failure, &request.name, client).await),
    }
}

async fn fork_many(args: ForkArgs, count: u32, client: &Client, ui: Ui) -> Result<(), Failure> {
    let request = ForkMany {
        name: args.new_name,
        writes: args.writes.map(Into::into),
        count,
        names: Vec::new(),
        annotation: String::new(),
        files_only: args.parts.files_only,
        verify: args.parts.verify,
        checkpoint: args.checkpoint,
        key: args.key.choose(client),
    };
    let call = calls::fork_many(&args.sandbox.name, &request);
    let forks = client.ask_keyed(&call).await?;
    for fork in &forks.made {
        warn_about_lost_processes(fork, ui);
    }
    warn_about_risks(&forks.made, ui);
    ui.print_result(&forks, || {
        let columns = [
            flexible("FORK"),
            left("ID"),
            flexible("HOST"),
            right("TIME"),
        ];
        let row = |fork: &RestoreInfo| {
            let host = fork.sandbox.host.as_deref();
            vec![
                human::escape(&fork.sandbox.name),
                fork.sandbox.id.short(),
                host.map_or("-".to_owned(), human::escape),
                human::micros(fork.duration_ms.saturating_mul(1000)),
            ]
        };
        table(&columns, forks.made.iter().map(row).collect())
    })?;
    let Some(first) = forks.failed.first() else {
        return Ok(());
    };
    let failed = human::count(forks.failed.len() as u64, "fork", "forks");
    let text = format!(
        "{failed} could not be made: {}",
        human::escape(&first.reason)
    );
    Err(Failure::partial(text).already_reported())
}

/// Warns once of the risks that several forks share.
fn warn_about_risks(restored: &[RestoreInfo], ui: Ui) {
    let warnings = restored
        .iter()
        .filter_map(|r| r.sandbox.programs_at_risk.as_deref());
    for warning in std::collections::BTreeSet::from_iter(warnings) {
        ui.warn(&human::escape(warning));
    }
}

fn warn_about_lost_processes(info: &RestoreInfo, ui: Ui) {
    if let Some(why) = &info.sandbox.identity_lost {
        ui.warn(&human::escape(why));
    }
    if info.sandbox.memory_limit_raised {
        ui.warn(&format!(
            "the restored processes of {} exceed its memory limit, which is raised until they \
             fit; restart the processes that had shared memory",
            human::escape(&info.sandbox.name)
        ));
    }
    if let Some(what) = &info.sandbox.diverged {
        ui.warn(&human::escape(what));
    }
    if let Some(why) = &info.processes_lost {
        let (name, why) = (human::escape(&info.sandbox.name), human::escape(why));
        ui.warn(&format!(
            "{name} has its files, but not its processes: {why}"
        ));
    } else {
        ui.tell_incidents(&info.incidents);
    }
}

fn warn_about_losses(salvaged: &Salvaged, ui: Ui) {
    for lost in &salvaged.lost {
        let path = human::escape(&lost.path);
        ui.warn(&match lost.replaced_from {
            Some(turn) => format!("lost: changes of {path} after turn {turn}"),
            None => format!("lost: {path}"),
        });
    }
    if let Some(turn) = salvaged.lost_turn {
        ui.warn(&format!("lost: the effects of turn {turn}"));
    }
}

#[derive(Clone, Copy)]
enum Action<'a> {
    Restore(&'a RestoreRequest),
    Rollback(&'a RestoreRequest),
    ForkOf(&'a str),
}

/// A turn that has changed nothing has the checkpoint that an earlier turn has `saved`.
fn name_turn(request: &RestoreRequest, saved: TurnNo) -> String {
    let which = request.checkpoint.as_deref().unwrap_or_default();
    match which.strip_prefix('@').and_then(|n| n.parse::<u64>().ok()) {
        Some(asked) if asked > saved.0 => format!("turn {asked} (the same state as turn {saved})"),
        _ => format!("turn {saved}"),
    }
}

fn describe_action(action: Action<'_>, info: &RestoreInfo) -> String {
    let (name, id) = (&info.sandbox.name, info.sandbox.id.short());
    let turn = |request| name_turn(request, info.turn);
    human::escape(&match action {
        Action::Restore(request) => format!("restored {name} ({id}) from {}", turn(request)),
        Action::Rollback(request) => format!("rolled back {name} ({id}) to {}", turn(request)),
        Action::ForkOf(parent) => format!("forked {parent} as {name} ({id})"),
    })
}

/// Warns about all that a restore, a rollback or a fork has not brought back.
pub(super) fn warn_about_restore(info: &RestoreInfo, ui: Ui) {
    warn_about_gaps(&info.sandbox, ui);
    warn_about_lost_processes(info, ui);
    warn_about_lasting_writes(&info.writes_not_undone, ui);
    warn_about_risks(std::slice::from_ref(info), ui);
    if let Some(salvaged) = &info.salvaged {
        warn_about_losses(salvaged, ui);
    }
}

fn print_outcome(action: Action<'_>, info: &RestoreInfo, ui: Ui) -> Result<(), Failure> {
    warn_about_restore(info, ui);
    ui.print_result(info, || {
        let verified = match info.contents_verified {
            Some(true) => ", files verified",
            Some(false) => ", files not all checked yet",
            None => "",
        };
        format!(
            "{}, checkpoint {}: {}, {} fetched, {}{verified}",
            describe_action(action, info),
            info.checkpoint.short(),
            human::count(info.processes_restored.into(), "process", "processes"),
            human::size(info.fetched_bytes),
            human::micros(info.duration_ms.saturating_mul(1000)),
        )
    })
}

/// Prints the dry run of a request. Like the daemon, it refuses a missing checkpoint, and a live
/// sandbox without `force`.
async fn print_plan(
    action: &'static str,
    name: &str,
    request: &RestoreRequest,
    client: &Client,
    ui: Ui,
) -> Result<(), Failure> {
    let sandbox = client.ask(&calls::show_sandbox(name)).await?;
    let id = sandbox.id.to_string();
    let chosen = match (&request.checkpoint, sandbox.checkpoint) {
        (Some(text), _) => text.clone(),
        (None, Some(newest)) => newest.to_string(),
        (None, None) => {
            let name = human::escape(&sandbox.name);
            return Err(Failure::new(
                ErrorKind::NotFound,
                format!("{name} has no checkpoint to restore"),
            ));
        }
    };
    let found = client.ask(&calls::show_checkpoint(&id, &chosen)).await?;
    if sandbox
        .needs
        .iter()
        .any(|need| need == tidepool_proto::needs::EGRESS)
    {
        let mut writes = client.ask(&calls::list_writes(&id)).await?;
        writes.retain(|write| write.after_turn >= found.turn.0);
        warn_about_lasting_writes(&writes, ui);
    }
    if sandbox.state != SandboxState::Dead && !request.force {
        return Err(Failure::new(
            ErrorKind::Conflict,
            format!(
                "{} is {} on this host",
                human::escape(&sandbox.name),
                state_name(sandbox.state)
            ),
        )
        .hint("use --force to stop it first; changes since its last checkpoint are lost"));
    }
    let undone = if action == "rollback" {
        Some(checkpoint::fetch_diff(&id, &found.id.to_string(), None, client, ui).await?)
    } else {
        None
    };
    // The diff may have saved the present files, in a new turn.
    let sandbox = match &undone {
        Some(diff) if Some(diff.to) != sandbox.checkpoint => {
            client.ask(&calls::show_sandbox(name)).await?
        }
        _ => sandbox,
    };
    let plan = Plan {
        dry_run: true,
        action,
        request,
        sandbox: &sandbox,
        checkpoint: &found,
        undone: undone.as_ref(),
    };
    ui.print_result(&plan, || describe_plan(&plan))
}

fn describe_plan(plan: &Plan<'_>) -> String {
    let (sandbox, found) = (plan.sandbox, plan.checkpoint);
    let mut out = String::new();
    if sandbox.state != SandboxState::Dead {
        out += &format!(
            "would stop {}, which is {}; what happened since turn {} would be lost\n",
            human::escape(&sandbox.name),
            state_name(sandbox.state),
            sandbox.turn
        );
    }
    let processes = match found.process_tree {
        Some(_) if plan.request.files_only => "without its processes".to_owned(),
        Some(_) => format!(
            "{} with {} of memory",
            human::count(found.process_count.into(), "process", "processes"),
            human::size(found.process_bytes)
        ),
        None => "no processes".to_owned(),
    };
    out += &format!(
        "would {} {} to {}, checkpoint {} of {}: {} of files over {}, {processes}\n",
        if plan.action == "rollback" {
            "roll back"
        } else {
            "restore"
        },
        human::escape(&sandbox.name),
        name_turn(plan.request, found.turn),
        found.id.short(),
        human::time(found.created_ms),
        human::size(found.upper_bytes),
        human::escape(&found.image),
    );
    let later = sandbox.turn.0.saturating_sub(found.turn.0);
    if later > 0 {
        out += &format!(
            "{} after it would be undone\n",
            human::count(later, "turn", "turns")
        );
    }
    if let Some(diff) = plan.undone {
        if !diff.paths.is_empty() {
            out += "changes since that checkpoint, which would be undone:\n";
            out += &diff_table(&diff.paths);
            out.push('\n');
        }
        if diff.truncated {
            out += "and more paths\n";
        }
        if diff.processes_differ {
            out += "the processes differ too\n";
        }
    }
    out
}
