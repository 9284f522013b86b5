//! The log of a sandbox. Its host answers, or the asked host if it runs nowhere.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Query, State};
use tidepool_proto::api::logs::{LogPage, LogQuery};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::error::Result;
use crate::host::Host;
use crate::host::sandbox_ref::SandboxRef;
use crate::operations::logs;

pub(super) fn list_routes() -> OpenApiRouter<Arc<Host>> {
    OpenApiRouter::new().routes(routes!(read_log))
}

/// Reads the output of a sandbox's commands, and of the processes that they have left behind.
///
/// It does not wake the sandbox. To follow the log, repeat the request with `after` and `wait`.
#[utoipa::path(
    get, path = "/v1/sandboxes/{sandbox}/logs", tag = "commands",
    params(LogQuery), responses((status = 200, body = LogPage)),
)]
async fn read_log(
    State(host): State<Arc<Host>>,
    name: SandboxRef,
    Query(query): Query<LogQuery>,
) -> Result<Json<LogPage>> {
    logs::read_log(&host, &name, &query).await.map(Json)
}
