//! `tidepool retention`: rules for how long checkpoints are kept.
//!
//! The store applies an automatic rule by itself. For other rules, `plan` lists the checkpoints to
//! remove, and `apply` removes those that are still due. The next collection frees the space.

mod expiring;
mod plan;
mod rules;

use std::path::PathBuf;

use clap::Subcommand;
use tidepool_host_client::calls;
use tidepool_proto::ErrorKind;
use tidepool_proto::api::retention::{KeepCheckpoint, KeptCheckpoint, SetLabels};
use tidepool_proto::labels::parse_label;

use self::rules::{SetArgs, set_rule, show_rules};
use crate::args::parse_not_empty;
use crate::client::Client;
use crate::failure::Failure;
use crate::help;
use crate::human;
use crate::store::{Store, StoreArgs};
use crate::ui::Ui;

#[derive(Debug, Subcommand)]
pub(crate) enum RetentionCommand {
    /// Set the rule for all sandboxes, a domain, a team (with --team), a label or one sandbox
    #[command(after_help = help::RETENTION_SET_AFTER)]
    Set(SetArgs),
    /// List the rules
    Show {
        #[command(flatten)]
        store: StoreArgs,
    },
    /// Set labels of a sandbox, which select the rules that apply to it
    Label {
        #[command(flatten)]
        store: StoreArgs,
        /// Sandbox name or id
        sandbox: String,
        /// Labels to set; KEY= removes a label
        #[arg(required = true, value_name = "KEY=VALUE", value_parser = parse_label)]
        labels: Vec<(String, String)>,
    },
    /// Keep a checkpoint regardless of the rules
    Keep {
        #[command(flatten)]
        store: StoreArgs,
        /// Sandbox name or id
        sandbox: String,
        /// Checkpoint id, a unique prefix of it, or @N for turn N
        #[arg(value_parser = parse_not_empty)]
        checkpoint: String,
        /// Stop keeping the checkpoint, so that the rules can remove it again
        #[arg(long)]
        release: bool,
    },
    /// List which checkpoints the rules would remove and why, and how much space that frees
    Plan {
        #[command(flatten)]
        store: StoreArgs,
        /// File to write the plan to, for `retention apply`
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
    },
    /// Remove the checkpoints that a plan lists, except for checkpoints that the rules now keep
    Apply {
        #[command(flatten)]
        store: StoreArgs,
        /// File written by `retention plan --out`
        plan: PathBuf,
    },
}

pub(crate) async fn run(
    command: RetentionCommand,
    team: Option<String>,
    client: &Client,
    ui: Ui,
) -> Result<(), Failure> {
    match command {
        RetentionCommand::Set(args) => set_rule(args, team, client, ui).await,
        RetentionCommand::Show { store } => {
            let store = store.open(client).await?;
            show_rules(&store, store.list_rules().await?, ui).await
        }
        RetentionCommand::Label {
            store,
            sandbox,
            labels,
        } => {
            let labels = labels.into_iter().collect();
            let request = SetLabels { sandbox, labels };
            let all = store.open(client).await?.set_labels(&request).await?;
            ui.print_result(&all.labels, || {
                format!("{} is labelled", human::escape(&all.sandbox))
            })
        }
        RetentionCommand::Keep {
            store,
            sandbox,
            checkpoint,
            release,
        } => {
            let request = KeepCheckpoint {
                sandbox,
                checkpoint,
                kept: !release,
            };
            let done = keep_checkpoint(&store.open(client).await?, client, request).await?;
            let what = if release { "released" } else { "kept" };
            ui.print_result(&done, || {
                format!("checkpoint {} is {what}", done.checkpoint.short())
            })
        }
        RetentionCommand::Plan { store, out } => {
            let made = store.open(client).await?.plan_retention().await?;
            if let Some(path) = &out {
                plan::write_plan(path, &made)?;
            }
            ui.print_result(&made, || plan::describe_plan(&made))
        }
        RetentionCommand::Apply { store, plan: file } => {
            let made = plan::read_plan(&file)?;
            plan::apply_plan(&store.open(client).await?, &made, ui).await
        }
    }
}

async fn keep_checkpoint(
    store: &Store,
    client: &Client,
    mut request: KeepCheckpoint,
) -> Result<KeptCheckpoint, Failure> {
    let is_direct_turn = matches!(store, Store::Direct(_)) && request.checkpoint.starts_with('@');
    let refused = match store.keep_checkpoint(&request).await {
        Err(e) if is_direct_turn && e.kind() == Some(ErrorKind::Invalid) => e,
        result => return result,
    };
    // The store cannot read the record of a turn without a checkpoint. A host can.
    let call = calls::show_checkpoint(&request.sandbox, &request.checkpoint);
    request.checkpoint = client.ask(&call).await.map_err(|_| refused)?.id.to_string();
    store.keep_checkpoint(&request).await
}
