//! Helpers of all modes of the bench: times in milliseconds, and running a command as a turn.

use std::time::Instant;

use anyhow::{Result, ensure};
use tidepool_cluster_tests::api::Api;
use tidepool_cluster_tests::figures::percentile;
use tidepool_proto::api::ExecRequest;
use tidepool_proto::turn::ExitStatus;

#[derive(Default)]
pub(crate) struct Timings(pub(crate) Vec<f64>);

impl Timings {
    pub(crate) fn measure<T>(&mut self, work: impl FnOnce() -> T) -> T {
        let since = Instant::now();
        let result = work();
        self.0.push(elapsed_ms(since));
        result
    }

    pub(crate) fn percentile(&self, percent: usize) -> f64 {
        percentile(self.0.iter().copied(), percent)
    }
}

pub(crate) fn elapsed_ms(since: Instant) -> f64 {
    since.elapsed().as_secs_f64() * 1000.0
}

/// Runs a command that must succeed. Returns its stdout once its turn is committed.
pub(crate) fn run_turn(api: &Api, sandbox: &str, argv: &[&str]) -> Result<String> {
    let request = ExecRequest {
        argv: argv.iter().map(|a| (*a).into()).collect(),
        ..ExecRequest::default()
    };
    let answer = api.exec(sandbox, &request)?;
    ensure!(
        answer.status == ExitStatus::Code(0),
        "{argv:?}: {}",
        String::from_utf8_lossy(&answer.stderr)
    );
    Ok(String::from_utf8(answer.stdout)?)
}
