//! The HTTP API. `run.rs` serves it on a unix socket, and in a cluster also over TLS.
//! [`tidepool_proto::api`] has its types. A handler's attribute gives both its route and its part
//! of the OpenAPI document, and its comment is read by users.
//!
//! Long requests answer with lines of JSON while they work. The work runs in a task of its own, so
//! a client that goes away leaves nothing unfinished.

mod access;
mod actor;
mod authority;
mod backups;
mod builds;
mod certificates;
mod compose;
mod creation;
mod document;
pub mod e2b;
mod egress;
mod events;
mod forks;
mod handles;
mod health;
mod hosts;
mod images;
mod inside;
mod keyed_requests;
mod known_names;
mod labels;
mod lifetimes;
mod logs;
mod member;
pub mod model;
mod resize;
mod responses;
mod sandboxes;
mod services;
mod sleep;
mod socket;
mod store;
mod teams;
mod unread_body;
mod versions;
mod views;
mod volumes;

use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::{Arc, LazyLock};

use axum::extract::DefaultBodyLimit;
use axum::http::header;
use axum::middleware::{
    from_extractor, from_fn, from_fn_with_state, map_request, map_request_with_state, map_response,
};
use axum::response::IntoResponse;
use axum::routing::get;
use axum::serve::ListenerExt;
use axum::{Extension, Router};
use serde_json::Value;
use tidepool_basics::tasks;
use tidepool_console::{refuse_other_origins, serve_files};
use tidepool_proto::api::ApiError;
use tidepool_proto::api::files::FileError;
use tokio::net::{TcpListener, UnixListener};
use utoipa::OpenApi;

use self::actor::{Caller, identify_caller};
use self::authority::Operator;
use self::known_names::refuse_unknown_names;
use self::labels::OperatorClient;
use self::socket::SocketListener;
use crate::cluster::forwarding::{forward, forward_to_running, forward_to_running_or_waiting};
use crate::cluster::held_requests::{count_hang, note_arrival};
use crate::daemon::Daemon;
use crate::error::{Context, HostError, Result};
use crate::membership::tls::TlsListener;

/// The routes that are in no list of routes, and the errors of all.
#[derive(OpenApi)]
#[openapi(
    paths(read_openapi, model::ask_model),
    components(schemas(ApiError, FileError))
)]
struct OtherRoutes;

/// The OpenAPI document, as JSON.
pub static OPENAPI: LazyLock<String> = LazyLock::new(|| format!("{:#}\n", *DOCUMENT));

/// The OpenAPI document of all routes of [`router`].
static DOCUMENT: LazyLock<Value> = LazyLock::new(|| {
    let all = OtherRoutes::openapi()
        .merge_from(hosts::list_routes().into_openapi())
        .merge_from(health::list_routes().into_openapi())
        .merge_from(teams::list_routes().into_openapi())
        .merge_from(teams::list_operator_routes().into_openapi())
        .merge_from(events::list_routes().into_openapi())
        .merge_from(store::list_routes().into_openapi())
        .merge_from(backups::list_routes().into_openapi())
        .merge_from(images::list_routes().into_openapi())
        .merge_from(volumes::list_own_routes().into_openapi())
        .merge_from(volumes::list_changing_routes().into_openapi())
        .merge_from(sandboxes::list_own_routes().into_openapi())
        .merge_from(lifetimes::list_routes().into_openapi())
        .merge_from(builds::list_routes().into_openapi())
        .merge_from(compose::list_routes().into_openapi())
        .merge_from(sandboxes::list_forwarded_routes().into_openapi())
        .merge_from(forks::list_routes().into_openapi())
        .merge_from(egress::list_own_routes().into_openapi())
        .merge_from(egress::list_forwarded_routes().into_openapi())
        .merge_from(egress::list_running_routes().into_openapi())
        .merge_from(sandboxes::list_waking_routes().into_openapi())
        .merge_from(sandboxes::list_running_routes().into_openapi())
        .merge_from(forks::list_merging_routes().into_openapi())
        .merge_from(sleep::list_routes().into_openapi())
        .merge_from(handles::list_quiet_routes().into_openapi())
        .merge_from(handles::list_waking_routes().into_openapi())
        .merge_from(resize::list_routes().into_openapi())
        .merge_from(logs::list_routes().into_openapi())
        .merge_from(inside::list_quiet_routes().into_openapi())
        .merge_from(views::list_routes().into_openapi())
        .merge_from(inside::list_routes().into_openapi());
    document::complete_document(&all)
});

