//! `tidepool retention`: rules for how long checkpoints are kept.
//!
//! `plan` lists the checkpoints that the rules remove; `apply` removes exactly those. It refuses a
//! plan that is older than the last change of a rule or a sandbox. The next collection frees the
//! space.

mod plan;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use tidepool_proto::DomainId;
use tidepool_proto::api::retention::{
    Keep, KeepCheckpoint, Label, Rule, RuleList, SetLabels, SetRule,
};

use self::plan::format_scope;
use crate::client::Client;
use crate::failure::Failure;
use crate::human;
use crate::store::StoreArgs;
use crate::ui::{Ui, left, table};

#[derive(Debug, Subcommand)]
pub(crate) enum RetentionCommand {
    /// Set the rule for all sandboxes, a domain, a label or one sandbox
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
        /// Checkpoint id or a unique prefix of it
        checkpoint: String,
        /// Let the rules decide about the checkpoint again
        #[arg(long)]
        release: bool,
    },
    /// List the checkpoints that the rules remove, with reasons and the space gained
    Plan {
        #[command(flatten)]
        store: StoreArgs,
        /// File to write the plan to, for `retention apply`
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
    },
    /// Remove the checkpoints that a plan lists
    Apply {
        #[command(flatten)]
        store: StoreArgs,
        /// File written by `retention plan --out`
        plan: PathBuf,
    },
}

#[derive(Debug, Args)]
pub(crate) struct SetArgs {
    #[command(flatten)]
    store: StoreArgs,
    /// Apply the rule to one sandbox, by name or id [default: all sandboxes]
    #[arg(long, group = "scope")]
    sandbox: Option<String>,
    /// Apply the rule to sandboxes with this label
    #[arg(long, group = "scope", value_name = "KEY=VALUE", value_parser = parse_label)]
    label: Option<(String, String)>,
    /// Apply the rule to sandboxes of this deduplication domain
    #[arg(long, group = "scope")]
    domain: Option<DomainId>,
    /// Keep this many of the newest checkpoints
    #[arg(long, default_value_t = 0)]
    keep_last: u32,
    /// Keep checkpoints younger than this, such as 12h or 7d
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    keep_within: Option<Duration>,
    /// Keep the newest checkpoint of each hour, for this many hours
    #[arg(long, default_value_t = 0)]
    hourly: u32,
    /// Keep the newest checkpoint of each day, for this many days
    #[arg(long, default_value_t = 0)]
    daily: u32,
    /// Keep the newest checkpoint of each week, for this many weeks
    #[arg(long, default_value_t = 0)]
    weekly: u32,
    /// Remove the rule, so that a broader one applies again
    #[arg(long)]
    clear: bool,
}

fn parse_label(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err(format!("{text:?} is not KEY=VALUE")),
    }
}

pub(crate) async fn run(command: RetentionCommand, client: &Client, ui: Ui) -> Result<(), Failure> {
    match command {
        RetentionCommand::Set(args) => set_rule(args, client, ui).await,
        RetentionCommand::Show { store } => {
            print_rules(&store.open(client).await?.list_rules().await?, ui)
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
            let done = store.open(client).await?.keep_checkpoint(&request).await?;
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

async fn set_rule(args: SetArgs, client: &Client, ui: Ui) -> Result<(), Failure> {
    let keep = Keep {
        last: args.keep_last,
        within_ms: args
            .keep_within
            .map_or(0, |d| u64::try_from(d.as_millis()).unwrap_or(u64::MAX)),
        hourly: args.hourly,
        daily: args.daily,
        weekly: args.weekly,
    };
    if args.clear && keep != Keep::default() {
        return Err(Failure::usage(
            "--clear cannot be combined with --keep-last, --keep-within, --hourly, \
             --daily or --weekly",
        ));
    }
    let request = SetRule {
        sandbox: args.sandbox,
        label: args.label.map(|(key, value)| Label { key, value }),
        domain: args.domain,
        keep: (!args.clear).then_some(keep),
        clear: args.clear,
    };
    let store = args.store.open(client).await?;
    print_rules(&store.set_rule(&request).await?, ui)
}

fn print_rules(all: &RuleList, ui: Ui) -> Result<(), Failure> {
    ui.print_result(all, || {
        if all.rules.is_empty() {
            return "no rules: every checkpoint stays".to_owned();
        }
        let row = |r: &Rule| {
            let k = &r.keep;
            vec![
                format_scope(&r.scope),
                k.last.to_string(),
                human::duration(k.within_ms / 1000),
                k.hourly.to_string(),
                k.daily.to_string(),
                k.weekly.to_string(),
            ]
        };
        let columns = [
            left("SCOPE"),
            left("LAST"),
            left("WITHIN"),
            left("HOURLY"),
            left("DAILY"),
            left("WEEKLY"),
        ];
        table(&columns, all.rules.iter().map(row).collect())
    })
}
