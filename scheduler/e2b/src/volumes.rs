//! E2B's volumes. A volume's id is its name. Its files have routes of their own, which take the
//! volume's token in place of the API key.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Path, Query, Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Json, Router};
use bytes::Bytes;
use futures::TryStreamExt;
use serde::Deserialize;
use serde_json::{Value, json};
use tidepool_host_client::calls;
use tidepool_proto::api::files::FileKind;
use tidepool_proto::api::volumes::{
    ChangeVolume, CreateVolume, VolumeEntry, VolumeInfo, VolumeOperation, VolumePath, VolumeTarget,
};
use tidepool_proto::teams::find_team;

use crate::error::{Code, Error, Result};
use crate::gateway::{Credential, Gateway, find_header, is_same_secret};
use crate::host::generate_id;
use crate::record::{check_volume_name, format_time};

/// E2B's limit and defaults.
const MAX_DEPTH: u32 = 10;
const OWNER: u32 = 9090;
const FILE_MODE: u32 = 0o666;
const DIR_MODE: u32 = 0o777;

type Admitted = Extension<Arc<Gateway>>;

/// The routes of the control API.
pub(crate) fn list_routes() -> Router {
    Router::new()
        .route("/volumes", get(list_volumes).post(create_volume))
        .route("/volumes/{id}", get(show_volume).delete(delete_volume))
}

pub(crate) fn list_content_routes(gateway: &Arc<Gateway>) -> Router<Arc<Gateway>> {
    let of_path = get(describe_path).patch(set_metadata).delete(remove_path);
    Router::new()
        .route("/volumecontent/{id}/path", of_path)
        .route("/volumecontent/{id}/dir", get(list_dir).post(make_dir))
        .route("/volumecontent/{id}/file", get(read_file).put(write_file))
        .route_layer(from_fn_with_state(gateway.clone(), admit_token))
}

#[derive(Deserialize)]
struct NewVolume {
    name: String,
}

async fn create_volume(
    Extension(gateway): Admitted,
    body: Bytes,
) -> Result<(StatusCode, Json<Value>)> {
    let new: NewVolume = serde_json::from_slice(&body).map_err(Error::invalid)?;
    let name = check_volume_name(&new.name)?;
    let call = calls::create_volume(name, &CreateVolume { key: generate_id() });
    match gateway.host.ask(call).await {
        Err(e) if e.code == Code::Conflict => Err(Error::invalid(e.message)),
        made => Ok((StatusCode::CREATED, describe_with_token(&gateway, &made?))),
    }
}

async fn list_volumes(Extension(gateway): Admitted) -> Result<Json<Vec<Value>>> {
    let mut all = gateway.host.ask(calls::list_volumes()).await?;
    // The host shows the API key those of all teams too.
    all.retain(|volume| find_team(&volume.name).is_none());
    let describe = |volume: &VolumeInfo| json!({"volumeID": volume.name, "name": volume.name});
    Ok(Json(all.iter().map(describe).collect()))
}

async fn show_volume(Extension(gateway): Admitted, Path(id): Path<String>) -> Result<Json<Value>> {
    let volume = find_volume(&gateway, &id).await?;
    Ok(describe_with_token(&gateway, &volume))
}

async fn delete_volume(Extension(gateway): Admitted, Path(id): Path<String>) -> Result<StatusCode> {
    let call = calls::remove_volume(check_id(&id)?, true);
    gateway.host.ask(call).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn find_volume(gateway: &Gateway, id: &str) -> Result<VolumeInfo> {
    gateway.host.ask(calls::show_volume(check_id(id)?)).await
}

fn check_id(id: &str) -> Result<&str> {
    check_volume_name(id).map_err(|e| Code::NotFound.because(e.message))
}

/// Without `domain`, an SDK that lacks `E2B_VOLUME_API_URL` would send files to E2B's cloud.
fn describe_with_token(gateway: &Gateway, volume: &VolumeInfo) -> Json<Value> {
    let member = (gateway.team().unwrap_or(""), gateway.token_id());
    Json(json!({
        "volumeID": volume.name,
        "name": volume.name,
        "token": derive_token(gateway, member, &volume.name, volume.created_ms),
        "domain": gateway.config.domain,
    }))
}

/// The team and the id of its token are empty for the API key. The time of the creation tells a
/// volume from an earlier one of its name.
fn derive_token(gateway: &Gateway, (team, id): (&str, &str), name: &str, created: u64) -> String {
    let (purpose, text) = ("tidepool v1 e2b volume", format!("{id} {name} {created}"));
    let secret = gateway.derive_secret_of(Some(team).filter(|t| !t.is_empty()), purpose, &text);
    format!("{team}.{id}.{created}.{secret}")
}

/// Returns the parts of a token that is right for this name.
fn prove_token<'a>(
    gateway: &Gateway,
    name: &str,
    headers: &'a HeaderMap,
) -> Option<(&'a str, &'a str, u64)> {
    let sent = find_header(headers, "Authorization")?.strip_prefix("Bearer ")?;
    let mut parts = sent.split('.');
    let (team, id, created) = (parts.next()?, parts.next()?, parts.next()?.parse().ok()?);
    let right = derive_token(gateway, (team, id), name, created);
    is_same_secret(sent, &right).then_some((team, id, created))
}

