//! `tidepool gc`: collection of unused chunks.

use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::Value;
use tidepool_proto::CheckpointId;
use tidepool_store_client::{Client, ClientError};

use crate::failure::Failure;
use crate::human;
use crate::store::StoreArgs;
use crate::ui::Ui;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Subcommand)]
pub(crate) enum GcCommand {
    /// Delete the chunks that no checkpoint and no image needs, and wait for the end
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
    /// How long to wait for running uploads; slower ones must pin their chunks again
    #[arg(long, default_value = "5m", value_parser = humantime::parse_duration)]
    grace: Duration,
    /// Count the unused chunks without deleting them
    #[arg(long)]
    dry_run: bool,
}

pub(crate) async fn run(command: GcCommand, ui: Ui) -> Result<(), Failure> {
    match command {
        GcCommand::Run(args) => {
            let client = args.store.connect().await?;
            let grace = u64::try_from(args.grace.as_millis()).unwrap_or(u64::MAX);
            let report = if args.dry_run {
                run_collection(&client, true, || client.gc_try(&[])).await?
            } else {
                run_collection(&client, false, || client.gc_run(grace)).await?
            };
            print_report(&report, ui)?;
            check_report(&report).map_err(Failure::already_reported)
        }
        GcCommand::Status { store } => {
            let client = store.connect().await?;
            print_report(&fetch_report(&client).await?, ui)
        }
    }
}

async fn fetch_report(client: &Client) -> Result<Value, Failure> {
    parse_report(&client.gc_status().await?)
}

fn parse_report(bytes: &[u8]) -> Result<Value, Failure> {
    serde_json::from_slice(bytes)
        .map_err(|e| Failure::failed(format!("cannot parse the collection's report: {e}")))
}

/// Starts a collection and returns its last report. A running one of the other kind goes first.
async fn run_collection<F>(
    client: &Client,
    is_dry: bool,
    start: impl Fn() -> F,
) -> Result<Value, Failure>
where
    F: Future<Output = Result<Vec<u8>, ClientError>>,
{
    loop {
        let started = parse_report(&start().await?)?;
        let ended = wait_for_end(client, &started).await?;
        if started["dry"] == is_dry {
            return Ok(ended);
        }
    }
}

async fn wait_for_end(client: &Client, started: &Value) -> Result<Value, Failure> {
    loop {
        let report = fetch_report(client).await?;
        if report["started_ms"].as_u64() < started["started_ms"].as_u64() {
            let text = "the store's leader changed during the collection; run it again";
            return Err(Failure::failed(text));
        }
        // `ended_ms` is 0 while the collection runs.
        if report["ended_ms"].as_u64() != Some(0) {
            return Ok(report);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn check_report(report: &Value) -> Result<(), Failure> {
    match report["error"].as_str() {
        Some(why) => Err(Failure::failed(format!(
            "the collection failed: {}",
            human::escape(why)
        ))),
        None => Ok(()),
    }
}

/// Returns the bytes of garbage in the store if the checkpoints in `removed` did not exist.
pub(crate) async fn measure_garbage(
    client: &Client,
    removed: &[CheckpointId],
) -> Result<u64, Failure> {
    let report = run_collection(client, true, || client.gc_try(removed)).await?;
    check_report(&report)?;
    Ok(report["garbage_bytes"].as_u64().unwrap_or(0))
}

fn print_report(report: &Value, ui: Ui) -> Result<(), Failure> {
    let number = |key: &str| report[key].as_u64().unwrap_or(0);
    ui.print_result(report, || {
        let phase = report["phase"].as_str().unwrap_or("unknown");
        if phase == "never" {
            return "no collection has run".to_owned();
        }
        let count = |key| human::count(number(key), "chunk", "chunks");
        format!(
            "round {} is {phase}: {} ({}) not needed, {} ({}) swept; marked from {}",
            number("round"),
            count("garbage"),
            human::size(number("garbage_bytes")),
            count("swept"),
            human::size(number("swept_bytes")),
            human::count(number("roots"), "root", "roots"),
        )
    })
}
