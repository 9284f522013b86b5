//! The HTTP API. `main.rs` serves it on a unix socket, and in a cluster also over TLS.
//! [`tidepool_proto::api`] describes its types.
//!
//! Long requests answer with lines of JSON while they work. The work runs in a task of its own, so
//! a client that goes away leaves nothing unfinished.

mod inside;
pub mod model;

use std::convert::Infallible;
use std::future::Future;
use std::net::SocketAddr;
use std::path::Path as FsPath;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::{DefaultBodyLimit, Path, Query, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::from_fn_with_state;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::serve::ListenerExt;
use axum::{Json, Router};
use bytes::Bytes;
use futures::StreamExt;
use serde::{Deserialize, Serialize};
use tidepool_proto::api::*;
use tidepool_proto::{ErrorKind, TurnNo};
use tidepool_runtime::SignalScope;
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::mpsc;

use crate::cluster::exec::ExecRelay;
use crate::cluster::forwarding::forward;
use crate::cluster::location::Location;
use crate::cluster::moves::PrefetchSandbox;
use crate::cluster::peers::FORWARDED;
use crate::error::{Context, HostError, Result};
use crate::host::Host;
use crate::metrics::METRICS;
use crate::operations::exec::check_request;
use crate::progress::{QUEUED_EVENTS, Reporter};

/// The most bytes of a JSON request.
const MAX_REQUEST: usize = 4 << 20;
/// The default and the largest `limit` of a list of turns.
const DEFAULT_TURNS: u32 = 1000;
const MAX_TURNS: u32 = 10_000;

type Shared = State<Arc<Host>>;

impl IntoResponse for HostError {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.kind.http_status())
            .unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        (status, Json(self.to_api())).into_response()
    }
}

/// Builds the API's routes.
pub fn router(host: Arc<Host>) -> Router {
    let one = "/v1/sandboxes/{sandbox}";
    let at = |rest: &str| format!("{one}{rest}");
    // These requests are forwarded to the host that runs the sandbox.
    let of_sandbox = Router::new()
        .route(one, get(sandbox).delete(remove))
        .route(&at("/pause"), post(pause))
        .route(&at("/resume"), post(resume))
        .route(&at("/execs"), get(execs))
        .route(
            &at("/execs/{key}/stdin"),
            post(stdin).layer(DefaultBodyLimit::disable()),
        )
        .route(&at("/execs/{key}/signal"), post(signal))
        .route(&at("/turns"), get(turns))
        .route(&at("/checkpoints"), get(checkpoints).post(checkpoint_now))
        .route(&at("/checkpoints/{checkpoint}"), get(checkpoint))
        .route(&at("/diff"), get(diff))
        .route(&at("/restore"), post(restore))
        .route(&at("/rollback"), post(rollback))
        .route(&at("/fork"), post(fork))
        .route(&at("/forks"), post(fork_many))
        .route(&at("/merge"), post(merge))
        .route_layer(from_fn_with_state(host.clone(), forward));
    Router::new()
        .route("/v1/status", get(status))
        .route("/v1/hosts", get(hosts).post(invite_hosts))
        .route("/v1/hosts/key", post(give_key))
        .route("/v1/hosts/{host}/state", post(change_host))
        .route("/v1/hosts/{host}/evacuate", post(evacuate_host))
        .route("/v1/images", get(images).post(import_image))
        .route("/v1/sandboxes", get(sandboxes).post(create))
        .route(&at("/exec"), post(exec))
        .route(&at("/move"), post(move_sandbox))
        .route(&at("/prefetch"), post(prefetch_sandbox))
        .route("/v1/annotations", get(list_annotations))
        .route(
            &at("/annotation"),
            get(read_annotation).post(replace_annotation),
        )
        .merge(of_sandbox)
        .merge(inside::router(&host))
        .layer(DefaultBodyLimit::max(MAX_REQUEST))
        .fallback(|| async { HostError::not_found("no such request; see the API's description") })
        .with_state(host.clone())
        .merge(model::router(host))
        .merge(metrics_router())
}

