//! The `recovery` mode: four strategies of recovery on the same tasks, each task with one kill.

use std::time::Duration;

use anyhow::Result;
use serde_json::{Value, json};
use tidepool_cluster_tests::TestHost;
use tidepool_cluster_tests::agents::{Task, TestAgent};
use tidepool_cluster_tests::figures::percentile;
use tidepool_cluster_tests::random::Random;

use crate::run::{Kill, Outcome, Run, Strategy};

const LATENCY: Duration = Duration::from_millis(500);
const TASKS: [Task; 2] = [Task::Files, Task::Server];

pub(crate) fn compare_strategies(tasks: u64) -> Result<Value> {
    let agent = &TestAgent::install("other");
    let run = |host: &TestHost, strategy, seed: u64, kill| {
        let (task, latency) = (TASKS[seed as usize % TASKS.len()], LATENCY..=LATENCY);
        Run {
            host,
            agent,
            strategy,
            task,
            latency,
            seed,
        }
        .run(kill)
    };
    let host = TestHost::new();
    let fault_free = (0..TASKS.len() as u64).map(|seed| run(&host, Strategy::ChatOnly, seed, None));
    let fault_free: Vec<Outcome> = fault_free.collect::<Result<_>>()?;
    let mut result = json!({});
    for (name, strategy) in [
        ("chat_only", Strategy::ChatOnly),
        ("files_only", Strategy::FilesOnly),
        ("full_every_turn", Strategy::FullEveryTurn),
        ("tidepool", Strategy::Tidepool),
    ] {
        // A store of its own, so that no strategy finds the chunks of another.
        let host = TestHost::new();
        let outcomes = (0..tasks).map(|seed| run(&host, strategy, seed, Some(choose_kill(seed))));
        let outcomes: Vec<Outcome> = outcomes.collect::<Result<_>>()?;
        // The seeds cycle through `TASKS`, so each run meets the fault-free run of its own task.
        let pairs = outcomes.iter().zip(fault_free.iter().cycle());
        let bytes = outcomes.iter().map(|o| match strategy {
            Strategy::ChatOnly => 0.0,
            Strategy::FullEveryTurn => o.full_bytes as f64,
            Strategy::FilesOnly | Strategy::Tidepool => o.sent_bytes as f64,
        });
        result[name] = json!({
            "tasks": tasks,
            "correct": outcomes.iter().filter(|o| o.is_correct).count(),
            "time_ratio": percentile(pairs.map(|(o, free)| o.seconds / free.seconds), 50),
            "bytes": percentile(bytes, 50),
        });
        eprintln!("{name}: {}", result[name]);
    }
    Ok(result)
}

/// Chooses a moment at which the model thinks or the tool runs.
fn choose_kill(seed: u64) -> Kill {
    let mut random = Random::new(seed);
    Kill {
        step: random.below(Task::STEPS as u64) as usize,
        delay: Duration::from_millis(random.below(800)),
    }
}
