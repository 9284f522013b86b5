//! The control API's handlers that connect to, pause and kill a sandbox, and set its time-out.

use axum::Json;
use axum::http::StatusCode;
use serde::Deserialize;
use serde_json::Value;

use crate::control::documents::{Options, describe_sandbox};
use crate::error::{Code, Result};
use crate::record::{Phase, compute_end_ms};
use crate::sandbox::Sandbox;

#[derive(Deserialize)]
pub(super) struct Timeout {
    /// In seconds from now. `None` means five minutes.
    timeout: Option<u32>,
}

#[derive(Deserialize)]
pub(super) struct NoOptions {}

pub(super) async fn connect_sandbox(
    sandbox: Sandbox,
    Options(Timeout { timeout }): Options<Timeout>,
) -> Result<(StatusCode, Json<Value>)> {
    // The status tells the client whether the sandbox ran already (200) or had to resume (201).
    let status = match sandbox.read_record().await?.phase {
        Phase::Running => StatusCode::OK,
        _ => StatusCode::CREATED,
    };
    let record = sandbox.resume(timeout).await?;
    let limits = sandbox.read_info().await?.limits;
    Ok((status, Json(describe_sandbox(&sandbox, &record, limits))))
}

pub(super) async fn pause_sandbox(sandbox: Sandbox, _: Options<NoOptions>) -> Result<StatusCode> {
    sandbox.pause().await?;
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
