//! Requests of operators about this daemon and the hosts of its cluster. `api::router` includes
//! these routes.

use std::sync::Arc;

use axum::extract::{Path, State};
use axum::http::HeaderMap;
use axum::response::Response;
use axum::routing::{get, post};
use axum::{Json, Router};
use tidepool_proto::api::*;

use super::responses::{Done, stream_work};
use crate::cluster::evacuation::leave_machine;
use crate::daemon::Daemon;
use crate::error::Result;
use crate::membership::peers::FORWARDED;

type WithDaemon = State<Arc<Daemon>>;

pub(super) fn router(daemon: Arc<Daemon>) -> Router {
    Router::new()
        .route("/v1/status", get(read_status))
        .route("/v1/hosts", get(list_hosts).post(invite_hosts))
        .route("/v1/hosts/key", post(give_key))
        .route("/v1/hosts/{host}/state", post(change_host))
        .route("/v1/hosts/{host}/evacuate", post(evacuate_host))
        .route("/v1/sandboxes/{sandbox}/move", post(move_sandbox))
        .with_state(daemon)
}

async fn read_status(State(daemon): WithDaemon) -> Result<Json<HostStatus>> {
    daemon.read_status().await.map(Json)
}

async fn list_hosts(State(daemon): WithDaemon) -> Result<Json<Vec<HostInfo>>> {
    daemon.fleet()?.list_hosts().await.map(Json)
}

async fn invite_hosts(
    State(daemon): WithDaemon,
    Json(request): Json<InviteHosts>,
) -> Result<Json<HostInvitation>> {
    daemon.fleet()?.invite_hosts(&request).await.map(Json)
}

async fn give_key(State(daemon): WithDaemon, secret: String) -> Result<String> {
    daemon.fleet()?.give_key(&secret)
}

async fn change_host(
    State(daemon): WithDaemon,
    Path(which): Path<String>,
    Json(request): Json<ChangeHost>,
) -> Result<Done> {
    daemon.fleet()?.change_host(&which, &request).await?;
    Ok(Done)
}

async fn evacuate_host(
    State(daemon): WithDaemon,
    Path(which): Path<String>,
    headers: HeaderMap,
    Json(request): Json<EvacuateHost>,
) -> Response {
    // `Fleet::evacuate_host` forwards the request to the host that has to leave.
    let is_leaving = headers.contains_key(FORWARDED);
    stream_work(|_| async move {
        if is_leaving {
            return leave_machine(&daemon.host, &request).await;
        }
        daemon.fleet()?.evacuate_host(&which, &request).await
    })
}

async fn move_sandbox(
    State(daemon): WithDaemon,
    Path(name): Path<String>,
    Json(request): Json<MoveSandbox>,
) -> Result<Json<SandboxInfo>> {
    daemon
        .fleet()?
        .move_sandbox(&name, &request.host)
        .await
        .map(Json)
}
