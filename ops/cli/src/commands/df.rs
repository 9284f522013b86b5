//! `tidepool df`: the bytes in the store, and the images on the hosts.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use clap::Args;
use tidepool_proto::api::space::{ImageCache, SpaceReport, StoreUsage, UsageKind, UsageRow};

use crate::client::Client;
use crate::failure::Failure;
use crate::human;
use crate::store::StoreArgs;
use crate::ui::{Ui, left, right, table};

pub(crate) const AFTER_HELP: &str = "\
The stored bytes are those that the last garbage collection has found in use: one copy, after
deduplication and compression. Bytes that several things share count only once, for the kind or the
team that the collection has reached first. The images on the hosts are measured now.

Example: measure the store anew:
  tidepool gc run
  tidepool df";

#[derive(Debug, Args)]
pub(crate) struct DfArgs {
    #[command(flatten)]
    store: StoreArgs,
}

pub(crate) async fn run(args: DfArgs, client: &Client, ui: Ui) -> Result<(), Failure> {
    let report = args.store.open(client).await?.show_space().await?;
    ui.print_result(&report, || describe_report(&report))?;
    match report.store.measured_ms {
        0 => ui.note("no collection has measured the store yet; run `tidepool gc run`"),
        ms => ui.note(&format!("the store was measured at {}", human::time(ms))),
    }
    if report.hosts.is_empty() {
        ui.note("only a host with a store node or its secret shows the images on the hosts");
    }
    let silent = report.hosts.iter().filter_map(|cache| {
        let why = cache.error.as_ref()?;
        Some(format!("host {} is not measured: {why}", cache.host))
    });
    let silent = Vec::from_iter(silent);
    silent.iter().for_each(|text| ui.warn(&human::escape(text)));
    if !silent.is_empty() {
        return Err(Failure::partial("some hosts are not measured").already_reported());
    }
    Ok(())
}

fn describe_report(report: &SpaceReport) -> String {
    let mut tables = Vec::new();
    if report.store.measured_ms > 0 {
        tables.extend(describe_usage(&report.store));
    }
    if !report.hosts.is_empty() {
        let mut columns = vec![left("HOST")];
        columns.extend(["IMAGES", "IN USE", "SIZE", "INODES"].map(right));
        tables.push(table(
            &columns,
            report.hosts.iter().map(describe_cache).collect(),
        ));
    }
    Vec::from_iter(tables.iter().map(|table| table.trim_end())).join("\n\n")
}

/// Adds up the rows that have the same key. The largest sum comes first.
fn sum_by<K: Ord>(usage: &StoreUsage, key: impl Fn(&UsageRow) -> K) -> Vec<(K, u64)> {
    let mut sums = BTreeMap::new();
    for row in &usage.rows {
        *sums.entry(key(row)).or_default() += row.bytes;
    }
    let mut sums = Vec::from_iter(sums);
    sums.sort_by_key(|(_, bytes)| Reverse(*bytes));
    sums
}

fn describe_usage(usage: &StoreUsage) -> [String; 2] {
    let by_kind = sum_by(usage, |row| row.kind).into_iter();
    let mut kinds = Vec::from_iter(by_kind.map(|(kind, bytes)| {
        vec![
            name_kind(kind),
            human::size(bytes),
            name_remedy(kind).into(),
        ]
    }));
    let total = usage.rows.iter().map(|row| row.bytes).sum();
    kinds.push(vec!["total".into(), human::size(total), "-".into()]);
    let teams = sum_by(usage, |row| row.team.clone()).into_iter();
    let teams = teams.map(|(team, bytes)| {
        vec![
            human::escape(team.as_deref().unwrap_or("-")),
            human::size(bytes),
        ]
    });
    [
        table(&[left("KIND"), right("STORED"), left("BOUNDED BY")], kinds),
        table(&[left("TEAM"), right("STORED")], teams.collect()),
    ]
}

pub(crate) fn name_kind(kind: UsageKind) -> String {
    let name = serde_json::to_value(kind).unwrap_or_default();
    name.as_str().unwrap_or_default().replace('_', " ")
}

/// Names the option or the command that keeps a kind from growing.
fn name_remedy(kind: UsageKind) -> &'static str {
    match kind {
        UsageKind::Images | UsageKind::Layers | UsageKind::BuildCache => "--expire-images",
        UsageKind::Sandboxes => "a time to live",
        UsageKind::Volumes => "volume rm",
        UsageKind::Templates => "--expire-templates",
        UsageKind::Snapshots => "--expire-snapshots",
        UsageKind::Sleeping => "--expire-sleeping",
        UsageKind::Stopped => "--expire-stopped",
        UsageKind::OldCheckpoints => "--keep-last, --keep-within",
        UsageKind::Turns => "--expire-turns",
        UsageKind::Removed => "the next collection",
    }
}

fn describe_cache(cache: &ImageCache) -> Vec<String> {
    let figures = [
        cache.images.to_string(),
        cache.in_use.to_string(),
        human::size(cache.bytes),
        cache.inodes.to_string(),
    ];
    let figures = figures.map(|figure| {
        if cache.error.is_some() {
            "?".into()
        } else {
            figure
        }
    });
    [human::escape(&cache.host)]
        .into_iter()
        .chain(figures)
        .collect()
}
