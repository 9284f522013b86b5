//! The `scale` mode: the costs of one host that must not grow with the sandboxes of its fleet.
//!
//! Two hosts run side by side, one with few records in its store and one with many. They take turns
//! in each measurement, so that other load on the machine hits both alike.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Args;
use serde_json::{Map, Value, json};
use tidepool_cluster_tests::TestHost;
use tidepool_cluster_tests::api::{Api, calls};
use tidepool_cluster_tests::figures::round;
use tidepool_cluster_tests::records::RecordedFleet;
use tidepool_proto::api::{SandboxRange, SandboxState};

use crate::timing::{Timings, elapsed_ms};

const SAMPLES: usize = 200;
const PAGE: u32 = 100;

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Sandbox records of the small fleet.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(500..))]
    small: u32,
    /// Sandbox records of the large fleet.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(500..))]
    large: u32,
    /// The time for which the idle hosts are watched, in seconds.
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..))]
    idle_seconds: u64,
    /// Also measures the start of a daemon with so many running sandboxes.
    #[arg(long, default_value_t = 0)]
    running: usize,
}

fn name_record(number: usize) -> String {
    format!("record-{number}")
}

pub(crate) fn measure(options: &Options) -> Result<Value> {
    let mut fleets = [RecordedFleet::start()?, RecordedFleet::start()?];
    let figures = compare_fleets(options, &mut fleets);
    for fleet in &mut fleets {
        fleet.host.stop_for_good();
    }
    let mut figures = figures?;
    if options.running > 0 {
        figures.insert("running".into(), json!(options.running));
        let start_ms = measure_adoption(options.running)?;
        figures.insert("running_start_ms".into(), json!(start_ms));
    }
    Ok(figures.into())
}

fn compare_fleets(
    options: &Options,
    fleets: &mut [RecordedFleet; 2],
) -> Result<Map<String, Value>> {
    let sizes = [options.small, options.large];
    for (fleet, size) in fleets.iter().zip(sizes) {
        eprintln!("making {size} records");
        fleet.add_records((0..size as usize).map(name_record))?;
    }
    let apis = fleets.each_ref().map(|fleet| fleet.host.api());
    // No host knows any of these names yet.
    let lookup = compare(&apis, |api, sample| {
        api.ask(calls::show_sandbox(&name_record(sample))).map(drop)
    })?;
    let absent = compare(&apis, |api, sample| {
        let found = api.ask(calls::show_sandbox(&format!("absent-{sample}")));
        ensure!(found.is_err(), "an absent sandbox was found");
        Ok(())
    })?;
    // From now on each host knows all records, which is the most that its idle loops can meet.
    let start = fleets.each_mut().map(|fleet| restart(&mut fleet.host));
    let page = compare(&apis, |api, sample| {
        let range = SandboxRange {
            after: Some(RecordedFleet::choose_id(&name_record(sample))),
            until: None,
            limit: Some(PAGE),
        };
        api.ask(calls::list_sandbox_range(&range)).map(drop)
    })?;
    eprintln!("watching the idle hosts");
    let idle = measure_idle(fleets, Duration::from_secs(options.idle_seconds))?;
    let mut figures = Map::from_iter([("records".into(), json!(sizes))]);
    for (name, unit, pair) in [
        ("lookup", "ms", lookup),
        ("absent_lookup", "ms", absent),
        ("page", "ms", page),
        ("idle_cpu", "percent", idle),
        ("start", "ms", start),
    ] {
        figures.insert(format!("{name}_{unit}"), json!(pair.map(round)));
        figures.insert(format!("{name}_ratio"), json!(round(pair[1] / pair[0])));
    }
    Ok(figures)
}

/// Returns the median time of a request on each host.
fn compare(apis: &[Api; 2], request: impl Fn(&Api, usize) -> Result<()>) -> Result<[f64; 2]> {
    let mut timings: [Timings; 2] = Default::default();
    for sample in 0..SAMPLES {
        for (api, timings) in apis.iter().zip(&mut timings) {
            timings.measure(|| request(api, sample))?;
        }
    }
    Ok(timings.map(|timings| timings.percentile(50)))
}

/// Returns the milliseconds until a new daemon answers.
fn restart(host: &mut TestHost) -> f64 {
    host.stop();
    let since = Instant::now();
    host.start();
    elapsed_ms(since)
}

/// Returns the CPU time of each daemon with its store node, in percent of one core.
fn measure_idle(fleets: &[RecordedFleet; 2], time: Duration) -> Result<[f64; 2]> {
    let read = || -> Result<[f64; 2]> {
        Ok([
            read_cpu_seconds(&fleets[0].host)?,
            read_cpu_seconds(&fleets[1].host)?,
        ])
    };
    let before = read()?;
    std::thread::sleep(time);
    let after = read()?;
    Ok([0, 1].map(|i| (after[i] - before[i]) / time.as_secs_f64() * 100.0))
}

fn read_cpu_seconds(host: &TestHost) -> Result<f64> {
    const TICKS_PER_SECOND: f64 = 100.0;
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", host.daemon_pid()))?;
    let (_, fields) = stat.rsplit_once(") ").context("no process name")?;
    // The times in user and kernel mode, including those of threads that have ended.
    let times = fields.split(' ').skip(11).take(2).map(str::parse::<f64>);
    Ok(times.sum::<Result<f64, _>>()? / TICKS_PER_SECOND)
}

/// Returns the milliseconds until a new daemon has taken over so many running sandboxes.
fn measure_adoption(running: usize) -> Result<f64> {
    eprintln!("starting {running} sandboxes");
    let mut host = TestHost::new();
    for number in 0..running {
        host.create(&format!("running-{number}"));
    }
    let start_ms = restart(&mut host);
    let sandboxes = host.api().ask(calls::list_sandboxes())?;
    let adopted = sandboxes
        .iter()
        .filter(|s| s.state == SandboxState::Running);
    ensure!(adopted.count() == running, "not all sandboxes were adopted");
    Ok(round(start_ms))
}
