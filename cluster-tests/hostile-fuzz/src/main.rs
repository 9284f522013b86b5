//! `tidepool-hostile-fuzz`: hostile sandboxes, a well-behaved neighbour, and a watch on the host.
//!
//! - [`run`] alternates between phases in which the hostile sandboxes attack ("rage") and phases in
//!   which they are paused
//! - [`hostile`]: one hostile sandbox, with its turns, dumps, restores, forks and removals
//! - [`neighbour`]: the sandbox whose turns, files and memory must stay right; [`latency`] compares
//!   its times between the phases
//! - [`watch`]: checks that the host stays unharmed
//! - [`context`]: the state that all threads share
//! - [`inside`]: the programs that run in sandboxes

mod context;
mod hostile;
mod inside;
mod latency;
mod neighbour;
mod run;
mod watch;

use std::process::ExitCode;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::Result;
use clap::Parser;
use tidepool_cluster_tests::signals::stop_on_signals;

use crate::inside::{raid, resident};
use crate::run::{Damage, Plan, Report};

/// Runs hostile programs in sandboxes, and checks that the host, the daemon and a well-behaved
/// neighbour stay unharmed. Needs root, runc and CRIU.
#[derive(Debug, Parser)]
#[command(name = "tidepool-hostile-fuzz")]
struct Arguments {
    /// Seed of all random choices [default: from the clock].
    #[arg(long)]
    seed: Option<u64>,
    /// Minutes to run.
    #[arg(long, default_value_t = 1)]
    minutes: u64,
    /// How many times longer the neighbour's turns may take beside raging sandboxes; `inf` for any.
    #[arg(long, value_name = "RATIO", default_value_t = 2.0)]
    max_ratio: f64,
    /// Print the result as one line of JSON at the end.
    #[arg(long)]
    json: bool,
    /// Print each step of the hostile sandboxes.
    #[arg(long)]
    verbose: bool,
    /// Do this damage on purpose, so that the fuzzer must find it.
    #[arg(long, value_enum)]
    damage: Option<Damage>,
}

fn main() -> ExitCode {
    let words: Vec<String> = std::env::args().skip(1).collect();
    // Sandboxes run this same program, with a first argument that selects its role.
    let found = match words.first().map(String::as_str) {
        Some(raid::FLAG) => raid::run(&words[1..]).map(|()| false),
        Some(resident::FLAG) => resident::run(&words[1..]).map(|()| false),
        _ => fuzz(&Arguments::parse()),
    };
    match found {
        Ok(false) => ExitCode::SUCCESS,
        Ok(true) => ExitCode::FAILURE,
        Err(e) => {
            eprintln!("tidepool-hostile-fuzz: {e:?}");
            ExitCode::from(2)
        }
    }
}

/// Runs the fuzzer. Returns whether it found something.
fn fuzz(arguments: &Arguments) -> Result<bool> {
    stop_on_signals(&context::STOP)?;
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?;
    let plan = Plan {
        seed: arguments.seed.unwrap_or(now.as_secs()),
        minutes: arguments.minutes,
        max_ratio: arguments.max_ratio,
        verbose: arguments.verbose,
        damage: arguments.damage,
    };
    let report = run::run(&plan)?;
    if arguments.json {
        println!("{}", report.to_json(&plan));
    } else {
        print_report(&report);
    }
    Ok(!report.findings.is_empty())
}

fn print_report(report: &Report) {
    for comparison in &report.neighbour {
        println!("{comparison}");
    }
    let counts = &report.counts;
    println!(
        "{} findings; {} attacks, {} turns, {} restores",
        report.findings.len(),
        counts.attacks,
        counts.turns,
        counts.restores,
    );
}
