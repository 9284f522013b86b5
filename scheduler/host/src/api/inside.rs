//! Requests that reach into a running sandbox: its files, ports and background commands.
//! `api::router` includes these routes.

use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, Query, Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use tidepool_basics::tasks;
use tidepool_host_client::REPLAYED;
use tidepool_proto::api::files::{ChangeFiles, FileEvent, FileInfo, FileQuery};
use tidepool_proto::api::groups::ServiceQuery;
use tidepool_proto::api::{
    EmptyResult, JobInfo, Resize, SandboxState, SandboxUsage, SendInput, StopQuery,
};
use tidepool_runtime::{INIT_PORT, INIT_PORTS_OF_GROUP};
use tidepool_scheduler_core::agents::PROXY_PORT;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::actor::Actor;
use super::responses::{BYTES, Done, LINES, upgrade_to_tunnel};
use crate::error::{HostError, Result, chain};
use crate::host::Host;
use crate::host::sandbox_ref::SandboxRef;
use crate::operations::files::{Changed, Files};
use crate::operations::{background, lifecycle};
use crate::sandbox::file_job::FileResult;
use crate::sandbox::members::find_member;

type WithHost = State<Arc<Host>>;

pub(super) fn list_routes() -> OpenApiRouter<Arc<Host>> {
    OpenApiRouter::new()
        .routes(routes!(change_files))
        .routes(routes!(read_file))
        .routes(routes!(write_file))
        .routes(routes!(describe_path))
        .routes(routes!(list_dir))
        .routes(routes!(watch_dir))
        .routes(routes!(open_port))
        .routes(routes!(list_jobs))
        .routes(routes!(send_input))
        .routes(routes!(resize_terminal))
        .merge(super::services::list_routes())
}

/// The routes that wake no sandbox, and do not wait until a host has memory for it.
pub(super) fn list_quiet_routes() -> OpenApiRouter<Arc<Host>> {
    OpenApiRouter::new()
        .routes(routes!(read_usage))
        .routes(routes!(stop_sandbox))
}

fn find_files(host: Arc<Host>, name: &SandboxRef, query: &FileQuery) -> Result<Files> {
    let (user, service) = (query.user.clone(), query.service.as_deref());
    Files::new(host, name, user, query.as_root, service)
}

impl<T: Serialize> IntoResponse for Changed<T> {
    fn into_response(self) -> Response {
        ([(REPLAYED, self.is_replayed.to_string())], Json(self.file)).into_response()
    }
}

/// Runs a file request in a task of its own, so that a client that leaves cuts no turn short.
async fn answer_files<T: IntoResponse + Send + 'static>(
    work: impl Future<Output = FileResult<T>> + Send + 'static,
) -> Result<Response> {
    let answer = tasks::spawn(work).await?.map_err(|e| {
        let status = StatusCode::from_u16(e.kind.http_status()).expect("a valid status");
        (status, Json(e))
    });
    Ok(answer.into_response())
}

/// Reads a file, or a directory as a tar.
///
/// A failure midway breaks the connection.
#[utoipa::path(
    get, path = "/v1/sandboxes/{sandbox}/files/content", tag = "files and ports",
    params(FileQuery), responses((status = 200, body = String, content_type = BYTES)),
)]
async fn read_file(
    State(host): WithHost,
    name: SandboxRef,
    Query(query): Query<FileQuery>,
) -> Result<Response> {
    let files = find_files(host, &name, &query)?;
    answer_files(async move {
        Ok((
            [(header::CONTENT_TYPE, BYTES)],
            files.read_content(&query).await?,
        ))
    })
    .await
}

/// Describes a file.
#[utoipa::path(
    get, path = "/v1/sandboxes/{sandbox}/files/stat", tag = "files and ports",
    params(FileQuery), responses((status = 200, body = FileInfo)),
)]
async fn describe_path(
    State(host): WithHost,
    name: SandboxRef,
    Query(query): Query<FileQuery>,
) -> Result<Response> {
    let files = find_files(host, &name, &query)?;
    answer_files(async move { files.describe_path(&query.path).await.map(Json) }).await
}

