//! Runs many seeds on several threads. Without `stop`, the threads do not affect the summary.
//!
//! The program and `tests/seeds.rs` call [`run`].

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use tidepool_store_state_machine::bugs::{self, Bug};

use crate::checker::Stats;
use crate::rng::hash;
use crate::world::{Config, Outcome, World};

/// The seeds to run, and the parameters of their worlds.
#[derive(Debug, Clone)]
pub struct Plan {
    pub seeds: Range<u64>,
    /// The number of nodes at the start. Without a value it is three or five, by seed.
    pub nodes: Option<u64>,
    /// Whether the stores mend themselves. Without a value, half of them do.
    pub mends: Option<bool>,
    pub steps: u64,
    pub trace: bool,
    /// A deliberate bug, to test the checker.
    pub bug: Option<Bug>,
    /// Start no further seeds after the first violation.
    pub stop: bool,
    pub threads: usize,
}

/// The sum of all outcomes.
#[derive(Debug, Clone, Default, serde::Serialize)]
pub struct Summary {
    pub seeds: u64,
    pub steps: u64,
    pub violations: u64,
    pub trace_hash: String,
    /// Simulated hours.
    pub hours: f64,
    #[serde(rename = "done")]
    pub finished_operations: u64,
    pub checked: BTreeMap<String, u64>,
    pub faults: BTreeMap<&'static str, u64>,
}

thread_local! {
    static PANIC_MESSAGE: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Stores panic messages for the report instead of printing them.
pub fn capture_panics() {
    std::panic::set_hook(Box::new(|info| {
        PANIC_MESSAGE.set(Some(info.to_string()));
    }));
}

/// Runs one seed. A panic of the tested code counts as a violation.
pub fn run_seed(cfg: Config, bug: Option<Bug>) -> Outcome {
    let seed = cfg.seed;
    if !bugs::arm(bug) {
        return failed_outcome(
            seed,
            "this build cannot arm bugs; build with --features bugs".into(),
        );
    }
    let result = catch_unwind(AssertUnwindSafe(|| World::new(cfg).run()));
    bugs::arm(None);
    result.unwrap_or_else(|_| {
        let reason = PANIC_MESSAGE.take().unwrap_or_else(|| "no message".into());
        failed_outcome(seed, format!("panic: {}", reason.replace('\n', " ")))
    })
}

fn failed_outcome(seed: u64, violation: String) -> Outcome {
    Outcome {
        seed,
        steps: 0,
        time_ms: 0,
        violation: Some(violation),
        trace_hash: 0,
        stats: Stats::default(),
        faults: BTreeMap::new(),
        finished_operations: 0,
    }
}

/// Runs all seeds of a plan and calls `on_outcome` for each as it ends.
#[expect(
    clippy::disallowed_methods,
    reason = "each seed runs on one thread, by itself"
)]
pub fn run(plan: &Plan, on_outcome: impl Fn(&Outcome) + Sync) -> Summary {
    let next = AtomicU64::new(plan.seeds.start);
    let stop = AtomicBool::new(false);
    let outcomes = Mutex::new(BTreeMap::new());
    std::thread::scope(|scope| {
        for _ in 0..plan.threads.max(1) {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if !plan.seeds.contains(&seed) {
                        return;
                    }
                    let cfg = Config {
                        seed,
                        nodes: plan.nodes.unwrap_or(3 + seed % 2 * 2),
                        mends: plan.mends.unwrap_or(seed % 8 >= 4),
                        steps: plan.steps,
                        trace: plan.trace,
                    };
                    let outcome = run_seed(cfg, plan.bug);
                    on_outcome(&outcome);
                    if outcome.violation.is_some() && plan.stop {
                        stop.store(true, Ordering::Relaxed);
                    }
                    if let Ok(mut all) = outcomes.lock() {
                        all.insert(seed, outcome);
                    }
                }
            });
        }
    });
    let outcomes = outcomes.into_inner().unwrap_or_default();
    summarize(outcomes.into_values())
}

fn summarize(outcomes: impl Iterator<Item = Outcome>) -> Summary {
    let mut summary = Summary::default();
    let mut trace = 0;
    let mut time_ms = 0;
    for outcome in outcomes {
        summary.seeds += 1;
        summary.steps += outcome.steps;
        summary.violations += u64::from(outcome.violation.is_some());
        summary.finished_operations += outcome.finished_operations;
        time_ms += outcome.time_ms;
        trace = hash(trace, &outcome.trace_hash.to_le_bytes());
        for (kind, n) in outcome.faults {
            *summary.faults.entry(kind).or_default() += n;
        }
        if let Ok(serde_json::Value::Object(stats)) = serde_json::to_value(outcome.stats) {
            for (name, n) in stats {
                *summary.checked.entry(name).or_default() += n.as_u64().unwrap_or(0);
            }
        }
    }
    // Milliseconds to hours, rounded to two decimals.
    summary.hours = (time_ms as f64 / 36_000.0).round() / 100.0;
    summary.trace_hash = format!("{trace:016x}");
    summary
}
