//! `tidepool retention set` and `show`: the options of a rule, and the table of rules.

use std::time::Duration;

use clap::Args;
use tidepool_proto::DomainId;
use tidepool_proto::api::overview::RulePreview;
use tidepool_proto::api::retention::{Expiry, Keep, Label, Rule, RuleList, SetRule};
use tidepool_proto::labels::parse_label;
use tidepool_startup::seconds::parse_time;

use super::expiring::{format_expiring, warn_of_deletions};
use super::plan::{format_scope, name_scope};
use crate::client::Client;
use crate::failure::Failure;
use crate::human;
use crate::store::{Store, StoreArgs};
use crate::ui::{Ui, left, table};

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
    /// Apply the rule to the sandboxes of this domain
    #[arg(long, group = "scope")]
    domain: Option<DomainId>,
    /// Keep this many of the newest checkpoints
    #[arg(long)]
    keep_last: Option<u32>,
    /// Keep checkpoints younger than this, such as 12h or 7d
    #[arg(long, value_name = "DURATION", value_parser = parse_time)]
    keep_within: Option<Duration>,
    /// Keep the newest checkpoint of each hour, for this many hours
    #[arg(long)]
    hourly: Option<u32>,
    /// Keep the newest checkpoint of each day, for this many days
    #[arg(long)]
    daily: Option<u32>,
    /// Keep the newest checkpoint of each week, for this many weeks
    #[arg(long)]
    weekly: Option<u32>,
    /// Let the store apply the rule by itself, without `retention plan` and `retention apply`
    #[arg(long)]
    auto: bool,
    /// Delete turns that are older than this, with their output, model responses and idempotency
    /// keys
    #[arg(long, requires = "auto", value_name = "DURATION", value_parser = parse_lifetime)]
    expire_turns: Option<Duration>,
    /// Delete a sandbox with all its checkpoints this long after its stop, its removal or its last use
    #[arg(long, requires = "auto", value_name = "DURATION", value_parser = parse_lifetime)]
    expire_stopped: Option<Duration>,
    /// Delete a sandbox with all its checkpoints once it has slept unused for this long
    #[arg(long, requires = "auto", value_name = "DURATION", value_parser = parse_lifetime)]
    expire_sleeping: Option<Duration>,
    /// Delete a snapshot of the E2B API that no client has used for this long
    #[arg(long, requires = "auto", value_name = "DURATION", value_parser = parse_lifetime)]
    expire_snapshots: Option<Duration>,
    /// Delete a template of the E2B API, or one of its builds, that no client has used for this
    /// long
    #[arg(long, requires = "auto", value_name = "DURATION", value_parser = parse_lifetime)]
    expire_templates: Option<Duration>,
    /// Delete an image that no sandbox has used for this long
    #[arg(long, requires = "auto", value_name = "DURATION", value_parser = parse_lifetime)]
    #[arg(conflicts_with_all = ["sandbox", "label"])]
    expire_images: Option<Duration>,
    /// Remove the rule, so that a broader rule applies again
    #[arg(long, conflicts_with = "auto")]
    clear: bool,
    /// Show what the rules would delete with this rule, and change nothing
    #[arg(long)]
    dry_run: bool,
}

fn parse_lifetime(text: &str) -> Result<Duration, String> {
    let time = parse_time(text)?;
    if time.as_secs() == 0 {
        return Err("the time is at least 1s".to_owned());
    }
    Ok(time)
}

fn count_ms(time: Option<Duration>) -> u64 {
    time.map_or(0, |d| u64::try_from(d.as_millis()).unwrap_or(u64::MAX))
}

fn build_request(args: &SetArgs, team: Option<String>) -> Result<SetRule, Failure> {
    if team.is_some() && (args.sandbox.is_some() || args.label.is_some() || args.domain.is_some()) {
        let text = "--team cannot be combined with --sandbox, --label or --domain";
        return Err(Failure::usage(text).hint("name a team's sandbox as --sandbox TEAM~NAME"));
    }
    let mut keep = Keep {
        last: args.keep_last.unwrap_or(0),
        within_ms: count_ms(args.keep_within),
        hourly: args.hourly.unwrap_or(0),
        daily: args.daily.unwrap_or(0),
        weekly: args.weekly.unwrap_or(0),
    };
    let expire = Expiry {
        turns_ms: count_ms(args.expire_turns),
        stopped_ms: count_ms(args.expire_stopped),
        images_ms: count_ms(args.expire_images),
        sleeping_ms: count_ms(args.expire_sleeping),
        snapshots_ms: count_ms(args.expire_snapshots),
        templates_ms: count_ms(args.expire_templates),
    };
    const KEEP_OPTIONS: &str = "--keep-last, --keep-within, --hourly, --daily or --weekly";
    if args.clear && keep != Keep::default() {
        let text = format!("--clear cannot be combined with {KEEP_OPTIONS}");
        return Err(Failure::usage(text));
    }
    let counts = [args.keep_last, args.hourly, args.daily, args.weekly];
    let limits_checkpoints = args.keep_within.is_some() || counts.iter().any(Option::is_some);
    if !limits_checkpoints && !args.clear {
        if expire.is_never() {
            let text =
                format!("a rule needs {KEEP_OPTIONS}, or an --expire- option; nothing was changed");
            return Err(Failure::usage(text)
                .hint("to keep only the newest checkpoint, say so: --keep-last 1")
                .hint("to list the rules: tidepool retention show"));
        }
        keep.last = Keep::ALL;
    }
    Ok(SetRule {
        sandbox: args.sandbox.clone(),
        label: args.label.clone().map(|(key, value)| Label { key, value }),
        team,
        domain: args.domain.clone(),
        keep: (!args.clear).then_some(keep),
        clear: args.clear,
        auto: args.auto,
        expire,
    })
}

