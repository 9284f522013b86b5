//! The control API's handlers that connect to, pause and kill a sandbox, and set its time-out.

use axum::Json;
use axum::http::StatusCode;
use serde::Deserialize;
use serde_json::Value;

use crate::control::documents::{Options, count_cpus, describe_sandbox};
use crate::error::{Code, Error, Result};
use crate::record::{Phase, compute_end_ms};
use crate::sandbox::Sandbox;

#[derive(Deserialize)]
pub(super) struct Timeout {
    /// In seconds from now. `None` means five minutes.
    timeout: Option<u32>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Connect {
    timeout: Option<u32>,
    /// With `false`, a paused sandbox starts from its files.
    memory: Option<bool>,
    cpu_count: Option<usize>,
}

#[derive(Deserialize)]
pub(super) struct Pause {
    /// With `false`, the pause keeps only the files.
    memory: Option<bool>,
}

pub(super) async fn connect_sandbox(
    sandbox: Sandbox,
    Options(connect): Options<Connect>,
) -> Result<(StatusCode, Json<Value>)> {
    // The status tells the client whether the sandbox ran already (200) or had to resume (201).
    let status = match sandbox.read_record().await?.phase {
        Phase::Running => StatusCode::OK,
        _ => StatusCode::CREATED,
    };
    let limits = sandbox.read_info().await?.limits;
    // A sandbox without a limit has all CPUs, which is as many as any host can give.
    let has_other_limit = |count| limits.cpu_millis.is_some() && count != count_cpus(limits);
    if connect.cpu_count.is_some_and(has_other_limit) {
        return Err(Error::not_offered("another cpuCount than a sandbox has"));
    }
    let record = match connect.memory {
        Some(false) => sandbox.resume_without_memory(connect.timeout).await?,
        _ => sandbox.resume(connect.timeout).await?,
    };
    Ok((status, Json(describe_sandbox(&sandbox, &record, limits))))
}

pub(super) async fn pause_sandbox(
    sandbox: Sandbox,
    Options(Pause { memory }): Options<Pause>,
) -> Result<StatusCode> {
    sandbox.pause(memory != Some(false)).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) async fn kill_sandbox(sandbox: Sandbox) -> Result<StatusCode> {
    // Fails for a snapshot, and for a sandbox that is killed already.
    sandbox.read_record().await?;
    sandbox.change_phase(|_| Some(Phase::Killed)).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) async fn set_timeout(
    sandbox: Sandbox,
    Options(Timeout { timeout }): Options<Timeout>,
) -> Result<StatusCode> {
    let set = sandbox.update_record(|record| {
        if record.phase != Phase::Running {
            return Err(sandbox.describe_absence(Code::NotFound));
        }
        record.end_ms = compute_end_ms(timeout);
        Ok(())
    });
    set.await?;
    Ok(StatusCode::NO_CONTENT)
}
