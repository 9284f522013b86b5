//! Requests about the services of a group. `inside.rs` includes these routes.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State};
use tidepool_basics::tasks;
use tidepool_proto::api::groups::ServiceStatus;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::error::Result;
use crate::host::Host;
use crate::host::sandbox_ref::SandboxRef;
use crate::operations::groups::requests::{self, ChosenService};

type WithHost = State<Arc<Host>>;

pub(super) fn list_routes() -> OpenApiRouter<Arc<Host>> {
    OpenApiRouter::new()
        .routes(routes!(list_services))
        .routes(routes!(stop_service))
        .routes(routes!(start_service))
}

/// Lists the services of a group, with the state and the last output of their programs.
///
/// The list of another sandbox is empty.
#[utoipa::path(
    get, path = "/v1/sandboxes/{sandbox}/services", tag = "sandboxes",
    responses((status = 200, body = Vec<ServiceStatus>)),
)]
async fn list_services(
    State(host): WithHost,
    name: SandboxRef,
) -> Result<Json<Vec<ServiceStatus>>> {
    requests::list_services(&host, &name).await.map(Json)
}

/// Stops one service of a group, as one turn.
///
/// Its program gets the stop signal. After the grace period, all its processes are killed. The
/// other services go on, and commands and file requests can still enter this one.
#[utoipa::path(
    post, path = "/v1/sandboxes/{sandbox}/services/{service}/stop", tag = "sandboxes",
    responses((status = 200, body = ServiceStatus)),
)]
async fn stop_service(
    State(host): WithHost,
    name: SandboxRef,
    Path((_, service)): Path<(String, String)>,
) -> Result<Json<ServiceStatus>> {
    let sandbox = host.sandboxes.find(&name)?;
    // In a task: a client that leaves must not cut the turn short.
    let stop = async move {
        ChosenService::find(&host, &sandbox, &service)
            .await?
            .stop()
            .await
    };
    tasks::spawn(stop).await?.map(Json)
}

/// Starts the program of one service again, as one turn.
///
/// A program that runs stays as it is. The request does not wait for a health check.
#[utoipa::path(
    post, path = "/v1/sandboxes/{sandbox}/services/{service}/start", tag = "sandboxes",
    responses((status = 200, body = ServiceStatus)),
)]
async fn start_service(
    State(host): WithHost,
    name: SandboxRef,
    Path((_, service)): Path<(String, String)>,
) -> Result<Json<ServiceStatus>> {
    let sandbox = host.sandboxes.find(&name)?;
    let start = async move {
        ChosenService::find(&host, &sandbox, &service)
            .await?
            .start()
            .await
    };
    tasks::spawn(start).await?.map(Json)
}
