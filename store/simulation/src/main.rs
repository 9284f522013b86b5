//! `tidepool-store-simulation`: runs seeds of a simulated cluster, and replays one with a trace.

use std::ops::Range;
use std::process::ExitCode;

use clap::Parser;
use tidepool_store_simulation::Outcome;
use tidepool_store_simulation::runner::{self, Plan};
use tidepool_store_state_machine::bugs::Bug;

/// Runs simulated store clusters, one for each seed, and checks them.
#[derive(Parser)]
#[command(name = "tidepool-store-simulation", version)]
struct Args {
    /// Seeds to run: one, or a range that excludes its end
    #[arg(long, value_parser = parse_seeds, default_value = "0..100")]
    seeds: Range<u64>,
    /// Number of nodes at the start [default: 3 or 5, by seed]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=9))]
    nodes: Option<u64>,
    /// Whether the stores replace dead nodes by themselves [default: half of them, by seed]
    #[arg(long, value_name = "BOOL")]
    mends: Option<bool>,
    /// Number of events before all faults end and the cluster must converge
    #[arg(long, default_value_t = 10_000)]
    steps: u64,
    /// Number of threads [default: one for each processor]
    #[arg(long)]
    threads: Option<usize>,
    /// Print messages, faults, and the start and end of nodes; uses one thread
    #[arg(long)]
    trace: bool,
    /// Print the summary as JSON in the last line
    #[arg(long)]
    json: bool,
    /// Print the outcome of each seed
    #[arg(long, short)]
    verbose: bool,
    /// Stop at the first violation
    #[arg(long)]
    stop: bool,
    /// Arm a deliberate bug, to test the checker (needs a build with the feature `bugs`)
    #[arg(long, value_parser = parse_bug)]
    bug: Option<Bug>,
}

fn parse_seeds(text: &str) -> Result<Range<u64>, String> {
    let parse = |t: &str| t.parse::<u64>().map_err(|e| format!("{t:?}: {e}"));
    match text.split_once("..") {
        Some((from, to)) => Ok(parse(from)?..parse(to)?),
        None => parse(text).map(|seed| seed..seed + 1),
    }
}

fn parse_bug(text: &str) -> Result<Bug, String> {
    let has_name = |b: &&Bug| format!("{b:?}").eq_ignore_ascii_case(text);
    let bug = Bug::ALL.iter().find(has_name).copied();
    bug.ok_or_else(|| {
        let names = Bug::ALL.map(|b| format!("{b:?}")).join(", ");
        format!("unknown bug; the known ones are {names}")
    })
}

fn main() -> anyhow::Result<ExitCode> {
    let args = Args::parse();
    runner::capture_panics();
    let processors = || std::thread::available_parallelism().map_or(1, Into::into);
    let plan = Plan {
        seeds: args.seeds.clone(),
        nodes: args.nodes,
        mends: args.mends,
        steps: args.steps,
        trace: args.trace,
        bug: args.bug,
        stop: args.stop,
        threads: match args.trace {
            true => 1,
            false => args.threads.unwrap_or_else(processors),
        },
    };
    let summary = runner::run(&plan, |outcome| {
        if args.verbose {
            eprintln!("{outcome:?}");
        }
        if let Some(reason) = &outcome.violation {
            print_violation(&args, outcome, reason);
        }
    });
    match args.json {
        true => println!("{}", serde_json::to_string(&summary)?),
        false => println!("{summary:#?}"),
    }
    Ok(match summary.violations {
        0 => ExitCode::SUCCESS,
        _ => ExitCode::FAILURE,
    })
}

/// Prints a violation and the command that replays it.
fn print_violation(args: &Args, outcome: &Outcome, reason: &str) {
    let nodes = args.nodes.map(|n| format!(" --nodes {n}"));
    let mends = args.mends.map(|m| format!(" --mends {m}"));
    let bug = args.bug.map(|b| format!(" --bug {b:?}"));
    eprintln!(
        "VIOLATION in seed {seed} at step {step}: {reason}\n  replay: \
         tidepool-store-simulation --seeds {seed}..{end} --steps {steps}{nodes}{mends}{bug} \
         --trace",
        seed = outcome.seed,
        step = outcome.steps,
        end = outcome.seed + 1,
        steps = args.steps,
        nodes = nodes.unwrap_or_default(),
        mends = mends.unwrap_or_default(),
        bug = bug.unwrap_or_default(),
    );
}
