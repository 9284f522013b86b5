//! Requests about volumes and their files. `api::router` includes these routes. Any host answers
//! them, but the host of a volume's writer changes its files.

use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, Query, Request, State};
use axum::http::header;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use tidepool_basics::tasks;
use tidepool_proto::api::volumes::{
    ChangeVolume, CreateVolume, RemoveVolumeQuery, VolumeEntry, VolumeInfo, VolumePath,
    VolumeTarget,
};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::actor::Actor;
use super::responses::BYTES;
use super::sleep::keep_awake;
use crate::cluster::forwarding::forward_to_running;
use crate::error::Result;
use crate::host::Host;
use crate::host::sandbox_ref::SandboxRef;
use crate::operations::volume_files;
use crate::volumes::Volumes;

type WithHost = State<Arc<Host>>;

pub(super) fn list_own_routes() -> OpenApiRouter<Arc<Host>> {
    OpenApiRouter::new()
        .routes(routes!(list_volumes))
        .routes(routes!(create_volume))
        .routes(routes!(show_volume))
        .routes(routes!(remove_volume))
        .routes(routes!(describe_volume_path))
        .routes(routes!(list_volume_dir))
        .routes(routes!(read_volume_file))
}

pub(super) fn list_changing_routes() -> OpenApiRouter<Arc<Host>> {
    OpenApiRouter::new()
        .routes(routes!(write_volume_file))
        .routes(routes!(change_volume))
}

/// Returns all routes, with the way to a volume's writer.
pub(super) fn build_router(host: &Arc<Host>) -> OpenApiRouter<Arc<Host>> {
    list_changing_routes()
        .route_layer(from_fn_with_state(host.clone(), wake_writer))
        .route_layer(from_fn_with_state(host.clone(), forward_to_writer))
        .merge(list_own_routes())
}

async fn name_writer(host: &Host, volume: &str) -> Result<Option<SandboxRef>> {
    let writer = Volumes(&host.store).show(volume).await?.writer;
    Ok(writer.map(|writer| writer.id.into()))
}

async fn forward_to_writer(
    State(host): WithHost,
    Path(name): Path<String>,
    request: Request,
    next: Next,
) -> Result<Response> {
    match name_writer(&host, &name).await? {
        Some(sandbox) => forward_to_running(State(host), sandbox, request, next).await,
        None => Ok(next.run(request).await),
    }
}

async fn wake_writer(
    State(host): WithHost,
    Path(name): Path<String>,
    request: Request,
    next: Next,
) -> Result<Response> {
    match name_writer(&host, &name).await? {
        Some(sandbox) => keep_awake(State(host), sandbox, request, next).await,
        None => Ok(next.run(request).await),
    }
}

/// Lists the volumes by name.
#[utoipa::path(
    get, path = "/v1/volumes", tag = "volumes",
    responses((status = 200, body = Vec<VolumeInfo>)),
)]
async fn list_volumes(State(host): WithHost, actor: Actor) -> Result<Json<Vec<VolumeInfo>>> {
    Volumes(&host.store).list(actor.team()).await.map(Json)
}

/// Creates an empty volume.
#[utoipa::path(
    post, path = "/v1/volumes/{volume}", tag = "volumes",
    request_body = CreateVolume, responses((status = 200, body = VolumeInfo)),
)]
async fn create_volume(
    State(host): WithHost,
    actor: Actor,
    Path(name): Path<String>,
    Json(request): Json<CreateVolume>,
) -> Result<Json<VolumeInfo>> {
    let info = Volumes(&host.store).create(&name, &request.key).await?;
    record_event(&host, &actor, "created", &info).await;
    Ok(Json(info))
}

/// Shows a volume.
#[utoipa::path(
    get, path = "/v1/volumes/{volume}", tag = "volumes",
    responses((status = 200, body = VolumeInfo)),
)]
async fn show_volume(State(host): WithHost, Path(name): Path<String>) -> Result<Json<VolumeInfo>> {
    Volumes(&host.store).show(&name).await.map(Json)
}

