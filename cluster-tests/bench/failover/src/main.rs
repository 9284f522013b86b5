//! `tidepool-failover-bench`: kills hosts under work, and measures how soon their sandboxes answer.
//!
//! Three hosts have a store node, which dies with them; a fourth one has none. [`task`] is the
//! work, and knows which state is right.

mod task;

use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
use clap::Parser;
use serde_json::json;
use tidepool_cluster_tests::Fleet;
use tidepool_cluster_tests::figures::{ReportOptions, percentile, report_outcome};
use tidepool_cluster_tests::random::Random;
use tidepool_cluster_tests::signals::stop_on_signals;

use crate::task::{State, Task};

static STOP: AtomicBool = AtomicBool::new(false);

/// The minimum run time of a command that is under way when its host dies.
const COMMAND_TIME: Duration = Duration::from_millis(400);
/// The number of hosts with a store node, and so the index of the one host without.
const STORES: usize = 3;

/// Kills hosts at random moments, and checks what their sandboxes have lost. Needs root, runc and
/// CRIU.
#[derive(Debug, Parser)]
#[command(name = "tidepool-failover-bench")]
struct Arguments {
    /// Hosts to kill, one after the other.
    #[arg(long, default_value_t = 20)]
    kills: usize,
    /// Memory of the task's process in MiB.
    #[arg(long, default_value_t = 16)]
    memory: u64,
    /// Seed of all random choices [default: from the clock].
    #[arg(long)]
    seed: Option<u64>,
    #[command(flatten)]
    output: ReportOptions,
}

/// The steps of a failover, from the death of a host to the answer of the next command.
const STEPS: [&str; 5] = ["lease", "placement", "fetch", "restore", "command"];

#[derive(Debug, Default)]
struct Report {
    kills: usize,
    /// Kills that also ended a store node.
    store_losses: usize,
    recovered: usize,
    lost_turns: u64,
    doubled_turns: u64,
    /// Kills after which the task's state was wrong, or its command failed.
    wrong_states: usize,
    /// The times from death to answer, only for commands sent after the death.
    answers: Vec<Duration>,
    /// The time from death to answer, split into [`STEPS`].
    steps: [Vec<Duration>; STEPS.len()],
    /// How long the task stood still during each move.
    pauses: Vec<Duration>,
}

fn main() -> ExitCode {
    report_outcome(run(&Arguments::parse()))
}

/// Returns whether nothing was lost.
fn run(arguments: &Arguments) -> Result<bool> {
    stop_on_signals(&STOP)?;
    let seed = arguments.seed.unwrap_or_else(|| {
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        now.map_or(1, |now| now.as_nanos() as u64)
    });
    eprintln!("seed {seed}; starting four hosts");
    let mut random = Random::new(seed);
    let mut fleet = Fleet::new(STORES);
    fleet.add_host_without_store();
    let mut task = Task::start(fleet.host(0), arguments.memory);
    let mut report = Report::default();
    while report.kills < arguments.kills && !STOP.load(Ordering::Relaxed) {
        // Half of the hosts that die have no store node.
        let target = match random.below(2) {
            0 => STORES,
            _ => random.below(STORES as u64) as usize,
        };
        if task.find_host(&fleet) != target {
            let pause = move_sandbox(&fleet, &mut task, target);
            report
                .pauses
                .push(pause.context("a command around a move failed")?);
        }
        kill_host(&mut fleet, &mut task, target, &mut random, &mut report);
    }
    let nothing_lost = report.recovered == report.kills && report.wrong_states == 0;
    print_report(arguments, report);
    Ok(nothing_lost)
}

/// Kills the sandbox's host, awaits a command sent through another host, and restarts the dead one.
/// Half of the commands are under way at the kill. Only the others, sent after it, are timed.
fn kill_host(
    fleet: &mut Fleet,
    task: &mut Task,
    holder: usize,
    random: &mut Random,
    report: &mut Report,
) {
    // Any host but the holder.
    let asked = (holder + 1 + random.below(STORES as u64) as usize) % (STORES + 1);
    let is_under_way = random.below(2) == 0;
    let early = is_under_way.then(|| {
        let command = task.begin_turn(fleet.host(asked), COMMAND_TIME);
        let delay = random.below(COMMAND_TIME.as_millis() as u64);
        std::thread::sleep(Duration::from_millis(delay));
        command
    });
    let (killed, killed_at) = (Instant::now(), SystemTime::now());
    fleet.kill_machine(holder);
    let command = early.unwrap_or_else(|| task.begin_turn(fleet.host(asked), Duration::ZERO));
    report.kills += 1;
    report.store_losses += usize::from(holder < STORES);
    let state = task.finish_turn(command).map(|answer| answer.state);
    let took = killed.elapsed();
    let steps = task.split_failover(fleet.host(asked), killed_at, took);
    eprintln!(
        "kill {}: host-{holder}, asked host-{asked}, under way: \
         {is_under_way}, {} ms {steps:?}, {state:?}",
        report.kills,
        took.as_millis()
    );
    match state {
        Some(State { lost, doubled, .. }) => {
            report.recovered += 1;
            // The state counts all turns so far.
            report.lost_turns = report.lost_turns.max(lost);
            report.doubled_turns = report.doubled_turns.max(doubled);
            report.wrong_states += usize::from(state != Some(State::default()));
            if !is_under_way {
                report.answers.push(took);
                for (all, step) in report.steps.iter_mut().zip(steps) {
                    all.push(step);
                }
            }
        }
        None => report.wrong_states += 1,
    }
    fleet.host_mut(holder).start();
    fleet.wait_for_replicas(STORES as u64);
}

/// Moves the sandbox to another host. Returns how long its process stood still.
fn move_sandbox(fleet: &Fleet, task: &mut Task, target: usize) -> Option<Duration> {
    let host = fleet.host(target);
    // This turn resets the task's longest pause, so that the next one measures only the move.
    let command = task.begin_turn(host, Duration::ZERO);
    task.finish_turn(command)?;
    let name = format!("host-{target}");
    host.cli(["sandbox", "move", task::SANDBOX, &name]).json();
    let command = task.begin_turn(host, Duration::ZERO);
    let pause = task.finish_turn(command)?.pause;
    eprintln!("move to {name}: {} ms", pause.as_millis());
    Some(pause)
}

fn print_report(arguments: &Arguments, report: Report) {
    let quantile = |times: &[Duration], percent| {
        let ms = percentile(times.iter().map(|time| time.as_millis() as f64), percent);
        ms.is_finite().then_some(ms as u64)
    };
    let mut result = json!({
        "kills": report.kills,
        "store_losses": report.store_losses,
        "recovered": report.recovered,
        "lost_turns": report.lost_turns,
        "doubled_turns": report.doubled_turns,
        "digest_equal": report.wrong_states == 0,
        "answer_ms_p50": quantile(&report.answers, 50),
        "answer_ms_p99": quantile(&report.answers, 99),
        "move_pause_ms_p50": quantile(&report.pauses, 50),
    });
    for (name, times) in STEPS.iter().zip(&report.steps) {
        result[format!("{name}_ms_p50")] = quantile(times, 50).into();
    }
    arguments.output.print(&result);
}