/// Lists a directory, sorted by path.
#[utoipa::path(
    get, path = "/v1/sandboxes/{sandbox}/files/list", tag = "files and ports",
    params(FileQuery), responses((status = 200, body = Vec<FileInfo>)),
)]
async fn list_dir(
    State(host): WithHost,
    name: SandboxRef,
    Query(query): Query<FileQuery>,
) -> Result<Response> {
    let files = find_files(host, &name, &query)?;
    answer_files(async move { files.list_dir(&query).await.map(Json) }).await
}

/// Reports the changes in a directory, until the client leaves.
///
/// The first line is an empty list.
#[utoipa::path(
    get, path = "/v1/sandboxes/{sandbox}/files/watch", tag = "files and ports",
    params(FileQuery), responses((status = 200, body = Vec<FileEvent>, content_type = LINES)),
)]
async fn watch_dir(
    State(host): WithHost,
    name: SandboxRef,
    Query(query): Query<FileQuery>,
) -> Result<Response> {
    let files = find_files(host, &name, &query)?;
    answer_files(async move {
        Ok((
            [(header::CONTENT_TYPE, LINES)],
            files.watch_dir(&query).await?,
        ))
    })
    .await
}

/// Writes a file or unpacks a tar, as one turn.
///
/// It makes missing parent directories, and answers once the turn is committed.
#[utoipa::path(
    put, path = "/v1/sandboxes/{sandbox}/files/content", tag = "files and ports",
    params(FileQuery), request_body(content = String, content_type = BYTES),
    responses((status = 200, body = FileInfo)),
)]
async fn write_file(
    State(host): WithHost,
    name: SandboxRef,
    Query(query): Query<FileQuery>,
    content: Body,
) -> Result<Response> {
    let files = find_files(host, &name, &query)?;
    answer_files(async move { files.write_content(&query, content).await }).await
}

/// Makes a directory, moves or removes, as one turn.
///
/// It makes missing parent directories. The response is `null` after a removal.
#[utoipa::path(
    post, path = "/v1/sandboxes/{sandbox}/files", tag = "files and ports",
    request_body = ChangeFiles, responses((status = 200, body = Option<FileInfo>)),
)]
async fn change_files(
    State(host): WithHost,
    name: SandboxRef,
    Json(request): Json<ChangeFiles>,
) -> Result<Response> {
    let files = Files::new(
        host,
        &name,
        request.user,
        request.as_root,
        request.service.as_deref(),
    )?;
    let (change, key) = (request.change, request.key);
    answer_files(async move { files.apply_change(&change, key).await }).await
}

/// Opens a TCP stream to a port on the sandbox's loopback.
///
/// The request needs the headers `Connection: upgrade` and `Upgrade: tcp`.
#[utoipa::path(
    get, path = "/v1/sandboxes/{sandbox}/ports/{port}", tag = "files and ports",
    params(ServiceQuery),
    responses((status = 101, description = "The connection carries the TCP stream.")),
)]
async fn open_port(
    State(host): WithHost,
    name: SandboxRef,
    Path((_, port)): Path<(String, u16)>,
    Query(ServiceQuery { service }): Query<ServiceQuery>,
    mut request: Request,
) -> Result<Response> {
    if !request.headers().contains_key(header::UPGRADE) {
        return Err(HostError::invalid(
            "a request for a port needs `Upgrade: tcp`",
        ));
    }
    let sandbox = host.sandboxes.find(&name)?;
    let service = sandbox.record.name_service(service.as_deref())?;
    let is_of_group = service.is_some() && INIT_PORTS_OF_GROUP.contains(&port);
    if is_of_group || [INIT_PORT, PROXY_PORT].contains(&port) {
        return Err(HostError::invalid(format!(
            "port {port} belongs to Tidepool"
        )));
    }
    // `find_copy` waits for a start, and fails if the sandbox is paused or dead. A running sandbox
    // skips it, because it also waits for a turn.
    let instance = match (sandbox.state(), sandbox.instance()) {
        (SandboxState::Running, Some(instance)) => instance,
        _ => sandbox.find_copy().await?.instance,
    };
    let member = find_member(&*instance, service.as_deref());
    let server = match member.inside.connect(port).await {
        Ok(server) => server,
        Err(e) => {
            // The sandbox may just have ended.
            sandbox.find_copy().await?;
            return Err(HostError::not_found(chain(&e)).with_source(e));
        }
    };
    let tunnel = sandbox.note_tunnel(&host).await;
    request.extensions_mut().insert(tunnel);
    Ok(upgrade_to_tunnel(request, server))
}

