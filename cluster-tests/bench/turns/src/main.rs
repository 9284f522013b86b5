//! `tidepool-turns-bench`: the cost of checkpoints for agents inside sandboxes.
//!
//! [`overhead`] makes [`run`]s of agents on a real daemon. [`parallel`] times a sampler.
//! [`simulation`] runs the engine's queue alone. The results are in `docs/benchmarks.md`.

mod overhead;
mod parallel;
mod run;
mod simulation;

use clap::{Parser, Subcommand};
use tidepool_cluster_tests::figures::ReportOptions;
use tidepool_cluster_tests::signals::stop_on_signals;

/// Runs the same tasks with and without checkpoints. Needs root, runc and CRIU.
#[derive(Debug, Parser)]
#[command(name = "tidepool-turns-bench")]
#[command(after_help = "For the modes `recovery` and `density`, see `ops/bench crab --help`.")]
struct Arguments {
    #[command(subcommand)]
    mode: Option<Mode>,
    /// The agent: claude, codex, gemini, opencode, mini-swe-agent, or other for a small Python
    /// loop. Subcommands ignore this.
    #[arg(long, default_value = "claude")]
    agent: String,
    /// Pairs of runs for each latency of the model. One takes about three minutes.
    #[arg(long, default_value_t = 3)]
    pairs: u64,
    #[command(flatten)]
    output: ReportOptions,
}

#[derive(Debug, Subcommand)]
enum Mode {
    /// Time 32 parallel streams of 2 s, with and without the proxy. The default mode does so too.
    Parallel {
        #[arg(long, default_value_t = parallel::PAIRS)]
        pairs: usize,
    },
    /// Simulate the queue of one large host with 100 to 10,000 sandboxes.
    Simulate,
}

fn main() -> anyhow::Result<()> {
    let arguments = Arguments::parse();
    stop_on_signals(&run::STOP)?;
    let result = match arguments.mode {
        None => overhead::measure_overhead(&arguments.agent, arguments.pairs)?,
        Some(Mode::Parallel { pairs }) => parallel::measure_parallel_streams(pairs)?,
        Some(Mode::Simulate) => simulation::compare_policies(),
    };
    arguments.output.print(&result);
    Ok(())
}
