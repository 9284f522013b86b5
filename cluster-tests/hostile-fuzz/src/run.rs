//! One run of the fuzzer, for `main.rs`: alternates between phases in which the hostile sandboxes
//! attack ("rage") and phases in which they are paused.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use serde_json::{Value, json};
use tempfile::TempDir;
use tidepool_cluster_tests::TestHost;
use tidepool_cluster_tests::random::Random;

use crate::context::{Context, Phase};
use crate::hostile::Hostile;
use crate::latency::{Comparison, Samples};
use crate::neighbour::{Neighbour, TURNS};
use crate::watch::HostWatch;

const HOSTILE_SANDBOXES: usize = 3;
/// Size of the separate file system for the daemon's state. Filling it harms no other program.
const DISK_MIB: u64 = 12 << 10;
const QUIET_TIME: Duration = Duration::from_secs(8);
const RAGING_TIME: Duration = Duration::from_secs(16);
/// Pause between two looks at the host.
const WATCH_PAUSE: Duration = Duration::from_secs(1);

/// The options of a run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Plan {
    pub(crate) seed: u64,
    pub(crate) minutes: u64,
    /// How many times longer the neighbour's turns may take beside raging sandboxes.
    pub(crate) max_ratio: f64,
    pub(crate) verbose: bool,
    pub(crate) damage: Option<Damage>,
}

/// Damage done on purpose, to show that the fuzzer sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Damage {
    /// A file of the host is changed.
    Host,
    /// Files of the neighbour are changed.
    Neighbour,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct FinalCounts {
    pub(crate) attacks: u64,
    pub(crate) turns: u64,
    pub(crate) restores: u64,
}

/// The result of a run.
#[derive(Clone, Debug)]
pub(crate) struct Report {
    pub(crate) findings: Vec<String>,
    pub(crate) counts: FinalCounts,
    pub(crate) neighbour: Vec<Comparison>,
}

impl Report {
    pub(crate) fn to_json(&self, plan: &Plan) -> Value {
        let ratios = self.neighbour.iter().map(Comparison::median_ratio);
        let neighbour: Vec<Value> = self.neighbour.iter().map(|c| c.to_json()).collect();
        json!({
            "seed": plan.seed,
            "minutes": plan.minutes,
            "hostile_operations": self.counts.attacks,
            "turns": self.counts.turns,
            "restores": self.counts.restores,
            "findings": self.findings,
            "neighbour": neighbour,
            "ratio": ratios.fold(0.0, f64::max),
        })
    }
}

/// Runs a plan on a daemon of its own.
pub(crate) fn run(plan: &Plan) -> Result<Report> {
    eprintln!("seed {}, {} min", plan.seed, plan.minutes);
    let program = prepare_program()?;
    let mut watch = HostWatch::start(program.path())?;
    let host = TestHost::with_disk(DISK_MIB);
    let context = Context::new(&host, program.path(), plan.verbose);
    let mut random = Random::new(plan.seed);
    let mut phases = Phases {
        context: &context,
        quiet: Default::default(),
        raging: Default::default(),
    };
    std::thread::scope(|scope| {
        for number in 0..HOSTILE_SANDBOXES {
            let hostile = Hostile::new(&context, number, random.number());
            scope.spawn(|| hostile.run());
        }
        scope.spawn(|| {
            while context.phase() != Phase::Over {
                watch.check(&context);
                std::thread::sleep(WATCH_PAUSE);
            }
        });
        if let Err(e) = phases.run(plan, random.number()) {
            context.report(format!("{e:#}"));
        }
        context.set_phase(Phase::Over);
    });
    watch.check_end(&context);
    let neighbour = phases.compare();
    for comparison in neighbour.iter().filter(|c| c.exceeds(plan.max_ratio)) {
        context.report(format!("the neighbour is slowed down: {comparison}"));
    }
    let findings = context.take_findings();
    if !findings.is_empty() {
        let log = format!("/var/tmp/hostile-fuzz-{}.log", plan.seed);
        fs::write(&log, host.log()).with_context(|| format!("cannot write {log}"))?;
        eprintln!(
            "the daemon's log is in {log}; --seed {} repeats the choices",
            plan.seed
        );
    }
    let count = |counter: &std::sync::atomic::AtomicU64| counter.load(Ordering::Relaxed);
    Ok(Report {
        findings,
        counts: FinalCounts {
            attacks: count(&context.counts.attacks),
            turns: count(&context.counts.turns),
            restores: count(&context.counts.restores),
        },
        neighbour,
    })
}

/// Copies this program to a directory that all sandboxes mount.
fn prepare_program() -> Result<TempDir> {
    let dir = tempfile::Builder::new()
        .prefix("tp-hostile-")
        .tempdir_in("/var/tmp")?;
    fs::copy(std::env::current_exe()?, dir.path().join("fuzz"))?;
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755))?;
    Ok(dir)
}

/// The neighbour's times in both kinds of phases, for each kind of turn.
struct Phases<'a> {
    context: &'a Context<'a>,
    quiet: [Samples; TURNS.len()],
    raging: [Samples; TURNS.len()],
}

impl Phases<'_> {
    /// Alternates between the phases until the end of the plan. An error is a finding.
    fn run(&mut self, plan: &Plan, seed: u64) -> Result<()> {
        let context = self.context;
        let end = Instant::now() + Duration::from_secs(60 * plan.minutes);
        let mut neighbour = Neighbour::create(context, seed)?;
        match plan.damage {
            Some(Damage::Host) => fs::write(context.program_dir.join("planted"), "")?,
            Some(Damage::Neighbour) => neighbour.damage_files()?,
            None => {}
        }
        while Instant::now() < end && !context.is_ending() {
            let until = Instant::now() + QUIET_TIME;
            measure(&mut neighbour, &mut self.quiet, || {
                Instant::now() < until && !context.is_ending()
            })?;
            context.set_phase(Phase::Raging);
            let until = Instant::now() + RAGING_TIME;
            measure(&mut neighbour, &mut self.raging, || {
                Instant::now() < until && !context.is_ending()
            })?;
            neighbour.restore()?;
            context.set_phase(Phase::Quiet);
            // Turns count as raging until each hostile sandbox has finished its step and paused.
            measure(&mut neighbour, &mut self.raging, || {
                context.count_raging() > 0
            })?;
            // Their unwritten data must not disturb the quiet phase.
            rustix::fs::sync();
            self.print_progress();
        }
        Ok(())
    }

    fn compare(&self) -> Vec<Comparison> {
        let both = self.quiet.iter().zip(&self.raging);
        let named = TURNS.iter().zip(both);
        named
            .map(|((_, name), (quiet, raging))| Comparison::new(name, quiet, raging))
            .collect()
    }

    fn print_progress(&self) {
        for comparison in self.compare() {
            eprintln!("{comparison}");
        }
    }
}

/// Runs turns of all kinds while `goes_on` holds.
fn measure(
    neighbour: &mut Neighbour<'_>,
    samples: &mut [Samples; TURNS.len()],
    goes_on: impl Fn() -> bool,
) -> Result<()> {
    while goes_on() {
        for ((turn, _), samples) in TURNS.iter().zip(samples.iter_mut()) {
            samples.push(neighbour.run_turn(*turn)?);
        }
    }
    Ok(())
}