async fn admit_token(
    State(mut gateway): State<Arc<Gateway>>,
    Path(name): Path<String>,
    mut request: Request,
    next: Next,
) -> Result<Response> {
    let refuse = || Code::Unauthenticated.because("the volume's token is missing or wrong");
    let proven = prove_token(&gateway, &name, request.headers()).ok_or_else(refuse)?;
    let (is_of_team, id, created_ms) = (!proven.0.is_empty(), proven.1.to_owned(), proven.2);
    if is_of_team {
        let is_charged = true;
        gateway = gateway.admit(Credential::Proven { id, is_charged }).await?;
    }
    if find_volume(&gateway, &name).await?.created_ms != created_ms {
        return Err(refuse());
    }
    if !request.method().is_safe() {
        gateway.check_right_to_write()?;
    }
    request.extensions_mut().insert(gateway);
    Ok(next.run(request).await)
}

fn describe_entry(entry: &VolumeEntry) -> Value {
    let kind = match entry.kind {
        FileKind::File => "file",
        FileKind::Directory => "directory",
        FileKind::Other if entry.link.is_some() => "symlink",
        FileKind::Other => "unknown",
    };
    // The format has no year before 1970 or after 9999.
    let time = format_time(entry.modified_ms.clamp(0, 253_402_300_799_999) as u64);
    let mut described = json!({
        "name": entry.path.rsplit('/').next(), "type": kind, "path": entry.path,
        "size": entry.bytes, "mode": entry.mode, "uid": entry.uid, "gid": entry.gid,
        "atime": time, "mtime": time, "ctime": time,
    });
    if let Some(target) = &entry.link {
        described["target"] = target.as_str().into();
    }
    described
}

async fn describe_path(
    Extension(gateway): Admitted,
    Path(name): Path<String>,
    Query(query): Query<VolumePath>,
) -> Result<Json<Value>> {
    let call = calls::describe_volume_path(&name, &query);
    Ok(Json(describe_entry(&gateway.host.ask(call).await?)))
}

async fn list_dir(
    Extension(gateway): Admitted,
    Path(name): Path<String>,
    Query(query): Query<VolumePath>,
) -> Result<Json<Vec<Value>>> {
    if query.depth > Some(MAX_DEPTH) {
        return Err(Error::invalid(format!("the depth is at most {MAX_DEPTH}")));
    }
    let entries = gateway.host.ask(calls::list_volume_dir(&name, &query));
    Ok(Json(entries.await?.iter().map(describe_entry).collect()))
}

async fn read_file(
    Extension(gateway): Admitted,
    Path(name): Path<String>,
    Query(query): Query<VolumePath>,
) -> Result<Response> {
    let content = gateway.host.ask(calls::read_volume_file(&name, &query));
    let kind = [(header::CONTENT_TYPE, "application/octet-stream")];
    Ok((kind, Body::from_stream(content.await?)).into_response())
}

fn add_defaults(target: VolumeTarget, mode: u32) -> VolumeTarget {
    VolumeTarget {
        mode: target.mode.or(Some(mode)),
        uid: target.uid.or(Some(OWNER)),
        gid: target.gid.or(Some(OWNER)),
        ..target
    }
}

async fn write_file(
    Extension(gateway): Admitted,
    Path(name): Path<String>,
    Query(target): Query<VolumeTarget>,
    content: Body,
) -> Result<(StatusCode, Json<Value>)> {
    let call = calls::write_volume_file(&name, &add_defaults(target, FILE_MODE), Bytes::new());
    let content = content.into_data_stream().map_err(std::io::Error::other);
    let entry = gateway.host.0.upload(&call, content).await?;
    Ok((StatusCode::CREATED, Json(describe_entry(&entry))))
}

/// Sends a change once: its repetition could fail although it is done.
async fn apply_change(
    gateway: &Gateway,
    name: &str,
    op: VolumeOperation,
    target: VolumeTarget,
) -> Result<Json<Option<Value>>> {
    let call = calls::change_volume(name, &ChangeVolume { op, target });
    let entry = gateway.host.ask_once(&call).await?;
    Ok(Json(entry.as_ref().map(describe_entry)))
}

async fn make_dir(
    Extension(gateway): Admitted,
    Path(name): Path<String>,
    Query(target): Query<VolumeTarget>,
) -> Result<(StatusCode, Json<Option<Value>>)> {
    let target = add_defaults(target, DIR_MODE);
    let made = apply_change(&gateway, &name, VolumeOperation::MakeDir, target);
    Ok((StatusCode::CREATED, made.await?))
}

async fn set_metadata(
    Extension(gateway): Admitted,
    Path(name): Path<String>,
    Query(VolumePath { path, .. }): Query<VolumePath>,
    body: Bytes,
) -> Result<Json<Option<Value>>> {
    let wanted: VolumeTarget = serde_json::from_slice(&body).map_err(Error::invalid)?;
    let target = VolumeTarget { path, ..wanted };
    apply_change(&gateway, &name, VolumeOperation::SetMetadata, target).await
}

async fn remove_path(
    Extension(gateway): Admitted,
    Path(name): Path<String>,
    Query(target): Query<VolumeTarget>,
) -> Result<StatusCode> {
    let removed = apply_change(&gateway, &name, VolumeOperation::Remove, target);
    removed.await.map(|_| StatusCode::NO_CONTENT)
}
