//! Requests of operators about this daemon and the hosts of its cluster. `api::router` includes
//! these routes.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, Request, State};
use axum::http::HeaderMap;
use axum::response::Response;
use tidepool_basics::tasks;
use tidepool_proto::ErrorKind;
use tidepool_proto::api::space::ImageCache;
use tidepool_proto::api::*;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::actor::Actor;
use super::responses::{LINES, stream_work, upgrade_to_tunnel};
use crate::cluster::evacuation::leave_machine;
use crate::cluster::rebalance;
use crate::daemon::Daemon;
use crate::error::{HostError, Result};
use crate::host::sandbox_ref::SandboxRef;
use crate::host::space::measure_own_images;
use crate::membership::peers::FORWARDED;
use crate::notices::remove_marker;
use crate::operations::teams::suggest_full_name;

type WithDaemon = State<Arc<Daemon>>;

pub(super) fn list_routes() -> OpenApiRouter<Arc<Daemon>> {
    OpenApiRouter::new()
        .routes(routes!(read_status))
        .routes(routes!(list_hosts))
        .routes(routes!(invite_hosts))
        .routes(routes!(give_key))
        .routes(routes!(measure_images))
        .routes(routes!(open_detour))
        .routes(routes!(change_host))
        .routes(routes!(plan_drain))
        .routes(routes!(evacuate_host))
        .routes(routes!(rebalance_hosts))
        .routes(routes!(move_sandbox))
}

/// Shows the daemon, its machine and its store.
#[utoipa::path(
    get, path = "/v1/status", tag = "hosts",
    responses((status = 200, body = HostStatus)),
)]
async fn read_status(State(daemon): WithDaemon) -> Result<Json<HostStatus>> {
    daemon.read_status().await.map(Json)
}

/// Lists the hosts of the cluster.
#[utoipa::path(
    get, path = "/v1/hosts", tag = "hosts",
    responses((status = 200, body = Vec<HostInfo>)),
)]
async fn list_hosts(State(daemon): WithDaemon) -> Result<Json<Vec<HostInfo>>> {
    daemon.fleet()?.list_hosts().await.map(Json)
}

/// Makes a token with which hosts join the cluster.
///
/// A host that joins gets a store node, and with it the authority's key. A spot host gets neither.
#[utoipa::path(
    post, path = "/v1/hosts", tag = "hosts",
    request_body = InviteHosts, responses((status = 200, body = HostInvitation)),
)]
async fn invite_hosts(
    State(daemon): WithDaemon,
    actor: Actor,
    Json(request): Json<InviteHosts>,
) -> Result<Json<HostInvitation>> {
    if actor.is_host {
        let text = "the role host does not allow invitations; use an operator's certificate, or \
                    the socket of a host with a store node";
        return Err(HostError::new(ErrorKind::Denied, text));
    }
    let invitation = daemon.fleet()?.invite_hosts(&request).await?;
    let event = actor.did("host.invited", "made a token for new hosts");
    let event = event
        .with("uses", request.uses)
        .with("minutes", request.minutes)
        .with("spot", request.spot);
    daemon.host.events.record(event).await;
    Ok(Json(invitation))
}

/// Gives the domain key to a joining host.
///
/// The request is the secret of an invitation, and the response the key, both in hex.
#[utoipa::path(
    post, path = "/v1/hosts/key", tag = "between hosts",
    request_body(content = String, content_type = "text/plain"),
    responses((status = 200, body = String, content_type = "text/plain")),
)]
async fn give_key(State(daemon): WithDaemon, secret: String) -> Result<String> {
    daemon.fleet()?.give_key(&secret)
}

/// Measures the images on this host's disk.
#[utoipa::path(
    get, path = "/v1/hosts/images", tag = "between hosts",
    responses((status = 200, body = ImageCache)),
)]
async fn measure_images(State(daemon): WithDaemon) -> Result<Json<ImageCache>> {
    measure_own_images(&daemon.host).await.map(Json)
}

/// Connects a host to the API of another one, which it cannot reach itself.
///
/// The request needs `Connection: upgrade` and `Upgrade: tcp`. The two hosts then speak TLS.
#[utoipa::path(
    get, path = "/v1/hosts/{host}/detour", tag = "between hosts",
    responses((status = 101, description = "The connection carries the TCP stream.")),
)]
async fn open_detour(
    State(daemon): WithDaemon,
    actor: Actor,
    Path(which): Path<String>,
    request: Request,
) -> Result<Response> {
    if !actor.is_peer {
        let text = "only hosts take detours; any host answers a client for every sandbox";
        return Err(HostError::new(ErrorKind::Denied, text));
    }
    let stream = daemon.fleet()?.dial_host(&which).await?;
    Ok(upgrade_to_tunnel(request, stream))
}

