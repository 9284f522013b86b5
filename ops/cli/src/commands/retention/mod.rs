//! `tidepool retention`: rules for how long checkpoints are kept.
//!
//! `plan` lists the checkpoints that the rules remove; `apply` removes exactly those. It refuses a
//! plan that is older than the last change of a rule or a sandbox. The next collection frees the
//! space.

mod plan;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use tidepool_proto::{CheckpointId, DomainId, ErrorKind, SandboxId};
use tidepool_store_client::{Client, SandboxRecord};
use tidepool_store_state_machine::retention::{
    Keep, RetentionRules, Rule, Scope, decode_labels, encode_labels,
};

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

pub(crate) async fn run(command: RetentionCommand, ui: Ui) -> Result<(), Failure> {
    match command {
        RetentionCommand::Set(args) => set_rule(args, ui).await,
        RetentionCommand::Show { store } => show_rules(&store.connect().await?, ui).await,
        RetentionCommand::Label {
            store,
            sandbox,
            labels,
        } => {
            let client = store.connect().await?;
            let record = find_sandbox(&client, &sandbox).await?;
            let mut all = read_labels(&record)?;
            for (key, value) in labels {
                match value.is_empty() {
                    true => drop(all.remove(&key)),
                    false => drop(all.insert(key, value)),
                }
            }
            let encoded = encode_labels(&all);
            client.label_sandbox(record.id, encoded).await?;
            ui.print_result(&all, || {
                format!("{} is labelled", human::escape(&record.name))
            })
        }
        RetentionCommand::Keep {
            store,
            sandbox,
            checkpoint,
            release,
        } => {
            let client = store.connect().await?;
            let record = find_sandbox(&client, &sandbox).await?;
            let id = find_checkpoint(&client, record.id, &checkpoint).await?;
            client.keep_checkpoint(record.id, id, !release).await?;
            let what = if release { "released" } else { "kept" };
            ui.print_result(
                &serde_json::json!({"checkpoint": id, "kept": !release}),
                || format!("checkpoint {} is {what}", id.short()),
            )
        }
        RetentionCommand::Plan { store, out } => {
            let made = plan::make_plan(&store.connect().await?).await?;
            if let Some(path) = &out {
                plan::write_plan(path, &made)?;
            }
            ui.print_result(&made, || plan::describe_plan(&made))
        }
        RetentionCommand::Apply { store, plan: file } => plan::apply_plan(&store, &file, ui).await,
    }
}

async fn fetch_rules(client: &Client) -> Result<RetentionRules, Failure> {
    let bytes = client.retention_rules().await?;
    match bytes.is_empty() {
        true => Ok(RetentionRules::default()),
        false => {
            RetentionRules::decode(&bytes).map_err(|e| Failure::new(ErrorKind::Corruption, e.0))
        }
    }
}

async fn set_rule(args: SetArgs, ui: Ui) -> Result<(), Failure> {
    let client = args.store.connect().await?;
    let scope = if let Some(which) = &args.sandbox {
        Scope::Sandbox(find_sandbox(&client, which).await?.id)
    } else if let Some((key, value)) = args.label {
        Scope::Label { key, value }
    } else if let Some(domain) = args.domain {
        Scope::Domain(domain)
    } else {
        Scope::All
    };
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
    let mut all = fetch_rules(&client).await?;
    // `None` removes the rule of this scope.
    all.set_rule(scope, (!args.clear).then_some(keep));
    client.set_retention_rules(all.encode()).await?;
    show_rules(&client, ui).await
}

async fn show_rules(client: &Client, ui: Ui) -> Result<(), Failure> {
    let all = fetch_rules(client).await?;
    ui.print_result(&all, || {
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

fn format_scope(scope: &Scope) -> String {
    match scope {
        Scope::All => "all".to_owned(),
        Scope::Domain(domain) => format!("domain {domain}"),
        Scope::Label { key, value } => {
            format!("label {}={}", human::escape(key), human::escape(value))
        }
        Scope::Sandbox(id) => format!("sandbox {}", id.short()),
    }
}

fn read_labels(record: &SandboxRecord) -> Result<BTreeMap<String, String>, Failure> {
    decode_labels(&record.labels).map_err(|e| Failure::new(ErrorKind::Corruption, e.0))
}

async fn find_sandbox(client: &Client, which: &str) -> Result<SandboxRecord, Failure> {
    let all = client.sandboxes().await?;
    let id: Option<SandboxId> = which.parse().ok();
    all.into_iter()
        .find(|s| s.name == which || Some(s.id) == id)
        .ok_or_else(|| Failure::new(ErrorKind::NotFound, format!("there is no sandbox {which}")))
}

async fn find_checkpoint(
    client: &Client,
    sandbox: SandboxId,
    which: &str,
) -> Result<CheckpointId, Failure> {
    let all = client.manifests(sandbox).await?;
    let mut fitting = all
        .into_iter()
        .map(|(_, id, _)| id)
        .filter(|id| id.to_string().starts_with(which));
    match (fitting.next(), fitting.next()) {
        (Some(id), None) => Ok(id),
        (None, _) => Err(Failure::new(
            ErrorKind::NotFound,
            format!("there is no checkpoint {which}"),
        )),
        (Some(_), Some(_)) => Err(Failure::usage(format!(
            "{which} matches more than one checkpoint; give more digits"
        ))),
    }
}
