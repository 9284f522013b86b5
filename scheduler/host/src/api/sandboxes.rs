//! Requests about images and sandboxes: their lives, commands, checkpoints and forks. `api::router`
//! includes these routes. Each handler calls one function of `operations/` or `cluster/`.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{DefaultBodyLimit, Path, Query, State};
use axum::http::HeaderMap;
use axum::middleware::from_fn_with_state;
use axum::response::Response;
use axum::routing::{get, post};
use axum::{Json, Router};
use futures::StreamExt;
use tidepool_proto::TurnNo;
use tidepool_proto::api::*;
use tidepool_runtime::SignalScope;
use tokio::sync::mpsc;

use super::responses::{Done, stream_events, stream_work};
use crate::cluster::exec::ExecRelay;
use crate::cluster::forwarding::forward;
use crate::cluster::{forks, prefetch};
use crate::error::{HostError, Result};
use crate::host::Host;
use crate::membership::peers::FORWARDED;
use crate::operations::restore::Restore;
use crate::operations::{
    annotations, checkpoint, commands, create, exec, fork, history, lifecycle, merge,
};
use crate::progress::QUEUED_EVENTS;

/// The default and the largest `limit` of a list of turns.
const DEFAULT_TURNS: u32 = 1000;
const MAX_TURNS: u32 = 10_000;

type WithHost = State<Arc<Host>>;

pub(super) fn router(host: Arc<Host>) -> Router {
    let at = |rest: &str| format!("/v1/sandboxes/{{sandbox}}{rest}");
    let forwarded_to_holder = Router::new()
        .route(&at(""), get(show_sandbox).delete(remove_sandbox))
        .route(&at("/pause"), post(pause_sandbox))
        .route(&at("/resume"), post(resume_sandbox))
        .route(&at("/execs"), get(list_execs))
        .route(
            &at("/execs/{key}/stdin"),
            post(stream_stdin).layer(DefaultBodyLimit::disable()),
        )
        .route(&at("/execs/{key}/signal"), post(signal_exec))
        .route(&at("/turns"), get(list_turns))
        .route(
            &at("/checkpoints"),
            get(list_checkpoints).post(checkpoint_now),
        )
        .route(&at("/checkpoints/{checkpoint}"), get(show_checkpoint))
        .route(&at("/diff"), get(compare_checkpoints))
        .route(&at("/restore"), post(restore_sandbox))
        .route(&at("/rollback"), post(roll_back))
        .route(&at("/fork"), post(fork_sandbox))
        .route(&at("/forks"), post(fork_many))
        .route(&at("/merge"), post(merge_sandbox))
        .route_layer(from_fn_with_state(host.clone(), forward));
    Router::new()
        .route("/v1/images", get(list_images).post(import_image))
        .route("/v1/sandboxes", get(list_sandboxes).post(create_sandbox))
        .route(&at("/exec"), post(run_exec))
        .route(&at("/prefetch"), post(prefetch_sandbox))
        .route("/v1/annotations", get(list_annotations))
        .route(
            &at("/annotation"),
            get(read_annotation).post(replace_annotation),
        )
        .merge(forwarded_to_holder)
        .with_state(host)
}

async fn prefetch_sandbox(
    State(host): WithHost,
    Path(name): Path<String>,
    Json(request): Json<Prefetch>,
) -> Response {
    stream_work(|_| async move { prefetch::prefetch_sandbox(&host, &name, &request).await })
}

async fn list_images(State(host): WithHost) -> Result<Json<Vec<ImageInfo>>> {
    host.images.list_images().await.map(Json)
}

async fn import_image(State(host): WithHost, Json(request): Json<ImportImage>) -> Response {
    stream_work(|report| async move { host.images.import_image(request, report).await })
}

async fn list_sandboxes(
    State(host): WithHost,
    headers: HeaderMap,
) -> Result<Json<Vec<SandboxInfo>>> {
    if headers.contains_key(FORWARDED) {
        return Ok(Json(host.sandboxes.describe_all()));
    }
    host.locator().list_everywhere().await.map(Json)
}

async fn create_sandbox(State(host): WithHost, Json(request): Json<CreateSandbox>) -> Response {
    stream_work(|report| async move { create::create_sandbox(&host, request, report).await })
}

async fn show_sandbox(
    State(host): WithHost,
    Path(name): Path<String>,
) -> Result<Json<SandboxInfo>> {
    host.locator().show_sandbox(&name).await.map(Json)
}

async fn list_annotations(State(host): WithHost) -> Result<Json<Vec<Annotation>>> {
    annotations::list_annotations(&host).await.map(Json)
}

async fn read_annotation(
    State(host): WithHost,
    Path(name): Path<String>,
) -> Result<Json<Annotation>> {
    annotations::read_annotation(&host, &name).await.map(Json)
}

async fn replace_annotation(
    State(host): WithHost,
    Path(name): Path<String>,
    Json(new): Json<Annotation>,
) -> Result<Done> {
    annotations::replace_annotation(&host, &name, new).await?;
    Ok(Done)
}

async fn remove_sandbox(
    State(host): WithHost,
    Path(name): Path<String>,
    Query(q): Query<RemoveQuery>,
) -> Result<Done> {
    // In a task: a client that goes away must not leave a sandbox half removed.
    tokio::spawn(async move { lifecycle::remove_sandbox(&host, &name, q.forget).await }).await??;
    Ok(Done)
}