/// Builds the route for Prometheus.
pub fn metrics_router() -> Router {
    const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    let read = || async { ([(header::CONTENT_TYPE, OPEN_METRICS)], METRICS.encode()) };
    Router::new().route("/metrics", get(read))
}

/// Serves routes in plain HTTP in the background, if there is an address for them.
pub async fn serve_tcp(addr: Option<SocketAddr>, routes: Router) -> Result<()> {
    let Some(addr) = addr else { return Ok(()) };
    let listener = TcpListener::bind(addr).await;
    let listener = listener.context(format!("listening on {addr}"))?;
    let listener = listener.tap_io(|stream| drop(stream.set_nodelay(true)));
    tokio::spawn(axum::serve(listener, routes).into_future());
    Ok(())
}

/// Listens on a socket that only root can use. Replaces one that no daemon listens on any more.
pub async fn listen(path: &FsPath) -> Result<UnixListener> {
    if let Some(dir) = path.parent() {
        std::fs::create_dir_all(dir).context(format!("making {}", dir.display()))?;
    }
    if path.exists() {
        if tokio::net::UnixStream::connect(path).await.is_ok() {
            return Err(HostError::conflict(format!(
                "another tidepool-host listens on {}",
                path.display()
            )));
        }
        std::fs::remove_file(path)
            .context(format!("removing the stale socket {}", path.display()))?;
    }
    let listener = UnixListener::bind(path).context(format!("listening on {}", path.display()))?;
    use std::os::unix::fs::PermissionsExt;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))
        .context("restricting the socket")?;
    Ok(listener)
}

fn encode_line(event: &impl Serialize) -> Bytes {
    let mut json = serde_json::to_vec(event).expect("API types have only text keys");
    json.push(b'\n');
    json.into()
}

fn stream_lines(rx: mpsc::Receiver<Bytes>) -> Response {
    let stream = futures::stream::unfold(rx, |mut rx| async {
        let next = rx.recv().await?;
        Some((Ok::<_, Infallible>(next), rx))
    });
    (
        [(header::CONTENT_TYPE, "application/x-ndjson")],
        Body::from_stream(stream),
    )
        .into_response()
}

/// Runs `work` in a task of its own and answers with its events.
fn stream_work<T, F>(work: impl FnOnce(Reporter) -> F) -> Response
where
    T: Serialize + Send + 'static,
    F: Future<Output = Result<T>> + Send + 'static,
{
    let (tx, rx) = mpsc::channel(QUEUED_EVENTS);
    let events = tx.clone();
    // A slow client misses some progress: nothing waits for it.
    let work = work(Reporter::new(move |progress| {
        let _ = events.try_send(encode_line(&Event::<()>::Progress(progress)));
    }));
    tokio::spawn(async move {
        let last = match tokio::spawn(work)
            .await
            .map_err(HostError::from)
            .and_then(|done| done)
        {
            Ok(result) => encode_line(&Event::Done { result }),
            Err(e) => encode_line(&Event::<()>::Error { error: e.to_api() }),
        };
        let _ = tx.send(last).await;
    });
    stream_lines(rx)
}

async fn status(State(host): Shared) -> Result<Json<HostStatus>> {
    host.status().await.map(Json)
}

async fn hosts(State(host): Shared) -> Result<Json<Vec<HostInfo>>> {
    host.list_hosts().await.map(Json)
}

async fn invite_hosts(
    State(host): Shared,
    Json(request): Json<InviteHosts>,
) -> Result<Json<HostInvitation>> {
    host.invite_hosts(&request).await.map(Json)
}

async fn give_key(State(host): Shared, secret: String) -> Result<String> {
    host.give_key(&secret)
}

async fn change_host(
    State(host): Shared,
    Path(which): Path<String>,
    Json(request): Json<ChangeHost>,
) -> Result<Json<serde_json::Value>> {
    host.change_host(&which, &request).await?;
    Ok(Json(serde_json::json!({})))
}

