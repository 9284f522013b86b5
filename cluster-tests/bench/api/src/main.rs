//! `tidepool-api-bench`: measures the daemon's API as a client sees it. `ops/bench api` runs it.

mod requests;
mod rollouts;
mod scale;
mod timing;

use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Result;
use clap::{Parser, Subcommand};
use tidepool_cluster_tests::figures::ReportOptions;
use tidepool_cluster_tests::signals::stop_on_signals;

static STOP: AtomicBool = AtomicBool::new(false);

/// Measures commands beside `runc exec`, file transfers beside the disk, and the creation of
/// sandboxes. Needs root, runc and CRIU.
#[derive(Debug, Parser)]
#[command(name = "tidepool-api-bench")]
struct Arguments {
    #[command(subcommand)]
    other: Option<Other>,
    #[command(flatten)]
    requests: requests::Options,
    #[command(flatten)]
    output: ReportOptions,
}

#[derive(Debug, Subcommand)]
enum Other {
    /// Forks one running sandbox over two hosts; each fork takes another path.
    Rollouts(rollouts::Options),
    /// Compares a lookup, a page of the list and an idle host in a small and a large fleet.
    Scale(scale::Options),
}

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    stop_on_signals(&STOP)?;
    let figures = match arguments.other {
        None => requests::measure(&arguments.requests, &STOP)?,
        Some(Other::Rollouts(options)) => rollouts::measure(&options)?,
        Some(Other::Scale(options)) => scale::measure(&options)?,
    };
    anyhow::ensure!(!STOP.load(Ordering::Relaxed), "interrupted");
    arguments.output.print(&figures);
    Ok(())
}
