//! `tidepool-effect-fuzz`: the command line of the effect fuzzer.

use std::ops::Range;
use std::path::Path;
use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use clap::{Parser, Subcommand};
use tidepool_cluster_tests::signals::stop_on_signals;
use tidepool_effect_fuzz::breaks::Break;
use tidepool_effect_fuzz::compare::AREAS;
use tidepool_effect_fuzz::recover::inside;
use tidepool_effect_fuzz::run::{Counts, Miss, Options, run_seed};
use tidepool_effect_fuzz::{child, compare, outside, ranges, recover, touches, volumes};
use tidepool_inspector::{Inspector, InspectorOptions, ProbeSet};
use tidepool_inspector_testing::is_inside;

/// Searches for changes that the inspector misses. Needs root and eBPF.
#[derive(Debug, Parser)]
#[command(name = "tidepool-effect-fuzz", args_conflicts_with_subcommands = true)]
struct Arguments {
    #[command(subcommand)]
    mode: Option<Mode>,
    /// Range of seeds, each run in a new sandbox.
    #[arg(long, value_parser = parse_seeds, default_value = "0..10")]
    seeds: Range<u64>,
    /// Number of turns of each seed.
    #[arg(long, default_value_t = 200)]
    turns: u64,
    /// Probe set: ctime, ext4, trampoline, syscalls or walk [default: the best that loads].
    #[arg(long)]
    probe_set: Option<ProbeSet>,
    /// Break the inspector in this way, so that the fuzzer must find a missed change.
    #[arg(long = "break", value_enum)]
    broken: Option<Break>,
    /// Maximum number of dirty inodes; a low one makes the inspector overflow and walk all files.
    #[arg(long, default_value_t = InspectorOptions::default().max_dirty_inodes)]
    max_dirty_inodes: u32,
    /// Print the result as one line of JSON at the end.
    #[arg(long)]
    json: bool,
    /// Print clean turns that were reported as changed.
    #[arg(long)]
    show_false_positives: bool,
    /// Continue with the next seed after a missed change.
    #[arg(long)]
    keep_going: bool,
}

#[derive(Debug, Subcommand)]
enum Mode {
    /// Kill and restore real sandboxes, and compare them with their earlier state. Needs root, runc
    /// and CRIU.
    Recover(RecoverArguments),
    /// Run a seeded program under plain runc and with a restore after each turn, and compare what
    /// it sees. Needs root, runc and CRIU.
    Compare(CompareArguments),
    /// Change parts of large files, and compare the capture of their changed ranges with a whole
    /// read. Needs root, eBPF and a loop device.
    Ranges(RangesArguments),
    /// Touch a ticking server in every way, in a sandbox that skips untouched servers, and restore
    /// it. Needs root, eBPF, runc and CRIU.
    Touches(TouchesArguments),
    /// Replace, move and remove files that the services of a group mount or hold, and restore the
    /// group. Needs root, runc and CRIU. Prints one line of JSON at the end.
    Volumes(VolumesArguments),
}

#[derive(Debug, clap::Args)]
struct VolumesArguments {
    /// Range of seeds, each run in new groups.
    #[arg(long, value_parser = parse_seeds, default_value = "0..40")]
    seeds: Range<u64>,
    /// Number of turns of each seed.
    #[arg(long, default_value_t = 25)]
    turns: u64,
}

