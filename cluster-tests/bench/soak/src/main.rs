//! `tidepool-soak-bench`: three hosts on small disks write many times their capacity under an
//! automatic rule, while machines die and certificates expire.
//!
//! [`writer`] is the work, and knows which state is right. [`leavers`] adds stopped sandboxes, and
//! [`usage`] follows disks and memory. The only command of an operator replaces a machine.

mod leavers;
mod usage;
mod writer;

use std::ffi::OsString;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::Parser;
use serde_json::{Value, json};
use tidepool_cluster_tests::Fleet;
use tidepool_cluster_tests::figures::{ReportOptions, report_outcome, round};
use tidepool_cluster_tests::signals::stop_on_signals;

use crate::leavers::Leavers;
use crate::usage::Usage;
use crate::writer::{Entrances, Tally, Writer};

static STOP: AtomicBool = AtomicBool::new(false);

const HOSTS: usize = 3;
const RULE: &str = "keep-last=2,expire-turns=1m,expire-stopped=10s";
/// With these, the stopped sandboxes alone write more than the capacity.
const TURNS_PER_LEAVER: u64 = 8;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// Disk and memory have levelled off if they grow no more than this.
const MAX_GROWTH: f64 = 1.25;
/// The run ends if the writers make no progress for this long.
const STALL_TIME: Duration = Duration::from_secs(300);

/// Writes many times the capacity of three hosts under a retention rule, with kills and a replaced
/// machine. Needs root, runc, CRIU, loop devices, and space for three disks in /var/tmp.
#[derive(Debug, Parser)]
#[command(name = "tidepool-soak-bench")]
#[command(after_help = "A run of about two minutes: --disk 800 --times 2 --kills 2")]
struct Arguments {
    /// Size of each host's disk in MiB. Every host stores everything, so this is the capacity.
    #[arg(long, default_value_t = 1024)]
    #[arg(value_parser = clap::value_parser!(u64).range(800..=1 << 20))]
    disk: u64,
    /// How many times the capacity is written.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=1 << 20))]
    times: u64,
    /// End after so many turns, and do not judge the growth of disk and memory.
    #[arg(long, conflicts_with = "times")]
    turns: Option<u64>,
    /// Machines to kill, at even distances. The middle one is replaced, the others start again.
    #[arg(long, default_value_t = 5)]
    kills: u64,
    /// Size of the file that each turn rewrites, in MiB.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u64).range(1..=1024))]
    file: u64,
    /// Lifetime of the hosts' certificates.
    #[arg(long, value_name = "TIME", default_value = "1m")]
    certificate_lifetime: String,
    #[command(flatten)]
    output: ReportOptions,
}

impl Arguments {
    fn list_host_options(&self) -> Vec<OsString> {
        let lifetime = ["--certificate-lifetime", &self.certificate_lifetime];
        let options = ["--retention", RULE].into_iter().chain(lifetime);
        options.map(OsString::from).collect()
    }

    fn count_turns(&self) -> u64 {
        let filling = (self.disk * self.times).div_ceil(self.file);
        self.turns.unwrap_or(filling)
    }
}

fn main() -> ExitCode {
    report_outcome(run(&Arguments::parse()))
}

/// Returns whether all turns succeeded, and disk and memory levelled off.
fn run(arguments: &Arguments) -> Result<bool> {
    stop_on_signals(&STOP)?;
    eprintln!("starting {HOSTS} hosts with {} MiB each", arguments.disk);
    let mut fleet = Fleet::with_disks(HOSTS, arguments.disk, |_| arguments.list_host_options());
    let entrances = Entrances::new((0..HOSTS).map(|i| fleet.host(i).socket()));
    let create = |i| Writer::create(fleet.host(i), i, arguments.file);
    let mut writers: Vec<Writer> = (0..HOSTS).map(create).collect();
    let (tally, usage, began) = (Tally::default(), Usage::new(&fleet), Instant::now());
    let mut leavers = Leavers::new(arguments.file);
    let kills = std::thread::scope(|scope| {
        let _stop = StopOnDrop;
        scope.spawn(|| {
            while !STOP.load(Ordering::Relaxed) {
                if leavers.begun * TURNS_PER_LEAVER <= tally.count_turns() {
                    leavers.add_one(&entrances);
                }
                std::thread::sleep(SAMPLE_INTERVAL);
            }
        });
        for writer in &mut writers {
            scope.spawn(|| {
                while !STOP.load(Ordering::Relaxed) {
                    writer.run_turn(&entrances, &tally);
                }
            });
        }
        scope.spawn(|| {
            while !STOP.load(Ordering::Relaxed) {
                usage.add_sample(tally.count_turns());
                std::thread::sleep(SAMPLE_INTERVAL);
            }
        });
        disturb_fleet(arguments, &mut fleet, &entrances, &tally, &usage)
    })?;
    let seconds = began.elapsed().as_secs();
    for writer in &mut writers {
        writer.check_restore(fleet.host(0), &entrances, &tally);
    }
    let (counts, levels) = (tally.read(), usage.summarize());
    let is_good = counts.turns >= arguments.count_turns()
        && counts.failed + counts.lost + counts.doubled + counts.damaged == 0
        && [levels.disk_growth, levels.rss_growth]
            .iter()
            .all(|g| arguments.turns.is_some() || *g <= MAX_GROWTH);
    let result = json!({
        "turns": counts.turns,
        "failed_turns": counts.failed,
        "lost_turns": counts.lost,
        "doubled_turns": counts.doubled,
        "damaged_turns": counts.damaged,
        "stopped_sandboxes": leavers.stopped,
        "expired_sandboxes": leavers.count_expired(&fleet.host(0).cli(["sandbox", "list"])),
        "written_ratio": round((counts.turns * arguments.file) as f64 / arguments.disk as f64),
        "disk_peak_ratio": round(levels.disk_peak),
        "disk_growth_ratio": round(levels.disk_growth),
        "rss_growth_ratio": round(levels.rss_growth),
        "rss_mib": levels.rss_bytes >> 20,
        "kills": kills,
        "replaced": kills.min(1),
        "seconds": seconds,
    });
    print_result(arguments, &result, &fleet, is_good);
    Ok(is_good)
}

