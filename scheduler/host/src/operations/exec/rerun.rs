//! Runs a command again whose result is journaled, but whose checkpoint was lost with its sandbox.
//! `operations/restore/` calls this before it opens the sandbox to commands.

use std::time::Duration;

use tidepool_fs::NullSink;
use tidepool_proto::ErrorReason;
use tidepool_proto::api::ExecRequest;
use tidepool_proto::mask::Disturbance;
use tidepool_proto::turn::{ExecResult, RequestDigest, TurnRecord};
use tidepool_runtime::{InitClient, JobEvent, JobRequest, SandboxError};

use super::request::{job_request, spawn_job};
use crate::error::{HostError, Result};
use crate::host::Host;
use crate::key::{FILE_JOB_PREFIX, generate_key};
use crate::metrics::METRICS;
use crate::sandbox::commands::MAX_COMMAND;
use crate::sandbox::copy::SandboxCopy;
use crate::sandbox::{Sandbox, TurnState, shorten};
use crate::store::output::{CommandOutput, OutputSpool};
use crate::turn::command::exit_status;

/// A command that takes longer is killed, which counts as another result.
const MAX_TIME: Duration = Duration::from_secs(180);

/// Runs the command of `turn`, the newest one, and commits the checkpoint that it lacked. Notes in
/// the sandbox whether the result differs.
pub(crate) async fn rerun_command(
    host: &Host,
    sandbox: &Sandbox,
    state: &mut TurnState,
    turn: &TurnRecord,
    request: &ExecRequest,
) -> Result<()> {
    let running = sandbox.running_here(state)?;
    let variables = Vec::from_iter(running.egress.iter().flat_map(|e| e.list_variables()));
    let init = (SandboxCopy::of(running).enter(request.service.as_deref())).init;
    let ledger = (running.ledger()).inspect(|ledger| ledger.resume_command(&turn.key));
    // Init enforces `MAX_TIME`, but is frozen while this host has no lease.
    let ran = tokio::select! {
        ran = run_job(host, &init, request, &variables) => ran?,
        lost = host.wait_for_lost_lease() => return Err(lost),
        () = tokio::time::sleep(MAX_TIME * 2) => {
            return Err(HostError::failed("the command does not end"));
        }
    };
    let difference = match (&ran, &turn.result) {
        (Outcome::Ended(again), Some(first)) => describe_difference(first, again),
        (Outcome::Refused(why), _) => Some(format!("it could not start: {why:.200}")),
        (Outcome::Ended(_), None) => return Err(HostError::failed("the turn has no result")),
    };
    if let Some(ledger) = ledger {
        let has_succeeded = matches!(&ran, Outcome::Ended(again) if again.status.shell_code() == 0);
        ledger.end_command(&turn.key, has_succeeded);
    }
    METRICS.reruns.inc();
    let (name, number) = (&sandbox.record.name, turn.turn);
    tracing::info!(sandbox = %name, turn = %number, ?difference, "ran a journaled command again");
    let second_run = Disturbance::SecondRun {
        command: &format!("turn {number}"),
        difference: difference.as_deref(),
    };
    sandbox.note_incident(host, state, second_run.judge());
    if let Some(difference) = difference {
        METRICS.diverged_reruns.inc();
        let command = shorten(&turn.command, MAX_COMMAND);
        state.untold_divergence = Some(format!(
            "turn {number} ({command}) ran again after a restore, and {difference}"
        ));
    }
    state.unsaved = Some(number);
    sandbox
        .turns(host)
        .take_deferred_checkpoint(state, None)
        .await
}

enum Outcome {
    Ended(ExecResult),
    /// Init could not start the program, for this reason.
    Refused(String),
}

async fn run_job(
    host: &Host,
    init: &InitClient,
    request: &ExecRequest,
    variables: &[Vec<u8>],
) -> Result<Outcome> {
    // Like a file job it has no turn of its own.
    let id = generate_key(FILE_JOB_PREFIX);
    let max_ms = MAX_TIME.as_millis() as u64;
    let job = JobRequest {
        job: id.clone(),
        timeout_ms: Some(request.timeout_ms.map_or(max_ms, |ms| ms.min(max_ms))),
        ..job_request(request)
    };
    let mut job = match spawn_job(init, job, variables).await {
        Err(SandboxError::Refused { text, .. }) => return Ok(Outcome::Refused(text)),
        job => job?,
    };
    let spool = || {
        OutputSpool::new(
            host.state.root().to_owned(),
            host.limits.count_reserved_disk(),
        )
    };
    let (mut stdout, mut stderr) = (spool(), spool());
    let status = loop {
        match job.events.recv().await {
            Some(JobEvent::Stdout { offset, data }) => stdout.push(offset, &data),
            Some(JobEvent::Stderr { offset, data }) => stderr.push(offset, &data),
            Some(JobEvent::Lost { .. } | JobEvent::Refused(_)) => {}
            Some(JobEvent::Exited {
                status, timed_out, ..
            }) => break exit_status(status, timed_out),
            Some(JobEvent::Disconnected(_)) | None => {
                let text = "the sandbox ended meanwhile";
                return Err(HostError::unavailable(ErrorReason::Interrupted, text));
            }
        }
    };
    init.forget(&id).await?;
    let output = CommandOutput {
        status,
        // Results are compared without their digests.
        request: RequestDigest([0; 32]),
        stdout,
        stderr,
        order: Default::default(),
    };
    let result = output.into_result(&host.store.key, NullSink).await?;
    Ok(Outcome::Ended(result))
}

/// Returns `None` if the caller of the first run would have got the same from the second.
fn describe_difference(first: &ExecResult, again: &ExecResult) -> Option<String> {
    let mut differences = Vec::new();
    if first.status != again.status {
        let (was, is) = (first.status.shell_code(), again.status.shell_code());
        differences.push(format!("its status is {is} instead of {was}"));
    }
    if first.stdout != again.stdout {
        differences.push("its stdout differs".to_owned());
    }
    if first.stderr != again.stderr {
        differences.push("its stderr differs".to_owned());
    }
    (!differences.is_empty()).then(|| differences.join(", "))
}
