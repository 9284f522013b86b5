//! Requests for summaries and pages, whose responses stay small in any cluster. The console is
//! built on them. They read the store, so the asked host answers itself.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, Query, State};
use tidepool_proto::TurnNo;
use tidepool_proto::api::changes::*;
use tidepool_proto::api::overview::{ForkRange, Overview, OverviewRange, Relatives};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::actor::Actor;
use crate::error::Result;
use crate::host::sandbox_ref::SandboxRef;
use crate::host::{Host, overview};
use crate::operations::present::Access;
use crate::operations::{changes, patch, relatives, turn_output};

type WithHost = State<Arc<Host>>;

pub(super) fn list_routes() -> OpenApiRouter<Arc<Host>> {
    OpenApiRouter::new()
        .routes(routes!(read_overview))
        .routes(routes!(list_relatives))
        .routes(routes!(list_changed_paths))
        .routes(routes!(list_changed_lines))
        .routes(routes!(make_patch))
        .routes(routes!(read_turn_output))
}

/// Sums up the sandboxes of all hosts, and searches them by name or host.
///
/// Sandboxes that run nowhere may appear and disappear up to 15 seconds late.
#[utoipa::path(
    get, path = "/v1/overview", tag = "sandboxes",
    params(OverviewRange), responses((status = 200, body = Overview)),
)]
async fn read_overview(
    State(host): WithHost,
    actor: Actor,
    Query(range): Query<OverviewRange>,
) -> Result<Json<Overview>> {
    overview::read_overview(&host, actor.team(), &range)
        .await
        .map(Json)
}

/// Lists the ancestors of a sandbox, and a page of its forks.
///
/// Forks that other hosts have made may appear up to 15 seconds late.
#[utoipa::path(
    get, path = "/v1/sandboxes/{sandbox}/relatives", tag = "checkpoints",
    params(ForkRange), responses((status = 200, body = Relatives)),
)]
async fn list_relatives(
    State(host): WithHost,
    name: SandboxRef,
    actor: Actor,
    Query(range): Query<ForkRange>,
) -> Result<Json<Relatives>> {
    let listed = relatives::list_relatives(&host, actor.team(), &name, &range);
    listed.await.map(Json)
}

/// Lists a page of the paths that processes see differently in two checkpoints.
///
/// Unlike `diff`, it includes the image: an edited file of the image is modified, not added. A new
/// modification time alone is no change.
#[utoipa::path(
    get, path = "/v1/sandboxes/{sandbox}/changes", tag = "checkpoints",
    params(ChangeRange), responses((status = 200, body = ChangePage)),
)]
async fn list_changed_paths(
    State(host): WithHost,
    name: SandboxRef,
    Query(range): Query<ChangeRange>,
) -> Result<Json<ChangePage>> {
    let listed = changes::list_changed_paths(&host, &name, range);
    listed.await.map(Json)
}

/// Lists a page of the lines in which a file differs between two checkpoints.
///
/// A symbolic link has its target as its only line.
#[utoipa::path(
    get, path = "/v1/sandboxes/{sandbox}/changes/lines", tag = "checkpoints",
    params(LineRange), responses((status = 200, body = LinePage)),
)]
async fn list_changed_lines(
    State(host): WithHost,
    name: SandboxRef,
    Query(range): Query<LineRange>,
) -> Result<Json<LinePage>> {
    let listed = changes::list_changed_lines(&host, &name, range);
    listed.await.map(Json)
}

/// Makes a patch between two checkpoints, which `git apply` takes.
///
/// It includes the files of the image, and leaves out everything named `.git`. Of a file's mode, it
/// keeps only whether the owner may execute the file.
#[utoipa::path(
    get, path = "/v1/sandboxes/{sandbox}/patch", tag = "checkpoints",
    params(PatchQuery), responses((status = 200, body = Patch)),
)]
async fn make_patch(
    State(host): WithHost,
    name: SandboxRef,
    access: Access,
    Query(query): Query<PatchQuery>,
) -> Result<Json<Patch>> {
    patch::make_patch(&host, &name, query, access)
        .await
        .map(Json)
}

/// Reads a page of the output of a turn's command.
#[utoipa::path(
    get, path = "/v1/sandboxes/{sandbox}/turns/{turn}/output", tag = "checkpoints",
    params(OutputRange), responses((status = 200, body = OutputPage)),
)]
async fn read_turn_output(
    State(host): WithHost,
    name: SandboxRef,
    Path((_, turn)): Path<(String, u64)>,
    Query(range): Query<OutputRange>,
) -> Result<Json<OutputPage>> {
    let read = turn_output::read_turn_output(&host, &name, TurnNo(turn), &range);
    read.await.map(Json)
}
