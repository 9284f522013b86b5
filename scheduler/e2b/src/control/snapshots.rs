//! The control API's handlers for snapshots. A snapshot is a fork that never runs, so it outlives
//! its sandbox and shares its bytes.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::Response;
use serde::Deserialize;
use serde_json::{Value, json};
use tidepool_host_client::calls;
use tidepool_proto::api::ForkRequest;

use crate::control::documents::{Options, Page};
use crate::error::{Code, Result};
use crate::gateway::Gateway;
use crate::host::generate_id;
use crate::record::{Phase, Record, now_ms};
use crate::sandbox::Sandbox;

#[derive(Deserialize)]
pub(super) struct NewSnapshot {
    name: Option<String>,
}

#[derive(Deserialize)]
pub(super) struct Filter {
    #[serde(rename = "sandboxID")]
    sandbox: Option<String>,
    name: Option<String>,
}

pub(super) async fn create_snapshot(
    sandbox: Sandbox,
    Options(NewSnapshot { name }): Options<NewSnapshot>,
) -> Result<(StatusCode, Json<Value>)> {
    let record = Record {
        phase: Phase::Snapshot,
        template: sandbox.id.clone(),
        name,
        started_ms: now_ms(),
        ..sandbox.read_record().await?
    };
    let fork = ForkRequest {
        name: format!("{}-snapshot", generate_id()),
        // `None` forks the present state.
        checkpoint: None,
        stopped: true,
        files_only: false,
        annotation: record.encode(),
        key: generate_id(),
    };
    let call = calls::fork_sandbox(&sandbox.id, &fork);
    sandbox.gateway.host.ask(call).await?;
    Ok((
        StatusCode::CREATED,
        Json(describe_snapshot(&fork.name, &record)),
    ))
}

pub(super) async fn list_snapshots(
    State(gateway): State<Arc<Gateway>>,
    Query(filter): Query<Filter>,
    Query(page): Query<Page>,
) -> Result<Response> {
    let mut records = gateway.list_records().await?;
    records.retain(|(id, record)| {
        // Without a name in the filter, every snapshot matches by its own id.
        is_snapshot_called(filter.name.as_ref().unwrap_or(id), id, record)
            && filter
                .sandbox
                .as_ref()
                .is_none_or(|of| *of == record.template)
    });
    Ok(page.answer(records, describe_snapshot))
}

pub(super) async fn delete_snapshot(
    State(gateway): State<Arc<Gateway>>,
    Path(which): Path<String>,
) -> Result<StatusCode> {
    let (snapshot, _) = find_snapshot(&gateway, &which).await?;
    snapshot.change_phase(|_| Some(Phase::Killed)).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Finds the newest snapshot whose id or name is `which`.
pub(super) async fn find_snapshot(
    gateway: &Arc<Gateway>,
    which: &str,
) -> Result<(Sandbox, Record)> {
    let mut records = gateway.list_records().await?.into_iter();
    match records.find(|(id, record)| is_snapshot_called(which, id, record)) {
        Some((id, record)) => Ok((Sandbox::new(gateway, &id)?, record)),
        None => Err(Code::NotFound.because(format!(
            "there is no template {which:?}; `tidepool image import` makes one, as does a snapshot"
        ))),
    }
}

fn is_snapshot_called(which: &str, id: &str, record: &Record) -> bool {
    record.phase == Phase::Snapshot && (id == which || record.name.as_deref() == Some(which))
}

fn describe_snapshot(id: &str, record: &Record) -> Value {
    json!({"snapshotID": id, "names": record.name.as_slice()})
}
