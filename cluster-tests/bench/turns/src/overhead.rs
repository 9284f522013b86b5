//! The default mode: runs the same task with and without checkpoints, alternately. Reports the
//! added time, the bytes, and the *exposed* delay: how long answers were held back.

use std::ops::RangeInclusive;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tidepool_cluster_tests::TestHost;
use tidepool_cluster_tests::agents::{Task, TestAgent};
use tidepool_cluster_tests::figures::percentile;

use crate::parallel::{PAIRS, measure_parallel_streams};
use crate::run::{Outcome, REALISTIC, Run};

/// The latency of a fast model.
const FAST: Duration = Duration::from_millis(200);

pub(crate) fn measure_overhead(profile: &str, pairs: u64) -> Result<Value> {
    let agent = TestAgent::install(profile);
    // The fast runs come first, so that the agent's files are in memory for the realistic ones.
    let fast = measure_pairs(&agent, FAST..=FAST, pairs)?;
    let mut result = measure_pairs(&agent, REALISTIC, pairs)?;
    result["agent"] = profile.into();
    result["at_200_ms"] = fast;
    let parallel = measure_parallel_streams(PAIRS)?;
    result["parallel_ratio"] = parallel["parallel_ratio"].clone();
    result["parallel"] = parallel;
    Ok(result)
}

fn measure_pairs(
    agent: &TestAgent,
    latency: RangeInclusive<Duration>,
    pairs: u64,
) -> Result<Value> {
    let host = &TestHost::new();
    let (mut ratios, mut outcomes) = (Vec::new(), Vec::new());
    for seed in 0..pairs {
        let run = |has_checkpoints| {
            let (task, latency) = (Task::Server, latency.clone());
            Run {
                host,
                agent,
                has_checkpoints,
                task,
                latency,
                seed,
            }
            .run()
        };
        let (without, with) = (run(false)?, run(true)?);
        ensure!(without.is_correct && with.is_correct, "the task failed");
        eprintln!(
            "latency {latency:?}: {:.2} s without, {:.2} s with",
            without.seconds, with.seconds
        );
        ratios.push(with.seconds / without.seconds);
        outcomes.push(with);
    }
    let mut result = summarize_costs(&outcomes);
    // The whole time with checkpoints over that without: 1.0 means that they added nothing.
    result["added_time_ratio"] = percentile(ratios, 50).into();
    Ok(result)
}

/// Returns quantiles of the exposed delays. Also returns the bytes captured and sent, each as the
/// median ratio to the bytes of a full checkpoint at every turn.
fn summarize_costs(outcomes: &[Outcome]) -> Value {
    let delays = || outcomes.iter().flat_map(|o| o.exposed_ms.clone());
    let share = |bytes: fn(&Outcome) -> u64| {
        percentile(
            outcomes
                .iter()
                .map(|o| bytes(o) as f64 / o.full_bytes as f64),
            50,
        )
    };
    json!({
        "answers": delays().count(),
        "unprotected_answers": outcomes.iter().map(|o| o.unprotected_answers).sum::<u64>(),
        "exposed_ms_p50": percentile(delays(), 50),
        "exposed_ms_p99": percentile(delays(), 99),
        "sent_ratio_no_dedup": share(|o| o.captured_bytes),
        "sent_ratio": share(|o| o.sent_bytes),
    })
}