async fn evacuate_host(
    State(host): Shared,
    Path(which): Path<String>,
    headers: HeaderMap,
    Json(request): Json<EvacuateHost>,
) -> Response {
    // `Host::evacuate` forwards the request to the host that has to leave.
    let is_leaving = headers.contains_key(FORWARDED);
    stream_work(|_| async move {
        match is_leaving {
            true => host.leave_machine(&request).await,
            false => host.evacuate(&which, &request).await,
        }
    })
}

async fn move_sandbox(
    State(host): Shared,
    Path(name): Path<String>,
    Json(request): Json<MoveSandbox>,
) -> Result<Json<SandboxInfo>> {
    host.move_sandbox(&name, &request.host).await.map(Json)
}

async fn prefetch_sandbox(
    State(host): Shared,
    Path(name): Path<String>,
    Json(request): Json<PrefetchSandbox>,
) -> Response {
    stream_work(|_| async move { host.prefetch_sandbox(&name, &request).await })
}

async fn images(State(host): Shared) -> Result<Json<Vec<ImageInfo>>> {
    host.images.list_images().await.map(Json)
}

async fn import_image(State(host): Shared, Json(request): Json<ImportImage>) -> Response {
    stream_work(|report| async move { host.images.import_image(request, report).await })
}

async fn sandboxes(State(host): Shared, headers: HeaderMap) -> Result<Json<Vec<SandboxInfo>>> {
    if headers.contains_key(FORWARDED) {
        return Ok(Json(host.list_here()));
    }
    host.list_everywhere().await.map(Json)
}

async fn create(State(host): Shared, Json(request): Json<CreateSandbox>) -> Response {
    stream_work(|report| async move { host.create(request, report).await })
}

async fn sandbox(State(host): Shared, Path(name): Path<String>) -> Result<Json<SandboxInfo>> {
    host.show(&name).await.map(Json)
}

async fn list_annotations(State(host): Shared) -> Result<Json<Vec<Annotation>>> {
    host.list_annotations().await.map(Json)
}

async fn read_annotation(
    State(host): Shared,
    Path(name): Path<String>,
) -> Result<Json<Annotation>> {
    host.read_annotation(&name).await.map(Json)
}

async fn replace_annotation(
    State(host): Shared,
    Path(name): Path<String>,
    Json(new): Json<Annotation>,
) -> Result<Json<serde_json::Value>> {
    host.replace_annotation(&name, new).await?;
    Ok(Json(serde_json::json!({})))
}

#[derive(Deserialize)]
struct Remove {
    #[serde(default)]
    /// Also deletes the sandbox's checkpoints from the store.
    forget: bool,
}

async fn remove(
    State(host): Shared,
    Path(name): Path<String>,
    Query(q): Query<Remove>,
) -> Result<Json<serde_json::Value>> {
    // In a task: a client that goes away must not leave a sandbox half removed.
    tokio::spawn(async move { host.remove(&name, q.forget).await }).await??;
    Ok(Json(serde_json::json!({})))
}

async fn pause(State(host): Shared, Path(name): Path<String>) -> Result<Json<SandboxInfo>> {
    tokio::spawn(async move { host.set_paused(&name, true).await })
        .await?
        .map(Json)
}

async fn resume(State(host): Shared, Path(name): Path<String>) -> Result<Json<SandboxInfo>> {
    tokio::spawn(async move { host.set_paused(&name, false).await })
        .await?
        .map(Json)
}