/// Builds the API's routes.
fn router(daemon: Arc<Daemon>) -> Router {
    // The first request should not have to wait for the document.
    tasks::spawn_blocking(|| LazyLock::force(&DOCUMENT));
    let host = daemon.host.clone();
    let known = from_fn_with_state(&DOCUMENT, refuse_unknown_names);
    // The right comes first, so that the host reads no body of a caller who lacks it.
    let of_operators = store::list_routes()
        .merge(backups::list_routes())
        .merge(teams::list_operator_routes())
        .route_layer(known.clone())
        .route_layer(from_extractor::<Operator>());
    let of_daemon = health::list_routes()
        .merge(teams::list_routes())
        .merge(hosts::list_routes())
        .route_layer(known.clone())
        .merge(of_operators);
    let name = Arc::<str>::from(host.config.choose_host_name());
    let to_holder = from_fn_with_state(host.clone(), forward);
    let to_running = from_fn_with_state(host.clone(), forward_to_running);
    let to_waiting = from_fn_with_state(host.clone(), forward_to_running_or_waiting);
    let awake = from_fn_with_state(host.clone(), sleep::keep_awake);
    let awake_to_merge = from_fn_with_state(host.clone(), sleep::keep_awake_to_merge);
    let handle = from_fn_with_state(host.clone(), handles::serve_handle);
    let once = from_fn_with_state(host.clone(), keyed_requests::answer_once);
    let of_holder = sandboxes::list_waking_routes()
        .route_layer(awake.clone())
        .merge(forks::list_merging_routes().route_layer(awake_to_merge))
        .merge(egress::list_forwarded_routes())
        .merge(forks::list_routes())
        .merge(logs::list_routes())
        .merge(sandboxes::list_forwarded_routes());
    let of_running = inside::list_routes()
        .merge(egress::list_running_routes())
        .merge(sandboxes::list_running_routes())
        .merge(handles::list_waking_routes())
        .route_layer(awake)
        .merge(resize::list_routes())
        .merge(sleep::list_routes());
    let quiet = inside::list_quiet_routes()
        .route_layer(handle.clone())
        .merge(handles::list_quiet_routes());
    let operator = OperatorClient(daemon.require_operator().ok().cloned());
    let of_host = sandboxes::list_own_routes()
        .layer(Extension(operator))
        .merge(lifetimes::list_routes().route_layer(handle.clone()))
        .merge(events::list_routes())
        .merge(images::list_routes())
        .merge(volumes::build_router(&host))
        .merge(views::list_routes())
        .merge(egress::list_own_routes())
        .merge(builds::list_routes())
        .merge(compose::list_routes())
        .merge(of_holder.route_layer(handle.clone()).route_layer(to_holder))
        .merge(quiet.route_layer(to_waiting))
        .merge(of_running.route_layer(handle).route_layer(to_running))
        .route_layer(once)
        .route_layer(from_fn_with_state(host.clone(), count_hang))
        .route_layer(known.clone());
    let routes = Router::from(of_daemon.with_state::<()>(daemon))
        .merge(of_host.with_state::<()>(host.clone()))
        .route("/v1/openapi.json", get(read_openapi).route_layer(known))
        .layer(map_request_with_state(name, identify_caller))
        // The check of names reads each body that is no stream, and enforces its limit.
        .layer(DefaultBodyLimit::disable())
        .layer(map_response(responses::describe_rejection))
        .layer(map_request(unread_body::discard_rest_on_drop))
        .fallback(|| async { HostError::not_found("no such request; see GET /v1/openapi.json") })
        .merge(model::router(host.clone()))
        .layer(from_fn(refuse_other_origins))
        .merge(serve_files());
    // Around the routes, because they change the path.
    Router::new()
        .fallback_service(routes)
        .layer(from_fn_with_state(host, access::check_access))
        .layer(map_request(versions::drop_strict_prefix))
        .layer(from_fn(versions::exchange_versions))
        .layer(map_request(note_arrival))
}

/// Serves the API to root on this host. It never ends.
pub async fn serve_socket(listener: UnixListener, daemon: Arc<Daemon>) -> std::io::Result<()> {
    let routes = router(daemon).into_make_service_with_connect_info::<Caller>();
    axum::serve(SocketListener(listener), routes).await
}

/// Serves the API to hosts, users and operators in the network. It never ends.
pub async fn serve_tls(listener: TlsListener, daemon: Arc<Daemon>) -> std::io::Result<()> {
    let routes = router(daemon).into_make_service_with_connect_info::<Caller>();
    axum::serve(listener, routes).await
}

/// Builds the routes for Prometheus and load balancers.
pub fn metrics_router(daemon: Arc<Daemon>) -> Router {
    Router::from(health::list_open_routes().with_state::<()>(daemon))
        .route_layer(from_fn_with_state(&DOCUMENT, refuse_unknown_names))
}

/// Returns the OpenAPI document of this daemon.
#[utoipa::path(
    get, path = "/v1/openapi.json", tag = "hosts",
    responses((status = 200, body = Object)),
)]
async fn read_openapi() -> impl IntoResponse {
    (
        [(header::CONTENT_TYPE, "application/json")],
        OPENAPI.as_str(),
    )
}

/// Serves routes in plain HTTP in the background, if there is an address for them.
pub async fn serve_tcp(addr: Option<SocketAddr>, routes: Router) -> Result<()> {
    let Some(addr) = addr else { return Ok(()) };
    let listener = TcpListener::bind(addr).await;
    let listener = listener.context(format!("listening on {addr}"))?;
    let listener = listener.tap_io(|stream| drop(stream.set_nodelay(true)));
    tasks::spawn(axum::serve(listener, routes).into_future());
    Ok(())
}

/// Listens on a socket that only root can use. Replaces one that no daemon listens on any more.
pub async fn listen(path: &Path) -> Result<UnixListener> {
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
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))
        .context("restricting the socket")?;
    Ok(listener)
}