/// Removes a volume with its files, and returns the volume.
///
/// Sandboxes that read it keep their files.
#[utoipa::path(
    delete, path = "/v1/volumes/{volume}", tag = "volumes",
    params(RemoveVolumeQuery), responses((status = 200, body = VolumeInfo)),
)]
async fn remove_volume(
    State(host): WithHost,
    actor: Actor,
    Path(name): Path<String>,
    Query(query): Query<RemoveVolumeQuery>,
) -> Result<Json<VolumeInfo>> {
    // In a task: a client that goes away must not leave the name blocked.
    let removal = async move {
        let info = Volumes(&host.store).remove(&name, query.force).await?;
        record_event(&host, &actor, "removed", &info).await;
        Ok(Json(info))
    };
    tasks::spawn(removal).await?
}

async fn record_event(host: &Host, actor: &Actor, verb: &str, volume: &VolumeInfo) {
    let name = &volume.name;
    let event = actor.did(
        &format!("volume.{verb}"),
        format!("{verb} the volume {name}"),
    );
    let event = event.concerning("volume", name);
    let once = format!("{name} {}", volume.created_ms);
    host.events.record(event.once_for(once)).await;
}

/// Describes a file of a volume.
#[utoipa::path(
    get, path = "/v1/volumes/{volume}/files/stat", tag = "volumes",
    params(VolumePath), responses((status = 200, body = VolumeEntry)),
)]
async fn describe_volume_path(
    State(host): WithHost,
    Path(name): Path<String>,
    Query(query): Query<VolumePath>,
) -> Result<Json<VolumeEntry>> {
    let found = Volumes(&host.store).describe_path(&name, &query.path);
    found.await.map(Json)
}

/// Lists a directory of a volume, sorted by path.
#[utoipa::path(
    get, path = "/v1/volumes/{volume}/files/list", tag = "volumes",
    params(VolumePath), responses((status = 200, body = Vec<VolumeEntry>)),
)]
async fn list_volume_dir(
    State(host): WithHost,
    Path(name): Path<String>,
    Query(query): Query<VolumePath>,
) -> Result<Json<Vec<VolumeEntry>>> {
    Volumes(&host.store).list_dir(&name, &query).await.map(Json)
}

/// Reads a file of a volume, as its writer has last committed it.
///
/// A failure midway breaks the connection.
#[utoipa::path(
    get, path = "/v1/volumes/{volume}/files/content", tag = "volumes",
    params(VolumePath), responses((status = 200, body = String, content_type = BYTES)),
)]
async fn read_volume_file(
    State(host): WithHost,
    Path(name): Path<String>,
    Query(query): Query<VolumePath>,
) -> Result<Response> {
    let content = Volumes(&host.store).read_file(&name, &query.path).await?;
    Ok(([(header::CONTENT_TYPE, BYTES)], content).into_response())
}

/// Writes a file of a volume.
///
/// If the volume has a writer, this is a turn of that sandbox, which must not be stopped or paused.
#[utoipa::path(
    put, path = "/v1/volumes/{volume}/files/content", tag = "volumes",
    params(VolumeTarget), request_body(content = String, content_type = BYTES),
    responses((status = 200, body = VolumeEntry)),
)]
async fn write_volume_file(
    State(host): WithHost,
    Path(name): Path<String>,
    Query(target): Query<VolumeTarget>,
    content: Body,
) -> Result<Json<Option<VolumeEntry>>> {
    let written = volume_files::write_file(host, name, target, content);
    tasks::spawn(written).await?.map(Json)
}

/// Makes a directory in a volume, sets the mode and owner of an entry, or removes it.
///
/// If the volume has a writer, this is a turn of that sandbox. The response is `null` after a
/// removal.
#[utoipa::path(
    post, path = "/v1/volumes/{volume}/files", tag = "volumes",
    request_body = ChangeVolume, responses((status = 200, body = Option<VolumeEntry>)),
)]
async fn change_volume(
    State(host): WithHost,
    Path(name): Path<String>,
    Json(change): Json<ChangeVolume>,
) -> Result<Json<Option<VolumeEntry>>> {
    let changed = volume_files::change_file(host, name, change);
    tasks::spawn(changed).await?.map(Json)
}
