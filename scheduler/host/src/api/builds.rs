//! Requests that build images. `api::router` includes these routes.

use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::{Query, State};
use axum::response::Response;
use tidepool_proto::api::*;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::actor::Actor;
use super::responses::{BYTES, LINES, stream_events};
use crate::builds;
use crate::error::Result;
use crate::host::Host;

type WithHost = State<Arc<Host>>;

pub(super) fn list_routes() -> OpenApiRouter<Arc<Host>> {
    OpenApiRouter::new()
        .routes(routes!(build_image))
        .routes(routes!(show_context))
        .routes(routes!(upload_context))
        .routes(routes!(prune_builds))
}

/// Builds an image.
///
/// The build ends if its client disconnects. Its finished steps stay in the cache.
#[utoipa::path(
    post, path = "/v1/builds", tag = "images",
    request_body = BuildImage,
    responses((status = 200, body = BuildEvent, content_type = LINES)),
)]
async fn build_image(
    State(host): WithHost,
    actor: Actor,
    Json(request): Json<BuildImage>,
) -> Result<Response> {
    let team = actor.member_of.clone();
    let describe = move |image: &ImageInfo| {
        let event = actor.did("image.built", format!("built the image {}", image.name));
        event.concerning("image", &image.name)
    };
    builds::start_build(host, team, request, describe).map(stream_events)
}

/// Shows an uploaded context.
#[utoipa::path(
    get, path = "/v1/builds/context", tag = "images",
    params(ContextKey), responses((status = 200, body = ImageInfo)),
)]
async fn show_context(
    State(host): WithHost,
    actor: Actor,
    Query(ContextKey { key }): Query<ContextKey>,
) -> Result<Json<ImageInfo>> {
    builds::show_context(&host, actor.team(), &key)
        .await
        .map(Json)
}

/// Stores a tar with the files that builds copy from.
///
/// The tar may be compressed. If the key has a context already, that one stays.
#[utoipa::path(
    put, path = "/v1/builds/context", tag = "images",
    params(ContextKey), request_body(content = String, content_type = BYTES),
    responses((status = 200, body = ImageInfo)),
)]
async fn upload_context(
    State(host): WithHost,
    actor: Actor,
    Query(ContextKey { key }): Query<ContextKey>,
    archive: Body,
) -> Result<Json<ImageInfo>> {
    builds::upload_context(&host, actor.team(), &key, archive)
        .await
        .map(Json)
}

/// Removes old entries of the build cache.
#[utoipa::path(
    post, path = "/v1/builds/prune", tag = "images",
    request_body = PruneBuilds, responses((status = 200, body = PrunedBuilds)),
)]
async fn prune_builds(
    State(host): WithHost,
    actor: Actor,
    Json(request): Json<PruneBuilds>,
) -> Result<Json<PrunedBuilds>> {
    builds::prune_builds(&host, actor.team(), &request)
        .await
        .map(Json)
}
