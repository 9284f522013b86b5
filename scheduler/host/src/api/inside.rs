//! Requests that reach into a running sandbox: its files, ports and background commands.
//! `api::router` includes these routes.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Path, Query, Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::from_fn_with_state;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use hyper_util::rt::TokioIo;
use tidepool_proto::api::files::{ChangeFiles, FileQuery};
use tidepool_proto::api::{JobInfo, Resize, SandboxState, SandboxUsage, SendInput};
use tidepool_runtime::INIT_PORT;
use tidepool_scheduler_core::agents::PROXY_PORT;

use super::responses::Done;
use crate::cluster::forwarding::forward_to_running;
use crate::error::{Context, HostError, Result, chain};
use crate::host::Host;
use crate::operations::files::Files;
use crate::operations::{background, lifecycle};
use crate::sandbox::file_job::FileResult;

type WithHost = State<Arc<Host>>;

pub(super) fn router(host: Arc<Host>) -> Router {
    let at = |rest: &str| format!("/v1/sandboxes/{{sandbox}}{rest}");
    Router::new()
        .route(&at("/files"), post(change_files))
        .route(&at("/files/{view}"), get(read_files).put(write_file))
        .route(&at("/ports/{port}"), get(open_port))
        .route(&at("/jobs"), get(list_jobs))
        .route(&at("/execs/{key}/input"), post(send_input))
        .route(&at("/execs/{key}/resize"), post(resize_terminal))
        .route(&at("/usage"), get(read_usage))
        .route(&at("/stop"), post(stop_sandbox))
        .route_layer(from_fn_with_state(host.clone(), forward_to_running))
        .with_state(host)
}

/// Runs a file request in a task of its own, so that a client that leaves cuts no turn short.
async fn answer_files<T: IntoResponse + Send + 'static>(
    work: impl Future<Output = FileResult<T>> + Send + 'static,
) -> Result<Response> {
    let answer = tokio::spawn(work).await?.map_err(|e| {
        let status = StatusCode::from_u16(e.kind.http_status()).expect("a valid status");
        (status, Json(e))
    });
    Ok(answer.into_response())
}

async fn read_files(
    State(host): WithHost,
    Path((name, view)): Path<(String, String)>,
    Query(query): Query<FileQuery>,
) -> Result<Response> {
    let files = Files::new(host, &name, query.user.clone())?;
    let stream = |kind, body: Body| ([(header::CONTENT_TYPE, kind)], body).into_response();
    answer_files(async move {
        Ok(match view.as_str() {
            "content" => stream(
                "application/octet-stream",
                files.read_content(&query).await?,
            ),
            "watch" => stream("application/x-ndjson", files.watch_dir(&query).await?),
            "stat" => Json(files.describe_path(&query.path).await?).into_response(),
            "list" => Json(files.list_dir(&query).await?).into_response(),
            _ => HostError::invalid(format!("files have no {view}")).into_response(),
        })
    })
    .await
}

async fn write_file(
    State(host): WithHost,
    Path((name, view)): Path<(String, String)>,
    Query(query): Query<FileQuery>,
    content: Body,
) -> Result<Response> {
    if view != "content" {
        return Err(HostError::invalid("only the content of a file can be put"));
    }
    let files = Files::new(host, &name, query.user.clone())?;
    answer_files(async move { files.write_content(&query, content).await.map(Json) }).await
}

async fn change_files(
    State(host): WithHost,
    Path(name): Path<String>,
    Json(ChangeFiles { change, user, key }): Json<ChangeFiles>,
) -> Result<Response> {
    let files = Files::new(host, &name, user)?;
    answer_files(async move { files.apply_change(&change, key).await.map(Json) }).await
}

async fn open_port(
    State(host): WithHost,
    Path((name, port)): Path<(String, u16)>,
    request: Request,
) -> Result<Response> {
    if !request.headers().contains_key(header::UPGRADE) {
        return Err(HostError::invalid(
            "a request for a port needs `Upgrade: tcp`",
        ));
    }
    if [INIT_PORT, PROXY_PORT].contains(&port) {
        return Err(HostError::invalid(format!(
            "port {port} belongs to Tidepool"
        )));
    }
    let sandbox = host.sandboxes.find(&name)?;
    // `find_copy` waits for a start, and fails if the sandbox is paused or dead. A running sandbox
    // skips it, because it also waits for a turn.
    if sandbox.info().state != SandboxState::Running {
        sandbox.find_copy().await?;
    }
    let mut server = match host
        .runtime
        .connect_inside(&sandbox.runtime_name()?, port)
        .await
    {
        Ok(server) => server,
        Err(e) => {
            // The sandbox may just have ended.
            sandbox.find_copy().await?;
            return Err(HostError::not_found(chain(&e)).with_source(e));
        }
    };
    tokio::spawn(async move {
        if let Ok(client) = hyper::upgrade::on(request).await {
            let _ = tokio::io::copy_bidirectional(&mut TokioIo::new(client), &mut server).await;
        }
    });
    let headers = [(header::CONNECTION, "upgrade"), (header::UPGRADE, "tcp")];
    Ok((StatusCode::SWITCHING_PROTOCOLS, headers).into_response())
}

async fn list_jobs(State(host): WithHost, Path(name): Path<String>) -> Result<Json<Vec<JobInfo>>> {
    background::list_jobs(&host, &name).await.map(Json)
}

async fn send_input(
    State(host): WithHost,
    Path((name, key)): Path<(String, String)>,
    Json(input): Json<SendInput>,
) -> Result<Done> {
    background::send_input(host, &name, &key, input).await?;
    Ok(Done)
}

async fn resize_terminal(
    State(host): WithHost,
    Path((name, key)): Path<(String, String)>,
    Json(size): Json<Resize>,
) -> Result<Done> {
    let sandbox = host.sandboxes.find(&name)?;
    let copy = sandbox.find_copy().await?;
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

async fn read_usage(State(host): WithHost, Path(name): Path<String>) -> Result<Json<SandboxUsage>> {
    let sandbox = host.sandboxes.find(&name)?;
    let mut state = sandbox.lock_turn_state().await;
    let usage = host
        .runtime
        .read_usage(&sandbox.running_here(&mut state)?.name)?;
    let disk = sandbox
        .dir
        .disk()
        .read_usage()
        .context("reading the usage of a disk")?;
    Ok(Json(SandboxUsage {
        cpu_us: usage.cpu_us,
        memory_bytes: usage.memory_bytes,
        cache_bytes: usage.cache_bytes,
        disk_bytes: disk.map_or(0, |disk| disk.used),
    }))
}

async fn stop_sandbox(State(host): WithHost, Path(name): Path<String>) -> Result<Done> {
    tokio::spawn(async move { lifecycle::stop_sandbox(&host, &name).await }).await??;
    Ok(Done)
}
