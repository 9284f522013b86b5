//! The `density` mode: many agents on one host, beside sandboxes that do nothing.

use std::time::Duration;

use anyhow::{Result, anyhow};
use serde_json::Value;
use tidepool_cluster_tests::TestHost;
use tidepool_cluster_tests::agents::{Task, TestAgent};

use crate::overhead::summarize_costs;
use crate::run::{Outcome, REALISTIC, Run, Strategy};

/// The time between the starts of two agents.
const START_GAP: Duration = Duration::from_millis(300);

pub(crate) fn measure_density(active: u64, idle: u64) -> Result<Value> {
    let (host, agent) = (&TestHost::new(), &TestAgent::install("other"));
    eprintln!("creating {idle} idle sandboxes");
    for n in 0..idle {
        host.create(&format!("idle-{n}"));
    }
    eprintln!("running {active} agents");
    let outcomes: Vec<Outcome> = std::thread::scope(|scope| {
        let start = |seed| {
            std::thread::sleep(START_GAP);
            let (strategy, task, latency) = (Strategy::Tidepool, Task::Server, REALISTIC);
            scope.spawn(move || {
                Run {
                    host,
                    agent,
                    strategy,
                    task,
                    latency,
                    seed,
                }
                // `None`: the sandbox is not killed.
                .run(None)
            })
        };
        let runs: Vec<_> = (0..active).map(start).collect();
        let ended = runs.into_iter().map(|run| run.join());
        ended
            .map(|run| run.map_err(|_| anyhow!("a run failed"))?)
            .collect::<Result<_>>()
    })?;
    let mut result = summarize_costs(&outcomes);
    result["active"] = active.into();
    result["idle"] = idle.into();
    result["correct"] = outcomes.iter().filter(|o| o.is_correct).count().into();
    Ok(result)
}
