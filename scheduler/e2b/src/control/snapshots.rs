//! The control API's handlers for snapshots. A snapshot is a fork that never runs, so it outlives
//! its sandbox and shares its bytes.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Extension, Path, Query};
use axum::http::StatusCode;
use axum::response::Response;
use serde::Deserialize;
use serde_json::{Value, json};
use tidepool_host_client::calls;
use tidepool_proto::api::ForkRequest;
use tidepool_proto::api::space::UsageKind;

use crate::control::documents::{Options, Page};
use crate::error::{Code, Error, Result, allow};
use crate::gateway::{Gateway, check_image_name};
use crate::host::generate_id;
use crate::record::{Phase, Record, now_ms, strip_default_tag};
use crate::sandbox::Sandbox;
use crate::templates;

#[derive(Deserialize)]
pub(super) struct NewSnapshot {
    name: Option<String>,
    /// With `false`, the snapshot has only the files.
    memory: Option<bool>,
}

#[derive(Deserialize)]
pub(super) struct Filter {
    #[serde(rename = "sandboxID")]
    sandbox: Option<String>,
    name: Option<String>,
}

pub(super) async fn create_snapshot(
    sandbox: Sandbox,
    Options(NewSnapshot { name, memory }): Options<NewSnapshot>,
) -> Result<(StatusCode, Json<Value>)> {
    let replaced = match &name {
        Some(name) => list_called(&sandbox.gateway, name).await?,
        None => Vec::new(),
    };
    let record = Record {
        phase: Phase::Snapshot,
        template: sandbox.id.clone(),
        name,
        inherited_id: (replaced.first()).map(|(id, old)| find_public_id(id, old).to_owned()),
        started_ms: now_ms(),
        ..sandbox.read_record().await?
    };
    let fork = ForkRequest {
        name: format!("{}-snapshot", generate_id()),
        // `None` forks the present state.
        checkpoint: None,
        stopped: true,
        files_only: memory == Some(false),
        verify: false,
        cpu_millis: None,
        isolation: None,
        egress: None,
        writes: None,
        host: None,
        annotation: record.encode(),
        key: generate_id(),
    };
    let call = calls::fork_sandbox(&sandbox.id, &fork);
    sandbox.gateway.host.ask(call).await?;
    remove_snapshots(&sandbox.gateway, replaced).await?;
    Ok((
        StatusCode::CREATED,
        Json(describe_snapshot(&fork.name, &record)),
    ))
}

pub(super) async fn list_snapshots(
    Extension(gateway): Extension<Arc<Gateway>>,
    Query(filter): Query<Filter>,
    Query(page): Query<Page>,
) -> Result<Response> {
    let records = gateway.list_records(|id, record| {
        // Without a name in the filter, every snapshot matches by its own id.
        is_snapshot_called(filter.name.as_deref().unwrap_or(id), id, record)
            && filter
                .sandbox
                .as_ref()
                .is_none_or(|of| *of == record.template)
    });
    Ok(page.answer(records.await?, describe_snapshot))
}

pub(super) async fn delete_snapshot(
    Extension(gateway): Extension<Arc<Gateway>>,
    Path(which): Path<String>,
) -> Result<StatusCode> {
    if templates::delete_template(&gateway, &which).await? {
        return Ok(StatusCode::NO_CONTENT);
    }
    let snapshots = match read_snapshot(&gateway, strip_default_tag(&which)).await? {
        // Only a snapshot with a name can have a successor that has inherited its id.
        Some(found) if found.1.name.is_none() => vec![found],
        _ => list_called(&gateway, &which).await?,
    };
    if snapshots.is_empty() {
        return Err(describe_missing_template(&which));
    }
    remove_snapshots(&gateway, snapshots).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn remove_snapshots(gateway: &Arc<Gateway>, snapshots: Vec<(String, Record)>) -> Result<()> {
    for (id, _) in snapshots {
        let snapshot = Sandbox::new(gateway, &id)?;
        let removed = snapshot.change_phase(|_| Some(Phase::Killed));
        allow(Code::NotFound, removed.await)?;
    }
    Ok(())
}

/// Lists the snapshots whose id or name is `which`, newest first. Requests that came at the same
/// time, or to an older release, may have left several.
async fn list_called(gateway: &Gateway, which: &str) -> Result<Vec<(String, Record)>> {
    let mut records = Vec::new();
    for id in gateway.look_up_snapshots(which).await? {
        records.extend(read_snapshot(gateway, &id).await?);
    }
    records.sort_by(|(a, of_a), (b, of_b)| (of_b.started_ms, b).cmp(&(of_a.started_ms, a)));
    Ok(records)
}

/// Reads a snapshot by its own id, which needs no index.
async fn read_snapshot(gateway: &Gateway, id: &str) -> Result<Option<(String, Record)>> {
    let is_id = UsageKind::of_gateway_name(id) == Some(UsageKind::Snapshots);
    if !is_id || check_image_name(id).is_err() {
        return Ok(None);
    }
    let read = gateway.host.ask(calls::read_annotation(id)).await;
    let record = allow(Code::NotFound, read)?.and_then(|found| Record::decode(&found.text));
    let snapshot = record.filter(|record| record.phase == Phase::Snapshot);
    Ok(snapshot.map(|record| (id.to_owned(), record)))
}

/// Finds the newest snapshot whose id or name is `which`.
pub(super) async fn find_snapshot(
    gateway: &Arc<Gateway>,
    which: &str,
) -> Result<(Sandbox, Record)> {
    let newest = match read_snapshot(gateway, strip_default_tag(which)).await? {
        None => list_called(gateway, which).await?.into_iter().next(),
        found => found,
    };
    let (id, record) = newest.ok_or_else(|| describe_missing_template(which))?;
    Ok((Sandbox::new(gateway, &id)?, record))
}

fn describe_missing_template(which: &str) -> Error {
    Code::NotFound.because(format!(
        "there is no template {which:?}; make a template with `Template.build`, or name a snapshot \
         or an image. A team sees only its own images, and images that an operator has shared"
    ))
}

fn is_snapshot_called(which: &str, id: &str, record: &Record) -> bool {
    (record.list_snapshot_names(id)).any(|name| name == strip_default_tag(which))
}

fn find_public_id<'a>(id: &'a str, record: &'a Record) -> &'a str {
    record.inherited_id.as_deref().unwrap_or(id)
}

fn describe_snapshot(id: &str, record: &Record) -> Value {
    json!({"snapshotID": find_public_id(id, record), "names": record.name.as_slice()})
}
