//! `tidepool-chaos-bench`: seeded scripts of all operations and faults, run on real daemons and
//! compared with a model. See `docs/design/34-chaos-test.md`.
//!
//! Imports go down: [`run`], [`steps`], [`world`], [`rig`], [`plan`], [`violation`].

mod plan;
mod rig;
mod run;
mod steps;
mod violation;
mod world;

use std::fs;
use std::io::Write;
use std::ops::Range;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Parser;
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::{Value, json};
use tidepool_cluster_tests::release::Release;
use tidepool_cluster_tests::signals::stop_on_signals;

use crate::plan::generate::draw_script;
use crate::plan::script::{Script, Step, name_variant};
use crate::plan::shrink::shrink;
use crate::rig::client::STOP;
use crate::rig::image::Images;
use crate::run::{Counts, Outcome, Runner};
use crate::violation::Violation;

/// Runs random operations and faults on real daemons, and checks that nothing acknowledged is
/// lost. Needs root, runc, CRIU, loop devices and a C compiler; each third seed also needs
/// micromamba or SeaweedFS.
#[derive(Debug, Parser)]
#[command(name = "tidepool-chaos-bench")]
struct Arguments {
    /// Seeds to run, without B. Each gets new machines.
    #[arg(long, value_name = "A..B", default_value = "0..4", value_parser = parse_seeds)]
    seeds: Range<u64>,
    /// Steps of each seed. Some do not apply, and are skipped.
    #[arg(long, default_value_t = 600)]
    steps: usize,
    /// How often faults are drawn. With 1, about one step in a hundred is a fault.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(..=1000))]
    fault_weight: u64,
    /// Run the script that a failure has printed, in place of those of the seeds.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["seeds", "steps", "fault_weight"])]
    script: Option<PathBuf>,
    /// Only print the script of each seed.
    #[arg(long, conflicts_with = "script")]
    dry_run: bool,
    /// Seeds that run at the same time.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..))]
    jobs: u8,
    /// Test the programs of the last release, which has this commit.
    #[arg(long, value_name = "COMMIT")]
    release: Option<String>,
    /// Time for shortening the script of each failure.
    #[arg(long, value_name = "TIME", default_value = "2m", value_parser = humantime::parse_duration)]
    shrink: Duration,
    /// Print each step, and each failed try.
    #[arg(long)]
    verbose: bool,
    /// Print the result as one line of JSON at the end.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Default, Serialize)]
struct Report {
    seeds: u64,
    #[serde(flatten)]
    counts: Counts,
    violations: u64,
    findings: Vec<Value>,
}

fn parse_seeds(text: &str) -> Result<Range<u64>> {
    let (first, end) = text
        .split_once("..")
        .context("write a range such as 0..10")?;
    let seeds = first.parse()?..end.parse()?;
    ensure!(
        !seeds.is_empty(),
        "the range is empty: its end is not included"
    );
    Ok(seeds)
}

impl Arguments {
    fn draw(&self, seed: u64) -> Script {
        draw_script(seed, self.steps, self.fault_weight)
    }
}

fn main() -> Result<ExitCode> {
    let arguments = Arguments::parse();
    let release = arguments.release.as_deref().map(Release::find);
    if arguments.dry_run {
        for seed in arguments.seeds.clone() {
            let script = arguments.draw(seed);
            writeln!(std::io::stdout(), "{script}")?;
        }
        return Ok(ExitCode::SUCCESS);
    }
    ensure!(
        rustix::process::geteuid().is_root(),
        "the chaos test needs root"
    );
    stop_on_signals(&STOP)?;
    let runner = Runner {
        release,
        images: Arc::new(Images::build()?),
        is_verbose: arguments.verbose,
    };
    let report = run_seeds(&arguments, &runner)?;
    if arguments.json {
        println!("{}", json!(report));
    } else {
        println!("{:#}", json!(report));
    }
    ensure!(
        !STOP.load(Ordering::Relaxed),
        "interrupted: the result has only the finished seeds"
    );
    Ok(u8::from(report.violations > 0).into())
}

fn run_seeds(arguments: &Arguments, runner: &Runner) -> Result<Report> {
    let read = |path: &PathBuf| {
        Script::parse(&fs::read_to_string(path).with_context(|| path.display().to_string())?)
    };
    let given = arguments.script.as_ref().map(read).transpose()?;
    let seeds = Mutex::new(if given.is_some() {
        0..1
    } else {
        arguments.seeds.clone()
    });
    let take_seed = || {
        seeds
            .lock()
            .next()
            .filter(|_| !STOP.load(Ordering::Relaxed))
    };
    let report = Mutex::new(Report::default());
    let work = || {
        while let Some(seed) = take_seed() {
            let script = given.clone().unwrap_or_else(|| arguments.draw(seed));
            run_seed(runner, seed, script, arguments.shrink, &report);
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..arguments.jobs {
            scope.spawn(work);
        }
    });
    Ok(report.into_inner())
}

fn run_seed(
    runner: &Runner,
    seed: u64,
    mut script: Script,
    shrink_time: Duration,
    report: &Mutex<Report>,
) {
    let since = Instant::now();
    let outcome = runner.run(&script);
    if STOP.load(Ordering::Relaxed) {
        return;
    }
    let Counts {
        operations,
        faults,
        restores_checked,
        ..
    } = outcome.counts;
    let (hosts, nodes, seconds) = (
        script.setup.hosts,
        script.setup.store_nodes,
        since.elapsed().as_secs(),
    );
    eprintln!(
        "seed {seed}: {hosts} hosts, {nodes} separate nodes, {operations} operations, \
         {faults} faults, {restores_checked} restores checked, {seconds} s"
    );
    let finding = outcome.violation.as_ref().map(|violation| {
        let (kind, step, message) = (name_variant(violation.kind), outcome.steps_begun, &violation.message);
        eprintln!("seed {seed}: VIOLATION {kind} at step {step}: {message}");
        script.steps.truncate(step);
        let script = shorten_script(runner, script, violation, shrink_time);
        eprint!("seed {seed}: the shortened script, for --script:\n{script}");
        match save_evidence(seed, &script, &outcome) {
            Ok(dir) => eprintln!("seed {seed}: script and logs are in {}", dir.display()),
            Err(e) => eprintln!("seed {seed}: cannot save the logs: {e}"),
        }
        json!({"seed": seed, "step": step, "kind": kind, "message": message, "health": outcome.health})
    });
    let mut report = report.lock();
    report.seeds += 1;
    report.counts.add(&outcome.counts);
    report.violations += u64::from(finding.is_some());
    report.findings.extend(finding);
}

fn shorten_script(
    runner: &Runner,
    script: Script,
    violation: &Violation,
    time: Duration,
) -> Script {
    let (Script { setup, steps }, since) = (script, Instant::now());
    let steps = shrink(steps, |steps: &[Step]| {
        let has_time = since.elapsed() < time && !STOP.load(Ordering::Relaxed);
        let candidate = Script {
            setup: setup.clone(),
            steps: steps.to_vec(),
        };
        has_time.then(|| {
            runner
                .run(&candidate)
                .violation
                .is_some_and(|found| found.kind == violation.kind)
        })
    });
    Script { setup, steps }
}

fn save_evidence(seed: u64, script: &Script, outcome: &Outcome) -> Result<PathBuf> {
    let dir = tempfile::TempDir::with_prefix(format!("tidepool-chaos-{seed}-"))?.keep();
    fs::write(dir.join("script"), script.to_string())?;
    fs::write(dir.join("steps.log"), &outcome.timeline)?;
    for (name, log) in &outcome.logs {
        fs::write(dir.join(format!("{name}.log")), log)?;
    }
    Ok(dir)
}
