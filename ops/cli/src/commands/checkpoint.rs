//! `tidepool checkpoint`: creates, lists, shows, compares and removes checkpoints. `merge.rs`
//! merges them.

use clap::Subcommand;
use tidepool_host_client::calls;
use tidepool_proto::api::changes::NEWER_CHANGES;
use tidepool_proto::api::{CheckpointDiff, CheckpointInfo};

use crate::args::{SandboxArg, parse_not_empty};
use crate::client::Client;

use crate::commands::changes::diff_table;
use crate::commands::merge::{MergeArgs, merge};
use crate::commands::patch::{PatchOptions, print_patch};
use crate::commands::ready::{ReadyArgs, keep_ready};
use crate::failure::Failure;
use crate::help;
use crate::human;
use crate::ui::{Ui, fields, left, right, table};

#[derive(Debug, Subcommand)]
pub(crate) enum CheckpointCommand {
    /// Create a checkpoint now, as a turn without a command
    #[command(after_help = help::CHECKPOINT_CREATE_AFTER)]
    Create {
        #[command(flatten)]
        sandbox: SandboxArg,
    },
    /// List the checkpoints of a sandbox
    #[command(after_help = help::CHECKPOINT_LIST_AFTER)]
    List {
        #[command(flatten)]
        sandbox: SandboxArg,
    },
    /// Show one checkpoint
    #[command(after_help = help::CHECKPOINT_SHOW_AFTER)]
    Show {
        #[command(flatten)]
        sandbox: SandboxArg,
        /// Checkpoint id, a unique prefix of it, or @N for turn N
        #[arg(value_parser = parse_not_empty)]
        checkpoint: String,
    },
    /// List the paths that differ between two checkpoints, or print their changes as a patch
    #[command(after_help = help::CHECKPOINT_DIFF_AFTER)]
    Diff {
        #[command(flatten)]
        sandbox: SandboxArg,
        /// Older checkpoint: its id, a unique prefix of it, or @N for turn N
        #[arg(value_parser = parse_not_empty)]
        from: String,
        /// Newer checkpoint [default: the newest]
        #[arg(value_parser = parse_not_empty)]
        to: Option<String>,
        #[command(flatten)]
        options: PatchOptions,
    },
    /// Remove older checkpoints of a sandbox; its newest checkpoint cannot be removed
    Rm {
        #[command(flatten)]
        sandbox: SandboxArg,
        /// The checkpoints, each as an id, a unique prefix of an id, or @N for turn N
        #[arg(required = true, value_name = "CHECKPOINT", value_parser = parse_not_empty)]
        checkpoints: Vec<String>,
        /// Show the checkpoints without removing them
        #[arg(long)]
        dry_run: bool,
    },
    /// Restore a checkpoint ahead, so that forks and a rollback start at once
    #[command(after_help = help::CHECKPOINT_READY_AFTER)]
    Ready(ReadyArgs),
    /// Bring the file changes of a fork back into a sandbox
    #[command(long_about = help::CHECKPOINT_MERGE, after_help = help::CHECKPOINT_MERGE_AFTER)]
    Merge(MergeArgs),
}

pub(crate) async fn run(
    command: CheckpointCommand,
    client: &Client,
    ui: Ui,
) -> Result<(), Failure> {
    match command {
        CheckpointCommand::Create { sandbox } => {
            let turn = client.ask(&calls::take_checkpoint(&sandbox.name)).await?;
            ui.print_result(&turn, || {
                format!(
                    "checkpoint {} at turn {}: {}; captured {}, sent {}",
                    turn.checkpoint.short(),
                    turn.turn,
                    human::verdict(turn.verdict),
                    human::size(turn.stats.captured_bytes),
                    human::size(turn.stats.sent_bytes),
                )
            })
        }
        CheckpointCommand::List { sandbox } => {
            let all = client.ask(&calls::list_checkpoints(&sandbox.name)).await?;
            ui.print_result(&all, || checkpoint_table(&all))
        }
        CheckpointCommand::Show {
            sandbox,
            checkpoint,
        } => {
            let call = calls::show_checkpoint(&sandbox.name, &checkpoint);
            let info = client.ask(&call).await?;
            ui.print_result(&info, || describe(&info))
        }
        CheckpointCommand::Diff {
            sandbox,
            from,
            to,
            options,
        } => {
            if options.patch {
                let query = options.into_query(from, to);
                return print_patch(&sandbox.name, &query, client, ui).await;
            }
            let diff = fetch_diff(&sandbox.name, &from, to.as_deref(), client, ui).await?;
            ui.print_result(&diff, || diff_table(&diff.paths))?;
            if diff.processes_differ {
                ui.note("the processes differ too");
            }
            if diff.truncated {
                ui.warn("the list is incomplete: more paths differ");
            }
            Ok(())
        }
        CheckpointCommand::Rm {
            sandbox,
            checkpoints,
            dry_run,
        } => remove_checkpoints(&sandbox.name, &checkpoints, dry_run, client, ui).await,
        CheckpointCommand::Ready(args) => keep_ready(args, client, ui).await,
        CheckpointCommand::Merge(args) => merge(args, client, ui).await,
    }
}