/// Ends the threads of a run, also if it panics.
struct StopOnDrop;

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        STOP.store(true, Ordering::Relaxed);
    }
}

/// Kills machines until all turns are done. Returns the number of kills.
fn disturb_fleet(
    arguments: &Arguments,
    fleet: &mut Fleet,
    entrances: &Entrances,
    tally: &Tally,
    usage: &Usage,
) -> Result<u64> {
    let total = arguments.count_turns();
    for kill in 0..arguments.kills {
        if !wait_for_turns(tally, total * (kill + 1) / (arguments.kills + 1))? {
            return Ok(kill);
        }
        // Host 0 lives through the whole run, so that its memory shows a leak.
        let i = 1 + kill as usize % (HOSTS - 1);
        let is_replaced = kill == (arguments.kills - 1) / 2;
        let turns = tally.count_turns();
        eprintln!("turn {turns} of {total}: killing host-{i}; replaced: {is_replaced}");
        // A failover leaves a host without sandboxes, and its next death would cost nothing.
        let (sandbox, host) = (writer::name_sandbox(i), format!("host-{i}"));
        fleet.host(0).cli(["sandbox", "move", &sandbox, &host]);
        entrances.close(i);
        fleet.kill_machine(i);
        if is_replaced {
            usage.set_disk(i, None);
            fleet.replace_with_disk(i, arguments.disk, arguments.list_host_options());
            usage.set_disk(i, Some(fleet.host(i).state()));
        } else {
            wait_for_failover(fleet, &sandbox, &host);
            fleet.host_mut(i).start();
        }
        fleet.wait_for_replicas(HOSTS as u64);
        entrances.open(i, fleet.host(i).socket());
    }
    wait_for_turns(tally, total)?;
    Ok(arguments.kills)
}

fn wait_for_failover(fleet: &Fleet, sandbox: &str, dead_host: &str) {
    tidepool_cluster_tests::wait_until("another host runs the sandbox", || {
        let shown = fleet.host(0).cli(["sandbox", "show", sandbox]).stdout;
        let shown: Value = serde_json::from_str(&shown).unwrap_or_default();
        shown["host"].as_str().is_some_and(|host| host != dead_host)
    });
}

/// Returns false if a signal has ended the run.
fn wait_for_turns(tally: &Tally, wanted: u64) -> Result<bool> {
    let mut last = (tally.count_turns(), Instant::now());
    while last.0 < wanted && !STOP.load(Ordering::Relaxed) {
        std::thread::sleep(SAMPLE_INTERVAL);
        if tally.count_turns() > last.0 {
            last = (tally.count_turns(), Instant::now());
        }
        let turns = last.0;
        ensure!(
            last.1.elapsed() < STALL_TIME,
            "no turn has succeeded since turn {turns}"
        );
    }
    Ok(last.0 >= wanted)
}

fn print_result(arguments: &Arguments, result: &Value, fleet: &Fleet, is_good: bool) {
    for i in (0..HOSTS).filter(|_| !is_good) {
        let log = fleet.host(i).log();
        let troubles = log
            .lines()
            .filter(|l| l.contains("WARN") || l.contains("ERROR"));
        for line in troubles.take(40) {
            eprintln!("host-{i}: {line}");
        }
    }
    arguments.output.print(result);
}
