//! Requests about single images. `api::router` includes these routes; any host answers them.

use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::response::Response;
use tidepool_proto::api::{Event, ImageInfo, PullImage, TagImage, UploadImage};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::actor::Actor;
use super::responses::{BYTES, LINES, stream_work};
use crate::clock::now_ms;
use crate::error::Result;
use crate::host::Host;

type WithHost = State<Arc<Host>>;

pub(super) fn list_routes() -> OpenApiRouter<Arc<Host>> {
    OpenApiRouter::new()
        .routes(routes!(show_image))
        .routes(routes!(upload_image))
        .routes(routes!(remove_image))
        .routes(routes!(pull_image))
        .routes(routes!(tag_image))
}

/// Shows an image. It never pulls one.
#[utoipa::path(
    get, path = "/v1/images/{image}", tag = "images",
    responses((status = 200, body = ImageInfo)),
)]
async fn show_image(State(host): WithHost, Path(name): Path<String>) -> Result<Json<ImageInfo>> {
    host.images.find_image(&name).await.map(Json)
}

/// Imports the tar in the request's body.
///
/// It holds a root file system, an OCI layout or the output of `docker save`.
#[utoipa::path(
    put, path = "/v1/images/{image}", tag = "images",
    params(UploadImage), request_body(content = String, content_type = BYTES),
    responses((status = 200, body = Event<ImageInfo>, content_type = LINES)),
)]
async fn upload_image(
    State(host): WithHost,
    Path(name): Path<String>,
    actor: Actor,
    Query(options): Query<UploadImage>,
    content: Body,
) -> Result<Response> {
    let archive = host.images.receive_archive(&name, options, content).await?;
    Ok(stream_work(|report| async move {
        let image = host.images.import_archive(archive, report).await?;
        Ok(record_event(&host, &actor, "imported", image).await)
    }))
}

/// Removes the name of an image, and returns the image. Its sandboxes keep it.
#[utoipa::path(
    delete, path = "/v1/images/{image}", tag = "images",
    responses((status = 200, body = ImageInfo)),
)]
async fn remove_image(
    State(host): WithHost,
    actor: Actor,
    Path(name): Path<String>,
) -> Result<Json<ImageInfo>> {
    let image = host.images.remove_image(&name).await?;
    Ok(Json(record_event(&host, &actor, "removed", image).await))
}

/// Pulls an image from its registry.
///
/// Layers that the cluster has are not fetched. If the name has another image, it moves.
#[utoipa::path(
    post, path = "/v1/images/{image}/pull", tag = "images",
    request_body = PullImage,
    responses((status = 200, body = Event<ImageInfo>, content_type = LINES)),
)]
async fn pull_image(
    State(host): WithHost,
    Path(name): Path<String>,
    actor: Actor,
    Json(request): Json<PullImage>,
) -> Response {
    stream_work(|report| async move {
        let since_ms = now_ms();
        let image = host.images.pull_image(&name, request, &report).await?;
        // A harness may ask for its image before each of its sandboxes.
        if image.created_ms < since_ms {
            return Ok(image);
        }
        Ok(record_event(&host, &actor, "pulled", image).await)
    })
}

/// Gives an image a further name.
#[utoipa::path(
    post, path = "/v1/images/{image}/tag", tag = "images",
    request_body = TagImage, responses((status = 200, body = ImageInfo)),
)]
async fn tag_image(
    State(host): WithHost,
    Path(name): Path<String>,
    actor: Actor,
    Json(request): Json<TagImage>,
) -> Result<Json<ImageInfo>> {
    let image = host.images.tag_image(&name, request).await?;
    Ok(Json(record_event(&host, &actor, "tagged", image).await))
}

async fn record_event(host: &Host, actor: &Actor, verb: &str, image: ImageInfo) -> ImageInfo {
    let message = format!("{verb} the image {}", image.name);
    let event = actor.did(&format!("image.{verb}"), message);
    host.events
        .record(event.concerning("image", &image.name))
        .await;
    image
}