/// Through a host without a store node, only operators and root change hosts.
fn check_right_to_change(daemon: &Daemon, actor: &Actor) -> Result<()> {
    if actor.is_operator || daemon.require_operator().is_ok() {
        return Ok(());
    }
    let text = "with a separate store, a change of hosts needs an operator's certificate, or the \
                socket of a host; `tidepool-store issue-client --role operator` makes one";
    Err(HostError::new(ErrorKind::Denied, text))
}

/// Drains a host, makes it active again, or removes it.
///
/// The removal of a lost host also removes its store node, unless that responds.
#[utoipa::path(
    post, path = "/v1/hosts/{host}/state", tag = "hosts",
    request_body = ChangeHost, responses((status = 200, body = HostChange)),
)]
async fn change_host(
    State(daemon): WithDaemon,
    actor: Actor,
    Path(which): Path<String>,
    headers: HeaderMap,
    Json(request): Json<ChangeHost>,
) -> Result<Json<HostChange>> {
    // Another host tells this one that an operator has drained it.
    if actor.is_peer && headers.contains_key(FORWARDED) {
        return remove_marker(&daemon.host).map(|()| Json(HostChange::default()));
    }
    check_right_to_change(&daemon, &actor)?;
    let change = daemon.fleet()?.change_host(&which, &request).await?;
    daemon.health.forget_check();
    let event = actor.did(
        "host.changed",
        format!("host {which} is now {}", request.state),
    );
    let event = event.on_host(&which).with("state", &request.state);
    daemon.host.events.record(event).await;
    Ok(Json(change))
}

/// Tells where a drain of a host would move its sandboxes now, and which ones would stay.
#[utoipa::path(
    get, path = "/v1/hosts/{host}/drain", tag = "hosts",
    responses((status = 200, body = MovePlan)),
)]
async fn plan_drain(
    State(daemon): WithDaemon,
    Path(which): Path<String>,
) -> Result<Json<MovePlan>> {
    daemon.fleet()?.plan_drain(&which).await.map(Json)
}

/// Moves sandboxes from full hosts to emptier ones.
///
/// Sandboxes with host directories, or with a command that has input, stay where they are.
#[utoipa::path(
    post, path = "/v1/hosts/rebalance", tag = "hosts",
    request_body = RebalanceHosts,
    responses((status = 200, body = Event<MovePlan>, content_type = LINES)),
)]
async fn rebalance_hosts(
    State(daemon): WithDaemon,
    actor: Actor,
    Json(request): Json<RebalanceHosts>,
) -> Response {
    stream_work(|_| async move {
        if actor.is_peer {
            return rebalance::give_away_surplus(&daemon.host, &request).await;
        }
        check_right_to_change(&daemon, &actor)?;
        let plan = rebalance::rebalance_hosts(&daemon.host, &request).await?;
        if !request.dry_run {
            let event = actor.did("host.rebalanced", "evened out the hosts");
            let event = event.with("moved", plan.moves.len());
            daemon.host.events.record(event).await;
        }
        Ok(plan)
    })
}

/// Moves all sandboxes of a host to others before a deadline.
#[utoipa::path(
    post, path = "/v1/hosts/{host}/evacuate", tag = "hosts",
    request_body = EvacuateHost,
    responses((status = 200, body = Event<Evacuation>, content_type = LINES)),
)]
async fn evacuate_host(
    State(daemon): WithDaemon,
    actor: Actor,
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
        check_right_to_change(&daemon, &actor)?;
        let evacuation = daemon.fleet()?.evacuate_host(&which, &request).await?;
        let event = actor.did("host.evacuated", format!("evacuated host {which}"));
        let event = event.on_host(&which).with("moved", evacuation.moved);
        let event = event.with("remaining", evacuation.remaining.len());
        daemon.host.events.record(event).await;
        Ok(evacuation)
    })
}

/// Moves a sandbox to another host, and answers once it runs there.
#[utoipa::path(
    post, path = "/v1/sandboxes/{sandbox}/move", tag = "sandboxes",
    request_body = MoveSandbox, responses((status = 200, body = SandboxInfo)),
)]
async fn move_sandbox(
    State(daemon): WithDaemon,
    actor: Actor,
    name: SandboxRef,
    Json(request): Json<MoveSandbox>,
) -> Result<Json<SandboxInfo>> {
    // In a task: the sandbox moves even if the client leaves, so its event must be logged too.
    let moved = async move {
        let fleet = daemon.fleet()?;
        let info = match fleet
            .move_sandbox(&name, &request.host, "moved by a user")
            .await
        {
            Ok(info) => info,
            Err(e) => return Err(suggest_full_name(&daemon.host, &name, e).await),
        };
        let to = info.host.as_ref().unwrap_or(&request.host);
        let event = actor.did(
            "sandbox.moved",
            format!("moved sandbox {} to {to}", info.name),
        );
        let event = event.about(&info.name, info.id).on_host(to);
        daemon.host.events.record(event).await;
        Ok(Json(info))
    };
    tasks::spawn(moved).await?
}
