//! The `rollouts` mode, the pattern of reinforcement learning: forks one checkpoint many times, and
//! runs a different step in each fork. A *path* is the list of steps that a sandbox has taken.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use clap::Args;
use serde_json::{Value, json};
use tidepool_cluster_tests::api::{Api, calls};
use tidepool_cluster_tests::figures::round;
use tidepool_cluster_tests::{Fleet, TestHost};
use tidepool_proto::api::ForkRequest;

use crate::timing::{Timings, elapsed_ms, run_turn};

const HOSTS: usize = 2;
/// Holds random memory. Each step rewrites 1 MB of it, writes a file, and tells the path so far.
const WORLD: &str = r#"
import os, sys
memory = [os.urandom(1_000_000) for _ in range(int(sys.argv[1]))]
path = ["start"]
os.mkfifo("/step"), os.mkfifo("/path")
if os.fork(): os._exit(0)
while True:
    with open("/step") as step: path.append(step.read().strip())
    memory[int(path[-1]) % len(memory)] = os.urandom(1_000_000)
    with open("/result", "wb") as result: result.write(os.urandom(100_000))
    with open("/path", "w") as answer: answer.write(" ".join(path))
"#;

#[derive(Debug, Args)]
pub(crate) struct Options {
    #[arg(long, default_value_t = 32)]
    forks: usize,
    /// Memory of the sandbox's process in MB. Each fork needs as much.
    #[arg(long, default_value_t = 500)]
    memory_mb: u64,
}

/// One fork, with times in milliseconds.
struct Rollout {
    fork_ms: f64,
    /// The first command, with the commit of the memory that it changed.
    step_ms: f64,
    /// From the start of all forks to the answer of this command.
    answered_ms: f64,
    memory_bytes: u64,
}

pub(crate) fn measure(options: &Options) -> Result<Value> {
    let needed_mb = (options.forks as u64 + 6) * options.memory_mb;
    let free_mb = read_bytes("/proc/meminfo", "MemAvailable:").unwrap_or(0) / 1_000_000;
    ensure!(
        needed_mb < free_mb,
        "this needs {needed_mb} MB of memory, {free_mb} are free"
    );
    let fleet = Fleet::new(HOSTS);
    let first = fleet.host(0);
    let read_store = |name: &str| {
        first.cli(["status"]).json()["store"][name]
            .as_u64()
            .context("no size in the status")
    };
    let image_bytes = read_store("chunk_bytes")?;
    first.create("world");
    let start = ["python3", "-c", WORLD, &options.memory_mb.to_string()];
    run_turn(&Api::new(first.socket())?, "world", &start)?;
    let shown = first.cli(["sandbox", "show", "world"]).json();
    let checkpoint = shown["checkpoint"].as_str().context("no checkpoint")?;
    // A running parent's host would make all forks. The checkpoint outlives this removal.
    first.cli(["sandbox", "rm", "world"]).json();
    let parent_bytes = read_store("chunk_bytes")?;

    // As in `fork --count`, each host makes one fork at a time.
    let since = Instant::now();
    let rollouts = std::thread::scope(|scope| {
        let workers: [_; HOSTS] = std::array::from_fn(|i| {
            let (host, numbers) = (fleet.host(i), (i..options.forks).step_by(HOSTS));
            scope.spawn(move || {
                Vec::from_iter(numbers.map(|n| roll_out(host, checkpoint, n, since)))
            })
        });
        let results = workers
            .into_iter()
            .flat_map(|worker| worker.join().expect("it does not panic"));
        results.collect::<Result<Vec<_>>>()
    })?;
    let times = |of: fn(&Rollout) -> f64| Timings(rollouts.iter().map(of).collect());
    let mb = |bytes: u64| round(bytes as f64 / 1e6);
    Ok(json!({
        "forks": rollouts.len(),
        "fork_ms_p50": times(|r| r.fork_ms).percentile(50),
        "step_ms_p50": times(|r| r.step_ms).percentile(50),
        "first_answer_ms_min": times(|r| r.answered_ms).percentile(0),
        "first_answer_ms_p50": times(|r| r.answered_ms).percentile(50),
        "first_answer_ms_max": times(|r| r.answered_ms).percentile(100),
        "parent_unique_mb": mb(parent_bytes - image_bytes),
        "forks_unique_mb": mb(read_store("chunk_bytes")? - parent_bytes),
        "logical_mb": mb(read_store("logical_bytes")?),
        "forks_memory_mb": mb(rollouts.iter().map(|r| r.memory_bytes).sum()),
    }))
}

fn roll_out(host: &TestHost, checkpoint: &str, n: usize, since: Instant) -> Result<Rollout> {
    let (api, name) = (Api::new(host.socket())?, format!("fork-{n}"));
    let request = ForkRequest {
        name: name.clone(),
        checkpoint: Some(checkpoint.into()),
        host: Some(format!("host-{}", n % HOSTS)),
        ..ForkRequest::default()
    };
    let began_ms = elapsed_ms(since);
    let fork = api.ask(calls::fork_sandbox("world", &request))?;
    let forked_ms = elapsed_ms(since);
    let path = run_turn(
        &api,
        &name,
        &["sh", "-c", &format!("echo {n} >/step; cat /path")],
    )?;
    let answered_ms = elapsed_ms(since);
    ensure!(
        path == format!("start {n}"),
        "{name} took the path {path:?}"
    );
    let pids = host.processes(&fork.sandbox.id.to_string());
    ensure!(!pids.is_empty(), "{name} runs on another host");
    eprintln!(
        "{name} on {} answered after {answered_ms:.0} ms",
        fork.sandbox.host.unwrap_or_default()
    );
    let memory = pids
        .iter()
        .filter_map(|pid| read_bytes(&format!("/proc/{pid}/smaps_rollup"), "Pss:"));
    Ok(Rollout {
        fork_ms: forked_ms - began_ms,
        step_ms: answered_ms - forked_ms,
        answered_ms,
        memory_bytes: memory.sum(),
    })
}

/// Reads a size from a table in `/proc`.
fn read_bytes(file: &str, label: &str) -> Option<u64> {
    let table = std::fs::read_to_string(file).ok()?;
    let line = table.lines().find_map(|line| line.strip_prefix(label))?;
    Some(line.split_whitespace().next()?.parse::<u64>().ok()? << 10)
}