/// Lists the running commands with their requests and positions.
#[utoipa::path(
    get, path = "/v1/sandboxes/{sandbox}/jobs", tag = "commands",
    responses((status = 200, body = Vec<JobInfo>)),
)]
async fn list_jobs(State(host): WithHost, name: SandboxRef) -> Result<Json<Vec<JobInfo>>> {
    background::list_jobs(&host, &name).await.map(Json)
}

/// Sends input to a background command.
#[utoipa::path(
    post, path = "/v1/sandboxes/{sandbox}/execs/{key}/input", tag = "commands",
    request_body = SendInput, responses((status = 200, body = EmptyResult)),
)]
async fn send_input(
    State(host): WithHost,
    name: SandboxRef,
    Path((_, key)): Path<(String, String)>,
    Json(input): Json<SendInput>,
) -> Result<Done> {
    background::send_input(host, &name, &key, input).await?;
    Ok(Done)
}

/// Changes the size of a command's terminal.
#[utoipa::path(
    post, path = "/v1/sandboxes/{sandbox}/execs/{key}/resize", tag = "commands",
    request_body = Resize, responses((status = 200, body = EmptyResult)),
)]
async fn resize_terminal(
    State(host): WithHost,
    name: SandboxRef,
    Path((_, key)): Path<(String, String)>,
    Json(size): Json<Resize>,
) -> Result<Done> {
    let sandbox = host.sandboxes.find(&name)?;
    let copy = sandbox.find_copy().await?.follow_job(&key).await;
    let resized = copy.init.resize(&key, size.cols, size.rows);
    sandbox.ask_init(&copy, resized).await?;
    // The next checkpoint keeps the size, although no process may have run.
    let mut state = sandbox.lock_turn_state().await;
    sandbox
        .running_as(&copy, &mut state)?
        .jobs
        .mark_changed(&key);
    Ok(Done)
}

/// Shows the CPU time, memory and disk space that a sandbox uses.
#[utoipa::path(
    get, path = "/v1/sandboxes/{sandbox}/usage", tag = "sandboxes",
    responses((status = 200, body = SandboxUsage)),
)]
async fn read_usage(State(host): WithHost, name: SandboxRef) -> Result<Json<SandboxUsage>> {
    let sandbox = host.sandboxes.find(&name)?;
    let mut state = sandbox.lock_turn_state().await;
    let instance = &sandbox.running_here(&mut state)?.instance;
    instance.read_usage().await.map(Json)
}

/// Ends a sandbox after a checkpoint of everything.
///
/// If the checkpoint fails, the sandbox runs on.
#[utoipa::path(
    post, path = "/v1/sandboxes/{sandbox}/stop", tag = "sandboxes",
    params(StopQuery), responses((status = 200, body = EmptyResult)),
)]
async fn stop_sandbox(
    State(host): WithHost,
    actor: Actor,
    name: SandboxRef,
    Query(StopQuery { files_only }): Query<StopQuery>,
) -> Result<Done> {
    let stop = async move {
        let sandbox = host.sandboxes.find(&name)?;
        lifecycle::stop_sandbox(&host, &name, files_only).await?;
        host.events.record(actor.changed("stopped", &sandbox)).await;
        Ok(Done)
    };
    tasks::spawn(stop).await?
}
