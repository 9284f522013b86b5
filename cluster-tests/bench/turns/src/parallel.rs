//! The mode `parallel`: a sampler in a sandbox reads many streams at once, through the proxy and
//! straight from the model, alternately. The default mode reports the ratio too.

use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tidepool_cluster_tests::TestHost;
use tidepool_cluster_tests::agents::ScriptedModel;
use tidepool_cluster_tests::figures::percentile;
use tidepool_cluster_tests::output::{id_of, stdout_of};
use tidepool_model_server::script::Script;
use tidepool_model_server::server::Behavior;
use tidepool_scheduler_core::agents::PROXY_PORT;

use crate::run::STOP;

const STREAMS: usize = 32;
const STREAM_TIME: Duration = Duration::from_secs(2);
pub(crate) const PAIRS: usize = 7;

struct Sample {
    seconds: f64,
    /// The checkpoints at its requests.
    checkpoints: usize,
    unprotected_answers: u64,
}

pub(crate) fn measure_parallel_streams(pairs: usize) -> Result<Value> {
    let host = TestHost::new();
    let model = ScriptedModel::start(Behavior {
        stream_time: STREAM_TIME,
        ..Behavior::new(Script::parse("true"), Duration::ZERO..=Duration::ZERO)
    });
    let (mut ratios, mut samples) = (Vec::new(), Vec::new());
    for _ in 0..pairs {
        ensure!(!STOP.load(Ordering::Relaxed), "interrupted");
        let without = run_sampler(&host, &model, false)?.seconds;
        let with = run_sampler(&host, &model, true)?;
        let seconds = with.seconds;
        eprintln!("{STREAMS} streams: {without:.3} s without, {seconds:.3} s with");
        ratios.push(seconds / without);
        samples.push(with);
    }
    Ok(json!({
        "streams": STREAMS,
        "parallel_ratio": percentile(ratios, 50),
        "checkpoints": percentile(samples.iter().map(|s| s.checkpoints as f64), 50),
        "unprotected_answers": samples.iter().map(|s| s.unprotected_answers).sum::<u64>(),
    }))
}

fn run_sampler(host: &TestHost, model: &ScriptedModel, has_proxy: bool) -> Result<Sample> {
    let mut create = vec!["sandbox", "create", "sampler", "small"];
    let urls = model.options();
    if has_proxy {
        create.push("--agent=other");
        create.extend(urls.iter().map(String::as_str));
    }
    let id = id_of(&host.cli(create).json());
    if !has_proxy {
        // The model itself takes the proxy's port inside the sandbox.
        model.listen_beside(host.processes(&id)[0], PROXY_PORT);
    }
    let (port, streams) = (PROXY_PORT.to_string(), STREAMS.to_string());
    let program = ["python3", "-c", include_str!("sampler.py"), &port, &streams];
    let exec = ["exec", &id, "--checkpoint-every=never", "--"];
    let output = stdout_of(&host.cli(exec.into_iter().chain(program)).json());
    let turns = host.cli(["turn", "list", &id]).stdout;
    let activity = &host.cli(["sandbox", "show", &id]).json()["activity"];
    host.cli(["sandbox", "rm", "--forget", &id]).json();
    Ok(Sample {
        seconds: output
            .trim()
            .parse()
            .context("reading the sampler's time")?,
        checkpoints: turns.matches("(request to").count(),
        unprotected_answers: activity["unprotected_answers"].as_u64().unwrap_or(0),
    })
}