pub(super) async fn set_rule(
    args: SetArgs,
    team: Option<String>,
    client: &Client,
    ui: Ui,
) -> Result<(), Failure> {
    let request = build_request(&args, team)?;
    let store = args.store.open(client).await?;
    if args.dry_run {
        let preview = store.preview_rule(&request).await?;
        ui.print_result(&preview, || describe_preview(&preview))?;
        ui.note("this was a dry run: the rules are unchanged");
        return Ok(());
    }
    let before = store.list_rules().await?;
    let after = store.set_rule(&request).await?;
    for note in describe_replaced(&before, &after) {
        ui.note(&note);
    }
    show_rules(&store, after, ui).await?;
    if !args.auto && !args.clear {
        ui.note("this rule deletes nothing by itself: add --auto, or use `retention plan`");
    }
    Ok(())
}

fn describe_preview(preview: &RulePreview) -> String {
    let checkpoints = format!(
        "the rules would remove {} of {}, which frees about {}",
        preview.removes,
        human::count(preview.removes + preview.keeps, "checkpoint", "checkpoints"),
        human::size(preview.bytes_back)
    );
    match format_expiring(preview.expiring.as_deref()) {
        Some(rows) => format!("{rows}\napart from these, {checkpoints}"),
        None => checkpoints,
    }
}

/// Names the options of each rule whose scope has another rule now.
fn describe_replaced(before: &RuleList, after: &RuleList) -> Vec<String> {
    let describe = |old: &Rule| {
        let new = after.rules.iter().find(|new| new.scope == old.scope)?;
        let (scope, options) = (name_scope(&old.scope), format_options(old));
        (options != format_options(new))
            .then(|| format!("this replaces the previous rule for {scope}, which was: {options}"))
    };
    before.rules.iter().filter_map(describe).collect()
}

/// Writes the options of `retention set` that make a rule.
fn format_options(rule: &Rule) -> String {
    let count = |n: u32| (n > 0).then(|| n.to_string());
    let time = |ms: u64| (ms > 0).then(|| human::duration(ms / 1000).replace(' ', ""));
    let (keep, expire) = (&rule.keep, &rule.expire);
    let last = (keep.last != Keep::ALL || expire.is_never()).then(|| keep.last.to_string());
    let values = [
        ("keep-last", last),
        ("keep-within", time(keep.within_ms)),
        ("hourly", count(keep.hourly)),
        ("daily", count(keep.daily)),
        ("weekly", count(keep.weekly)),
    ];
    let times = (expire.list_times()).map(|(kind, ms)| (format!("expire-{kind}"), time(ms)));
    let values = values.map(|(name, value)| (name.to_owned(), value));
    let options = (values.into_iter().chain(times))
        .filter_map(|(name, value)| Some(format!("--{name} {}", value?)));
    let auto = rule.auto.then(|| "--auto".to_owned());
    Vec::from_iter(options.chain(auto)).join(" ")
}

/// Prints the rules with the things that they let expire. The rules hold even if that list fails.
pub(super) async fn show_rules(store: &Store, mut all: RuleList, ui: Ui) -> Result<(), Failure> {
    let mut times = all.rules.iter().flat_map(|r| r.expire.list_whole_times());
    if !times.any(|ms| ms > 0) {
        return print_rules(&all, ui);
    }
    let listed = store.list_expiring().await.map(|listed| listed.expiring);
    all.expiring = listed.as_ref().ok().cloned().flatten();
    print_rules(&all, ui)?;
    match listed {
        Ok(expiring) => warn_of_deletions(&expiring.unwrap_or_default(), ui),
        Err(e) => ui.warn(&format!(
            "cannot tell what the rules let expire: {}",
            e.message
        )),
    }
    Ok(())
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
                match k.last {
                    Keep::ALL => "all".to_owned(),
                    last => last.to_string(),
                },
                human::duration(k.within_ms / 1000),
                k.hourly.to_string(),
                k.daily.to_string(),
                k.weekly.to_string(),
                if r.auto { "yes" } else { "no" }.to_owned(),
                format_expiry(&r.expire),
            ]
        };
        let columns = [
            "SCOPE", "LAST", "WITHIN", "HOURLY", "DAILY", "WEEKLY", "AUTO", "EXPIRE",
        ];
        let rules = table(&columns.map(left), all.rules.iter().map(row).collect());
        match format_expiring(all.expiring.as_deref()) {
            Some(rows) => format!("{}\n\n{rows}", rules.trim_end()),
            None => rules,
        }
    })
}

fn format_expiry(expire: &Expiry) -> String {
    if expire.is_never() {
        return "-".to_owned();
    }
    let times = expire.list_times();
    let set = times.iter().filter(|(_, ms)| *ms > 0);
    let parts = set.map(|(what, ms)| format!("{what} {}", human::duration(ms / 1000)));
    parts.collect::<Vec<_>>().join(", ")
}
