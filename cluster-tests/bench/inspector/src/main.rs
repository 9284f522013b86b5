//! `tidepool-inspector-bench`: measures the costs of the inspector.
//!
//! | module | purpose |
//! |---|---|
//! | `disk`, `processors` | a separate file system and processor for workloads |
//! | `sandbox`, `idle` | a sandbox for workloads; idle sandboxes |
//! | `workloads` | the workloads and their files |
//! | `compare` | processor time with and without the probes, and under the reference `tracer` |
//! | `turns` | time from the boundary of a turn to its verdict |
//! | `scale` | costs by number of sandboxes |
//! | `storm` | more events than the inspector can keep |
//! | `kernel`, `stats` | counters of the kernel; medians |
//! | `merge` | combines the results of several runs |
//!
//! Results go to stdout, progress to stderr. Needs root and eBPF.

mod compare;
mod disk;
mod idle;
mod kernel;
mod merge;
mod processors;
mod sandbox;
mod scale;
mod stats;
mod storm;
mod tracer;
mod turns;
mod workloads;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Instant;

use anyhow::Result;
use clap::{Parser, ValueEnum};
use serde_json::{Map, Value, json};
use tidepool_cluster_tests::figures::{ReportOptions, quantile, report_outcome, round};
use tidepool_inspector_testing::is_inside;

use crate::workloads::Workload;

/// Measures the costs of the inspector. Needs root and eBPF.
#[derive(Debug, Parser)]
#[command(name = "tidepool-inspector-bench")]
struct Arguments {
    /// Run only this part; repeatable [default: all].
    #[arg(long, value_enum)]
    only: Vec<Part>,
    /// Run only this workload; repeatable [default: all].
    #[arg(long, value_enum)]
    workload: Vec<Workload>,
    /// Number of rounds. Each runs a workload four times without the probes and twice with them.
    #[arg(long, default_value_t = 40, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Run three rounds, fewer turns and smaller storms, for a first impression.
    #[arg(long)]
    quick: bool,
    /// Leave out this tracepoint on files to see its costs; repeatable. The inspector then misses
    /// changes.
    #[arg(long)]
    leave_out: Vec<String>,
    /// Measure nothing, but combine the results in these output files; repeatable.
    #[arg(long)]
    merge: Vec<PathBuf>,
    #[command(flatten)]
    output: ReportOptions,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Part {
    /// Processor time of workloads.
    Workloads,
    /// Time to a verdict.
    Verdicts,
    /// Costs by number of sandboxes.
    Scale,
    /// More events than the inspector can keep.
    Storm,
}

fn main() -> ExitCode {
    // Sandboxes run this same program, with a first argument that selects its role.
    if is_inside() {
        return sandbox::run();
    }
    let mut words = std::env::args_os().skip(1);
    if words.next().is_some_and(|a| a == idle::FLAG) {
        return idle::run_inside(&words.next().unwrap_or_default().to_string_lossy());
    }
    report_outcome(bench(&Arguments::parse()).map(|()| true))
}

fn bench(arguments: &Arguments) -> Result<()> {
    if !arguments.merge.is_empty() {
        let merged = merge::merge_files(&arguments.merge)?;
        arguments.output.print(&merged.into());
        return Ok(());
    }
    disk::unshare_mounts()?;
    let processor = processors::reserve_one()?;
    let began = Instant::now();
    let wanted = |part| arguments.only.is_empty() || arguments.only.contains(&part);
    let quick = arguments.quick;
    let mut result = Map::new();
    let mut set = |key: &str, value: Value| result.insert(key.to_owned(), value);
    if wanted(Part::Workloads) {
        for (key, value) in compare_workloads(arguments, processor)? {
            set(&key, value);
        }
    }
    if wanted(Part::Verdicts) {
        let found = turns::measure_verdicts(if quick { 100 } else { 1000 }, processor)?;
        let all = found.all();
        let (p50, p99) = (quantile(&all, 0.5), quantile(&all, 0.99));
        eprintln!(
            "verdicts        p50 {p50:.3} ms  p99 {p99:.3} ms  {}",
            found.json()
        );
        set("verdict_ms_p50", json!(round(p50)));
        set("verdict_ms_p99", json!(round(p99)));
        set("verdicts", found.json());
    }
    if wanted(Part::Scale) {
        let mut table = Vec::new();
        for count in scale::COUNTS {
            let (turns, rounds) = if quick {
                (50, 2)
            } else {
                (300, arguments.rounds)
            };
            let figures = scale::measure_scale(count, turns, rounds, processor)?;
            eprintln!("scale           {figures}");
            table.push(figures);
        }
        set("scale", json!(table));
    }
    if wanted(Part::Storm) {
        let mut storms = Vec::new();
        for drained in [false, true] {
            let figures =
                storm::measure_storm(if quick { 600_000 } else { 1_000_000 }, drained, processor)?;
            eprintln!("storm           {figures}");
            storms.push(figures);
        }
        set("storm", json!(storms));
    }
    set("quick", json!(quick));
    set("seconds", json!(began.elapsed().as_secs()));
    arguments.output.print(&result.into());
    Ok(())
}

fn compare_workloads(
    arguments: &Arguments,
    processor: Option<usize>,
) -> Result<Map<String, Value>> {
    let rounds = match arguments.quick {
        true => arguments.rounds.min(3),
        false => arguments.rounds,
    };
    let leave_out: Vec<&'static str> = arguments
        .leave_out
        .iter()
        .map(|name| &*name.clone().leak())
        .collect();
    let leave_out = leave_out.leak();
    let mut all = Vec::new();
    for workload in Workload::ALL {
        if !arguments.workload.is_empty() && !arguments.workload.contains(&workload) {
            continue;
        }
        let compared = compare::compare_workload(workload, rounds, processor, leave_out)?;
        eprintln!("{}", compared.line());
        all.push(compared);
    }
    let each: Map<String, Value> = all
        .iter()
        .map(|c| (c.workload.name().to_owned(), c.json()))
        .collect();
    Ok(merge::with_summary(each))
}