async fn exec(
    State(host): Shared,
    Path(name): Path<String>,
    headers: HeaderMap,
    Json(request): Json<ExecRequest>,
) -> Result<Response> {
    let request = check_request(request)?;
    let (tx, rx) = mpsc::channel::<ExecEvent>(QUEUED_EVENTS);
    if host.cluster.is_none() || headers.contains_key(FORWARDED) {
        let Location::Here(sandbox) = host.locate(&name).await? else {
            let text = format!("{name} does not run on this host yet");
            return Err(HostError::new(ErrorKind::Unavailable, text));
        };
        tokio::spawn(sandbox.exec(host, request, tx));
    } else {
        tokio::spawn(ExecRelay::new(host, name, request, tx).run());
    }
    let stream = futures::stream::unfold(rx, |mut rx| async {
        let next = rx.recv().await?;
        Some((Ok::<_, Infallible>(encode_line(&next)), rx))
    });
    Ok((
        [(header::CONTENT_TYPE, "application/x-ndjson")],
        Body::from_stream(stream),
    )
        .into_response())
}

async fn execs(State(host): Shared, Path(name): Path<String>) -> Result<Json<Vec<ExecInfo>>> {
    host.list_execs(&name).await.map(Json)
}

async fn stdin(
    State(host): Shared,
    Path((name, key)): Path<(String, String)>,
    body: Body,
) -> Result<Json<serde_json::Value>> {
    let control = host.find(&name)?.control(&key)?;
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
    Ok(Json(serde_json::json!({})))
}

async fn signal(
    State(host): Shared,
    Path((name, key)): Path<(String, String)>,
    Json(signal): Json<SendSignal>,
) -> Result<Json<serde_json::Value>> {
    host.signal_exec(&name, &key, signal.signal).await?;
    Ok(Json(serde_json::json!({})))
}

#[derive(Deserialize)]
struct TurnRange {
    from: Option<u64>,
    limit: Option<u32>,
}

async fn turns(
    State(host): Shared,
    Path(name): Path<String>,
    Query(q): Query<TurnRange>,
) -> Result<Json<Vec<TurnInfo>>> {
    let limit = q.limit.unwrap_or(DEFAULT_TURNS).min(MAX_TURNS);
    host.turns(&name, TurnNo(q.from.unwrap_or(1)), limit)
        .await
        .map(Json)
}

async fn checkpoints(
    State(host): Shared,
    Path(name): Path<String>,
) -> Result<Json<Vec<CheckpointInfo>>> {
    host.checkpoints(&name).await.map(Json)
}

async fn checkpoint_now(State(host): Shared, Path(name): Path<String>) -> Response {
    stream_work(|_| async move { host.checkpoint_now(&name).await })
}

async fn checkpoint(
    State(host): Shared,
    Path((name, which)): Path<(String, String)>,
) -> Result<Json<CheckpointInfo>> {
    host.checkpoint(&name, &which).await.map(Json)
}

#[derive(Deserialize)]
struct DiffQuery {
    from: String,
    /// `None` means the newest checkpoint.
    to: Option<String>,
}

async fn diff(
    State(host): Shared,
    Path(name): Path<String>,
    Query(q): Query<DiffQuery>,
) -> Result<Json<CheckpointDiff>> {
    host.diff(&name, &q.from, q.to.as_deref()).await.map(Json)
}

async fn restore(
    State(host): Shared,
    Path(name): Path<String>,
    Json(request): Json<RestoreRequest>,
) -> Response {
    stream_work(|report| async move { host.restore(&name, request, report).await })
}

async fn rollback(
    State(host): Shared,
    Path(name): Path<String>,
    Json(request): Json<RestoreRequest>,
) -> Response {
    stream_work(|report| async move { host.rollback(&name, request, report).await })
}

async fn fork(
    State(host): Shared,
    Path(name): Path<String>,
    Json(request): Json<ForkRequest>,
) -> Response {
    stream_work(|report| async move { host.fork(&name, request, report).await })
}

async fn fork_many(
    State(host): Shared,
    Path(name): Path<String>,
    Json(request): Json<ForkMany>,
) -> Response {
    stream_work(|report| async move { host.fork_many(&name, request, report).await })
}

async fn merge(
    State(host): Shared,
    Path(name): Path<String>,
    Json(request): Json<MergeRequest>,
) -> Response {
    stream_work(|report| async move { host.merge(&name, request, report).await })
}
