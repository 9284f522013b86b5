//! `tidepool gc`: collection of unused chunks.

use std::time::Duration;

use clap::{Args, Subcommand};
use tidepool_proto::api::store::{GcReport, Phase, RunGc};
use tidepool_startup::seconds::parse_time;

use crate::client::Client;
use crate::failure::Failure;
use crate::human;
use crate::store::StoreArgs;
use crate::ui::Ui;

#[derive(Debug, Subcommand)]
pub(crate) enum GcCommand {
    /// Delete the chunks that no checkpoint and no image needs, and wait until that is done
    Run(RunArgs),
    /// Show the running or the last collection
    Status {
        #[command(flatten)]
        store: StoreArgs,
    },
}

#[derive(Debug, Args)]
pub(crate) struct RunArgs {
    #[command(flatten)]
    store: StoreArgs,
    /// How long to wait for uploads that are under way. An upload that takes longer has to check
    /// its chunks again, and to resend the deleted chunks
    #[arg(long, default_value = "5m", value_parser = parse_time)]
    grace: Duration,
    /// Count the unused chunks without deleting them
    #[arg(long)]
    dry_run: bool,
}

pub(crate) async fn run(command: GcCommand, client: &Client, ui: Ui) -> Result<(), Failure> {
    match command {
        GcCommand::Run(args) => {
            let request = RunGc {
                grace_ms: Some(u64::try_from(args.grace.as_millis()).unwrap_or(u64::MAX)),
                dry_run: args.dry_run,
            };
            let report = args.store.open(client).await?.run_gc(&request).await?;
            print_report(&report, ui)?;
            let Some(why) = &report.error else {
                return Ok(());
            };
            let text = format!("the collection failed: {}", human::escape(why));
            Err(Failure::failed(text).already_reported())
        }
        GcCommand::Status { store } => {
            print_report(&store.open(client).await?.show_gc().await?, ui)
        }
    }
}

fn print_report(report: &GcReport, ui: Ui) -> Result<(), Failure> {
    if report.missing.is_some_and(|links| links > 0) {
        ui.warn("the store lacks chunks that are needed; `tidepool status` names the sandboxes");
    }
    ui.print_result(report, || {
        if report.phase == Phase::Never {
            return "no collection has run".to_owned();
        }
        format!(
            "collection {} is {}: found {} ({}) that nothing needs, deleted {} ({})",
            report.round,
            format!("{:?}", report.phase).to_lowercase(),
            human::count(report.garbage, "chunk", "chunks"),
            human::size(report.garbage_bytes),
            human::count(report.swept, "chunk", "chunks"),
            human::size(report.swept_bytes),
        )
    })
}