/// Removes nothing unless all checkpoints exist and none is the sandbox's newest.
async fn remove_checkpoints(
    sandbox: &str,
    names: &[String],
    is_dry_run: bool,
    client: &Client,
    ui: Ui,
) -> Result<(), Failure> {
    let head = client.ask(&calls::show_sandbox(sandbox)).await?.checkpoint;
    let mut chosen: Vec<CheckpointInfo> = Vec::new();
    for name in names {
        let info = client.ask(&calls::show_checkpoint(sandbox, name)).await?;
        if Some(info.id) == head {
            let (name, sandbox) = (human::escape(name), human::escape(sandbox));
            let text =
                format!("{name} is the current checkpoint of {sandbox}; nothing was removed");
            return Err(Failure::usage(text).hint(format!(
                "to delete the sandbox with all checkpoints: tidepool sandbox rm --forget {sandbox}"
            )));
        }
        if chosen.iter().all(|known| known.id != info.id) {
            chosen.push(info);
        }
    }
    let (mut removed, mut failure) = (Vec::new(), None);
    for info in chosen {
        let call = calls::remove_checkpoint(sandbox, &info.id.to_string());
        if !is_dry_run && let Err(e) = client.ask(&call).await {
            failure = Some(e);
            break;
        }
        removed.push(info);
    }
    if let Some(e) = failure.take_if(|_| removed.is_empty()) {
        return Err(e);
    }
    let verb = if is_dry_run {
        "would remove"
    } else {
        "removed"
    };
    let describe =
        |c: &CheckpointInfo| format!("{verb} checkpoint {} of turn {}", c.id.short(), c.turn);
    ui.print_result(&removed, || {
        removed.iter().map(describe).collect::<Vec<_>>().join("\n")
    })?;
    failure.map_or(Ok(()), |e| {
        Err(Failure::partial(e.message).already_reported())
    })
}

/// Asks the daemon for the differences between two checkpoints; `to` defaults to the present.
pub(crate) async fn fetch_diff(
    sandbox: &str,
    from: &str,
    to: Option<&str>,
    client: &Client,
    ui: Ui,
) -> Result<CheckpointDiff, Failure> {
    let call = calls::compare_checkpoints(sandbox, from, to);
    let diff = client.ask(&call).await?;
    if diff.has_newer_changes == Some(true) {
        ui.warn(NEWER_CHANGES);
    }
    Ok(diff)
}

fn checkpoint_table(all: &[CheckpointInfo]) -> String {
    let columns = [
        left("ID"),
        right("TURN"),
        left("VERDICT"),
        right("FILES"),
        right("MEMORY"),
        right("PROCESSES"),
        left("PARENT"),
        left("CREATED"),
    ];
    let row = |c: &CheckpointInfo| {
        let (memory, processes) = match c.process_tree {
            Some(_) => (human::size(c.process_bytes), c.process_count.to_string()),
            None => ("-".to_owned(), "-".to_owned()),
        };
        vec![
            c.id.short(),
            c.turn.to_string(),
            human::verdict(c.verdict).to_owned(),
            human::size(c.upper_bytes),
            memory,
            processes,
            c.parent.map_or("-".to_owned(), |p| p.short()),
            human::time(c.created_ms),
        ]
    };
    table(&columns, all.iter().map(row).collect())
}

pub(crate) fn describe(c: &CheckpointInfo) -> String {
    let processes = match c.process_tree {
        Some(tree) => format!(
            "{}, {}, tree {tree}",
            human::count(c.process_count.into(), "process", "processes"),
            human::size(c.process_bytes)
        ),
        None => "none: files only".to_owned(),
    };
    fields(&[
        ("id", c.id.to_string()),
        ("sandbox", c.sandbox.to_string()),
        ("turn", c.turn.to_string()),
        ("epoch", c.epoch.to_string()),
        ("parent", c.parent.map_or("-".to_owned(), |p| p.to_string())),
        ("created", human::time(c.created_ms)),
        ("verdict", human::verdict(c.verdict).to_owned()),
        (
            "image",
            format!("{}, tree {}", human::escape(&c.image), c.image_tree),
        ),
        (
            "files",
            format!("{}, tree {}", human::size(c.upper_bytes), c.upper_tree),
        ),
        ("processes", processes),
    ])
}