#[derive(Debug, clap::Args)]
struct TouchesArguments {
    /// Range of seeds, each run in a new sandbox.
    #[arg(long, value_parser = parse_seeds, default_value = "0..10")]
    seeds: Range<u64>,
    /// Least number of turns of each seed. A seed makes every touch equally often, at least once.
    #[arg(long, default_value_t = 500)]
    turns: u64,
    /// Print the result as one line of JSON at the end.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, clap::Args)]
struct RangesArguments {
    /// Range of seeds, each run on a new disk.
    #[arg(long, value_parser = parse_seeds, default_value = "0..10")]
    seeds: Range<u64>,
    /// Number of turns of each seed.
    #[arg(long, default_value_t = 200)]
    turns: u64,
    /// Break the watch of the disk in this way.
    #[arg(long = "break", value_enum)]
    broken: Option<ranges::RangeBreak>,
    /// Print the result as one line of JSON at the end.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, clap::Args)]
struct CompareArguments {
    /// Range of seeds, each run on a new daemon.
    #[arg(long, value_parser = parse_seeds, default_value = "0..10")]
    seeds: Range<u64>,
    /// Number of turns of each seed.
    #[arg(long, default_value_t = 50)]
    turns: usize,
    /// Run only the operations of these areas.
    #[arg(long, value_delimiter = ',', value_parser = AREAS, default_values = AREAS)]
    only: Vec<String>,
    /// Number of seeds that run in parallel.
    #[arg(long, default_value_t = 2)]
    jobs: usize,
    /// Test the release of this commit, which ops/lib/build-release has built.
    #[arg(long)]
    release: Option<String>,
    /// Print the result as one line of JSON at the end.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, clap::Args)]
struct RecoverArguments {
    /// Range of seeds, each run in a new sandbox.
    #[arg(long, value_parser = parse_seeds, default_value = "0..10")]
    seeds: Range<u64>,
    /// Number of turns of each seed.
    #[arg(long, default_value_t = 200)]
    turns: usize,
    /// Run only these special kinds of operations, such as links,forks.
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<recover::Kind>,
    /// Number of seeds that run in parallel, each on its own daemon.
    #[arg(long, default_value_t = 2)]
    jobs: usize,
    /// Print the result as one line of JSON at the end.
    #[arg(long)]
    json: bool,
    /// Continue with the next seed after a finding.
    #[arg(long)]
    keep_going: bool,
    /// Damage each restored sandbox in this way, so that the fuzzer must find a difference.
    #[arg(long, value_enum)]
    damage: Option<recover::Damage>,
    /// Use emulated microVMs, whose programs ops/packaging/bundle-vm has fetched.
    #[arg(long, conflicts_with = "damage")]
    microvms: bool,
}

fn parse_seeds(text: &str) -> Result<Range<u64>, String> {
    let (from, to) = text.split_once("..").ok_or("not a range such as 0..20")?;
    let number = |s: &str| s.parse::<u64>().map_err(|e| e.to_string());
    Ok(number(from)?..number(to)?)
}

fn main() -> ExitCode {
    if is_inside() {
        return child::run();
    }
    if std::env::args_os()
        .nth(1)
        .is_some_and(|a| a == outside::FLAG)
    {
        let mut words = std::env::args_os().skip(2);
        let upper = words.next().unwrap_or_default();
        let line = words.next().unwrap_or_default();
        return outside::run(Path::new(&upper), &line.to_string_lossy());
    }
    if std::env::args().nth(1).is_some_and(|a| a == inside::FLAG) {
        return inside::run(std::env::args().skip(2));
    }
    if std::env::args()
        .nth(1)
        .is_some_and(|a| a == inside::SNAPSHOT_FLAG)
    {
        return inside::print_snapshot();
    }
    let arguments = Arguments::parse();
    let found = match &arguments.mode {
        Some(Mode::Recover(recover)) => run_recover(recover),
        Some(Mode::Compare(compare)) => run_compare(compare),
        Some(Mode::Ranges(ranges)) => run_ranges(ranges),
        Some(Mode::Touches(touches)) => run_touches(touches),
        Some(Mode::Volumes(volumes)) => run_volumes(volumes),
        None => fuzz(&arguments),
    };
    match found {
        Ok(0) => ExitCode::SUCCESS,
        Ok(_) => ExitCode::FAILURE,
        Err(e) => {
            eprintln!("tidepool-effect-fuzz: {e:?}");
            ExitCode::from(2)
        }
    }
}

/// Runs the recovery fuzzer. Returns the number of findings.
fn run_recover(arguments: &RecoverArguments) -> Result<u64> {
    let plan = recover::Plan {
        seeds: arguments.seeds.clone(),
        turns: arguments.turns,
        only: arguments.only.clone(),
        jobs: arguments.jobs,
        keep_going: arguments.keep_going,
        damage: arguments.damage,
        microvms: arguments.microvms,
    };
    stop_on_signals(&recover::STOP)?;
    let start = Instant::now();
    let (counts, findings) = recover::run(&plan, |finding| {
        let mut text = format!(
            "FOUND: seed {}, turn {}: {}\n",
            finding.seed, finding.turn, finding.what
        );
        for line in &finding.lines {
            text += &format!("    {line}\n");
        }
        print!("{text}");
    })?;
    let seconds = start.elapsed().as_secs_f64();
    if arguments.json {
        let mut line = serde_json::to_value(counts)?;
        line["findings"] = findings.into();
        line["seconds"] = seconds.round().into();
        println!("{line}");
    } else {
        println!(
            "{findings} findings in {} turns ({} with a dump) and {} restores; {seconds:.0} s",
            counts.turns, counts.dumps, counts.restores
        );
    }
    Ok(findings)
}

/// Runs the differential fuzzer. Returns the number of findings.
fn run_compare(arguments: &CompareArguments) -> Result<u64> {
    let plan = compare::Plan {
        seeds: arguments.seeds.clone(),
        turns: arguments.turns,
        areas: arguments.only.clone(),
        jobs: arguments.jobs,
        release: arguments.release.clone(),
    };
    stop_on_signals(&recover::STOP)?;
    let counts = compare::run(&plan, |finding| println!("FOUND: {finding}"))?;
    if arguments.json {
        println!("{}", serde_json::to_value(counts)?);
    } else {
        println!("{} findings in {} turns", counts.findings, counts.turns);
    }
    Ok(counts.findings)
}

/// Runs the fuzzer of shared volumes. Returns the number of findings.
fn run_volumes(arguments: &VolumesArguments) -> Result<u64> {
    stop_on_signals(&recover::STOP)?;
    let report = |finding: &str| println!("FOUND: {finding}");
    let counts = volumes::run(arguments.seeds.clone(), arguments.turns, report)?;
    println!("{}", serde_json::to_value(&counts)?);
    Ok(counts.findings)
}

/// Runs the fuzzer of large files. Returns the number of misses.
fn run_ranges(arguments: &RangesArguments) -> Result<u64> {
    let (counts, miss) = ranges::run(arguments.seeds.clone(), arguments.turns, arguments.broken)?;
    if let Some(miss) = miss {
        print_miss(&miss);
    }
    if arguments.json {
        println!("{}", serde_json::to_value(counts)?);
    } else {
        println!("{} missed in {} turns", counts.missed, counts.turns);
    }
    Ok(counts.missed)
}

/// Runs the fuzzer of touches. Returns the number of findings.
fn run_touches(arguments: &TouchesArguments) -> Result<u64> {
    stop_on_signals(&recover::STOP)?;
    let report = |finding: &str| println!("FOUND: {finding}");
    let counts = touches::run(arguments.seeds.clone(), arguments.turns, report)?;
    if arguments.json {
        println!("{}", serde_json::to_value(counts)?);
    } else {
        println!("{} findings in {} turns", counts.findings, counts.turns);
    }
    Ok(counts.findings)
}

fn print_miss(miss: &Miss) {
    println!(
        "MISSED: seed {}, turn {}: {}",
        miss.seed, miss.turn, miss.what
    );
    miss.lines.iter().for_each(|line| println!("    {line}"));
}

/// Runs the effect fuzzer. Returns the number of seeds with a missed change.
fn fuzz(arguments: &Arguments) -> Result<u64> {
    let (needed, leave_out) = arguments.broken.and_then(Break::leave_out).unzip();
    if let (Some(needed), Some(asked)) = (needed, arguments.probe_set) {
        ensure!(
            needed == asked,
            "this --break needs --probe-set {needed}, not {asked}"
        );
    }
    let inspector = Inspector::load(&InspectorOptions {
        probe_set: arguments.probe_set.or(needed),
        leave_out: leave_out.unwrap_or_default(),
        ignore_outside: arguments.broken == Some(Break::NoOutside),
        max_dirty_inodes: arguments.max_dirty_inodes,
        ..InspectorOptions::default()
    })
    .context("cannot load the inspector")?;
    let probe_set = inspector.probe_set();
    let options = Options {
        inspector: &inspector,
        broken: arguments.broken,
        show: arguments.show_false_positives,
    };
    let (mut counts, mut missed) = (Counts::default(), 0u64);
    let start = Instant::now();
    for number in arguments.seeds.clone() {
        let Some(miss) = run_seed(&options, number, arguments.turns, &mut counts)? else {
            continue;
        };
        missed += 1;
        print_miss(&miss);
        if !arguments.keep_going {
            break;
        }
    }
    let rate = counts.false_positives as f64 / counts.clean.max(1) as f64;
    if arguments.json {
        let line = serde_json::json!({
            "turns": counts.turns,
            "missed": missed,
            "false_positive_rate": rate,
            "probe_set": probe_set,
            "checked": counts.checked,
            "operations": counts.operations,
            "operations_done": counts.done,
            "clean_turns": counts.clean,
            "turns_with_unknown_objects": counts.unknown,
            "false_positives": counts.false_positives,
            "false_positives_files": counts.false_files,
            "clean_but_captured": counts.looked_twice,
            "full_walks": counts.full_walks,
            "changes_from_outside": counts.outside,
            "truths_of_another_moment": counts.late,
            "seconds": start.elapsed().as_secs(),
        });
        println!("{line}");
    } else {
        println!(
            "{probe_set}: {} turns, {missed} missed, {} of {} clean turns reported as \
             changes; {} s",
            counts.turns,
            counts.false_positives,
            counts.clean,
            start.elapsed().as_secs()
        );
    }
    Ok(missed)
}
