//! The HTTP API. `main.rs` serves it on a unix socket, and in a cluster also over TLS.
//! [`tidepool_proto::api`] describes its types.
//!
//! Long requests answer with lines of JSON while they work. The work runs in a task of its own, so
//! a client that goes away leaves nothing unfinished.

mod hosts;
mod inside;
pub mod model;
mod responses;
mod sandboxes;

use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;

use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::http::header;
use axum::routing::get;
use axum::serve::ListenerExt;
use tokio::net::{TcpListener, UnixListener};

use crate::daemon::Daemon;
use crate::error::{Context, HostError, Result};
use crate::metrics::METRICS;

/// The most bytes of a JSON request.
const MAX_REQUEST: usize = 4 << 20;

/// Builds the API's routes.
pub fn router(daemon: Arc<Daemon>) -> Router {
    let host = daemon.host.clone();
    hosts::router(daemon)
        .merge(sandboxes::router(host.clone()))
        .merge(inside::router(host.clone()))
        .layer(DefaultBodyLimit::max(MAX_REQUEST))
        .fallback(|| async { HostError::not_found("no such request; see the API's description") })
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
