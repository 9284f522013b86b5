//! Requests of monitors and load balancers. `api::router` includes all these routes, and
//! `--metrics-listen` serves those that need no credentials.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::header;
use axum::response::IntoResponse;
use tidepool_proto::ErrorReason;
use tidepool_proto::api::health::Health;
use tidepool_store_node::monitor::OPEN_METRICS;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::daemon::Daemon;
use crate::error::{HostError, Result};

type WithDaemon = State<Arc<Daemon>>;

pub(super) fn list_routes() -> OpenApiRouter<Arc<Daemon>> {
    list_open_routes().routes(routes!(read_health))
}

/// The routes whose responses name no sandbox and no host.
pub(super) fn list_open_routes() -> OpenApiRouter<Arc<Daemon>> {
    OpenApiRouter::new()
        .routes(routes!(read_metrics))
        .routes(routes!(check_liveness))
        .routes(routes!(check_readiness))
}

/// Lists the conditions of the cluster, each with its remedy.
///
/// Its cost does not grow with the cluster. The conditions of other machines are up to 15 s old.
#[utoipa::path(
    get, path = "/v1/health", tag = "monitoring",
    responses((status = 200, body = Health)),
)]
async fn read_health(State(daemon): WithDaemon) -> Json<Health> {
    Json(daemon.health.read_health().await)
}

/// Returns the metrics of this host and its store node, for Prometheus.
#[utoipa::path(
    get, path = "/metrics", tag = "hosts",
    responses((status = 200, body = String, content_type = "application/openmetrics-text")),
)]
async fn read_metrics(State(daemon): WithDaemon) -> impl IntoResponse {
    let text = daemon.health.encode_metrics().await;
    ([(header::CONTENT_TYPE, OPEN_METRICS)], text)
}

/// Answers `ok` while the daemon runs, whatever the state of its cluster.
#[utoipa::path(
    get, path = "/healthz", tag = "monitoring",
    responses((status = 200, body = String, content_type = "text/plain")),
)]
async fn check_liveness() -> &'static str {
    "ok\n"
}

/// Answers `ok` if this host should get requests.
///
/// The status is 503 while the host has no lease, cannot reach its store, or is draining.
#[utoipa::path(
    get, path = "/readyz", tag = "monitoring",
    responses((status = 200, body = String, content_type = "text/plain")),
)]
async fn check_readiness(State(daemon): WithDaemon) -> Result<&'static str> {
    match daemon.health.find_unreadiness().await {
        None => Ok("ok\n"),
        Some(why) => Err(HostError::unavailable(ErrorReason::HostUnavailable, why)),
    }
}
