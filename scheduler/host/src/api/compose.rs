//! The request that reads a Compose project. `api::router` includes this route.

use std::sync::Arc;

use axum::Json;
use tidepool_basics::tasks;
use tidepool_proto::api::compose::{ComposeReading, ReadCompose};
use tokio::sync::Semaphore;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::compose;
use crate::error::{HostError, Result};
use crate::host::Host;

/// The readings that a daemon runs at once. Others wait.
static READING_SLOTS: Semaphore = Semaphore::const_new(4);

pub(super) fn list_routes() -> OpenApiRouter<Arc<Host>> {
    OpenApiRouter::new().routes(routes!(read_compose))
}

/// Reads a Compose project.
///
/// The answer names further files to send, or has the group for a creation. The host reads none of
/// its own files or variables.
#[utoipa::path(
    post, path = "/v1/compose/read", tag = "sandboxes",
    request_body = ReadCompose,
    responses((status = 200, body = ComposeReading)),
)]
async fn read_compose(Json(request): Json<ReadCompose>) -> Result<Json<ComposeReading>> {
    let slot = READING_SLOTS.acquire().await;
    let reading = tasks::spawn_blocking(move || {
        let _held = slot;
        compose::read_project(request)
    });
    let panicked = |_| HostError::failed("the reader of Compose panicked; see the daemon's log");
    reading.await.map_err(panicked)?.map(Json)
}