async fn pause_sandbox(
    State(host): WithHost,
    Path(name): Path<String>,
) -> Result<Json<SandboxInfo>> {
    tokio::spawn(async move { lifecycle::set_paused(&host, &name, true).await })
        .await?
        .map(Json)
}

async fn resume_sandbox(
    State(host): WithHost,
    Path(name): Path<String>,
) -> Result<Json<SandboxInfo>> {
    tokio::spawn(async move { lifecycle::set_paused(&host, &name, false).await })
        .await?
        .map(Json)
}

async fn run_exec(
    State(host): WithHost,
    Path(name): Path<String>,
    headers: HeaderMap,
    Json(request): Json<ExecRequest>,
) -> Result<Response> {
    let request = exec::check_request(request)?;
    let (tx, rx) = mpsc::channel::<ExecEvent>(QUEUED_EVENTS);
    if host.membership.is_none() || headers.contains_key(FORWARDED) {
        let sandbox = host.locator().find_here(&name).await?;
        tokio::spawn(exec::run_exec(host, sandbox, request, tx));
    } else {
        tokio::spawn(ExecRelay::new(host, name, request, tx).run());
    }
    Ok(stream_events(rx))
}

async fn list_execs(
    State(host): WithHost,
    Path(name): Path<String>,
) -> Result<Json<Vec<ExecInfo>>> {
    commands::list_execs(&host, &name).await.map(Json)
}

async fn stream_stdin(
    State(host): WithHost,
    Path((name, key)): Path<(String, String)>,
    body: Body,
) -> Result<Done> {
    let control = commands::find_control(&host, &name, &key)?;
    let mut stream = body.into_data_stream();
    while let Some(data) = stream.next().await {
        let data = match data {
            Ok(data) => data,
            Err(e) => {
                // The client is gone. Half an input must not pass for a whole one, so the command
                // is hung up.
                control.signal(libc::SIGHUP, SignalScope::Session).await?;
                control.close_stdin().await?;
                return Err(HostError::invalid(format!(
                    "input of exec {key} was cut off: {e}"
                )));
            }
        };
        control.stdin(&data).await?;
    }
    control.close_stdin().await?;
    Ok(Done)
}

async fn signal_exec(
    State(host): WithHost,
    Path((name, key)): Path<(String, String)>,
    Json(signal): Json<SendSignal>,
) -> Result<Done> {
    commands::signal_exec(&host, &name, &key, signal.signal).await?;
    Ok(Done)
}

async fn list_turns(
    State(host): WithHost,
    Path(name): Path<String>,
    Query(q): Query<TurnRange>,
) -> Result<Json<Vec<TurnInfo>>> {
    let limit = q.limit.unwrap_or(DEFAULT_TURNS).min(MAX_TURNS);
    history::list_turns(&host, &name, TurnNo(q.from.unwrap_or(1)), limit)
        .await
        .map(Json)
}

async fn list_checkpoints(
    State(host): WithHost,
    Path(name): Path<String>,
) -> Result<Json<Vec<CheckpointInfo>>> {
    history::list_checkpoints(&host, &name).await.map(Json)
}

async fn checkpoint_now(State(host): WithHost, Path(name): Path<String>) -> Response {
    stream_work(|_| async move {
        let sandbox = host.sandboxes.find(&name)?;
        checkpoint::checkpoint_now(&host, &sandbox).await
    })
}

async fn show_checkpoint(
    State(host): WithHost,
    Path((name, which)): Path<(String, String)>,
) -> Result<Json<CheckpointInfo>> {
    history::show_checkpoint(&host, &name, &which)
        .await
        .map(Json)
}

async fn compare_checkpoints(
    State(host): WithHost,
    Path(name): Path<String>,
    Query(q): Query<DiffQuery>,
) -> Result<Json<CheckpointDiff>> {
    history::compare_checkpoints(&host, &name, &q.from, q.to.as_deref())
        .await
        .map(Json)
}

async fn restore_sandbox(
    State(host): WithHost,
    Path(name): Path<String>,
    Json(request): Json<RestoreRequest>,
) -> Response {
    stream_work(|report| async move {
        let sandbox = host.sandboxes.find(&name)?;
        Restore::new(&host, &sandbox, report).run(request).await
    })
}

async fn roll_back(
    State(host): WithHost,
    Path(name): Path<String>,
    Json(request): Json<RestoreRequest>,
) -> Response {
    stream_work(|report| async move {
        let sandbox = host.sandboxes.find(&name)?;
        Restore::new(&host, &sandbox, report)
            .roll_back(request)
            .await
    })
}

async fn fork_sandbox(
    State(host): WithHost,
    Path(name): Path<String>,
    Json(request): Json<ForkRequest>,
) -> Response {
    stream_work(|report| async move { fork::fork_sandbox(&host, &name, request, report).await })
}

async fn fork_many(
    State(host): WithHost,
    Path(name): Path<String>,
    Json(request): Json<ForkMany>,
) -> Response {
    stream_work(|report| async move { forks::fork_many(host, &name, request, report).await })
}

async fn merge_sandbox(
    State(host): WithHost,
    Path(name): Path<String>,
    Json(request): Json<MergeRequest>,
) -> Response {
    stream_work(|report| async move { merge::merge_sandbox(host, &name, request, report).await })
}
