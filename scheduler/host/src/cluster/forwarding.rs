//! Middleware of the API that forwards a request to its sandbox's host.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::{Path, Query, Request, State};
use axum::http::Method;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use tidepool_proto::api::RemoveQuery;
use tidepool_proto::hosts::HostState;
use tidepool_proto::{ErrorKind, ErrorReason};

use crate::cluster::held_requests::{Arrival, HeldRequest, has_pending_report, wait_for_departure};
use crate::error::Result;
use crate::host::Host;
use crate::host::locator::{Location, RemoteSandbox};
use crate::host::sandbox_ref::{BOUND_ID, SandboxRef};
use crate::membership::Membership;
use crate::membership::peers::{FORWARDED, PeerConnection};

/// How long a request waits for a host that does not answer. A lost one has a successor by then.
const WAIT: Duration = Duration::from_secs(10);
/// How long a request waits until any host runs its sandbox.
const FAILOVER_WAIT: Duration = Duration::from_secs(30);
const RETRY: Duration = Duration::from_millis(50);
const RESTART_POLL: Duration = Duration::from_millis(200);
/// A host that has not taken a connection by then may hang, and may soon lose its sandbox.
const CONNECT_PATIENCE: Duration = Duration::from_millis(200);

/// Keeps the other host from resolving the name of a request again.
fn bind_request(mut request: Request, remote: &RemoteSandbox) -> Request {
    let id = remote.id.to_string().parse().expect("an id is ASCII");
    request.headers_mut().insert(BOUND_ID, id);
    request
}

/// Connects to the host of a sandbox, unless the sandbox leaves that host first.
async fn connect_to_holder(
    host: &Host,
    membership: &Membership,
    remote: &RemoteSandbox,
) -> Result<PeerConnection> {
    tokio::select! {
        connection = membership.peers.connect(remote.addr) => connection,
        moved = wait_for_departure(host, remote, CONNECT_PATIENCE) => Err(moved),
    }
}

/// An announced restart ends in time, with a new daemon or with a failover.
async fn is_restarting(host: &Host, remote: &RemoteSandbox) -> bool {
    let info = host.store.client.assignment(remote.id).await;
    info.is_ok_and(|info| {
        info.holder
            .is_some_and(|holder| holder.is_restarting() && holder.state != HostState::Lost.code())
    })
}

fn asks_to_forget(request: &Request) -> bool {
    request.method() == Method::DELETE
        && Query::<RemoveQuery>::try_from_uri(request.uri()).is_ok_and(|query| query.forget)
}

/// Sends a request for a sandbox to the host that has it, or lets this one answer.
pub(crate) async fn forward(
    State(host): State<Arc<Host>>,
    Path(parameters): Path<HashMap<String, String>>,
    which: SandboxRef,
    mut request: Request,
    next: Next,
) -> Response {
    let was_forwarded = request.headers().contains_key(FORWARDED);
    let Some(membership) = &host.membership else {
        return next.run(request).await;
    };
    if was_forwarded {
        // This host answers in any case. Its error has to tell where the sandbox is by now.
        let _ = host.locator().locate_sandbox(&which).await;
        return next.run(request).await;
    }
    let mut until = Instant::now() + WAIT;
    let mut held = HeldRequest::of(&host, &which, &request);
    let mut hand_over = |request: &mut Request| {
        held.iter_mut().for_each(|held| held.hand_over(request));
    };
    loop {
        let remote = match host.locator().locate_sandbox(&which).await {
            // A description or a removal must not overtake the report of an abandoned request.
            Ok(Location::At(_) | Location::Here(_))
                if has_pending_report(&host, &which) && Instant::now() < until =>
            {
                tokio::time::sleep(RETRY).await;
                continue;
            }
            Ok(Location::At(remote)) => remote,
            Ok(_) => {
                hand_over(&mut request);
                return next.run(request).await;
            }
            Err(e) => return e.into_response(),
        };
        match connect_to_holder(&host, membership, &remote).await {
            Ok(connection) => {
                hand_over(&mut request);
                let is_deletion = parameters.len() == 1 && asks_to_forget(&request);
                let response = connection.send(bind_request(request, &remote)).await;
                let response = response.unwrap_or_else(IntoResponse::into_response);
                if is_deletion && response.status().is_success() {
                    host.sandboxes.forget_removed(remote.id);
                }
                return response;
            }
            Err(_) if is_restarting(&host, &remote).await => {
                until = Instant::now() + WAIT;
                tokio::time::sleep(RESTART_POLL).await;
            }
            Err(e) if Instant::now() > until => return e.into_response(),
            Err(_) => membership.pollers.pause(RETRY).await,
        }
    }
}

/// As [`forward`], for a request that needs the sandbox running: waits for a failover or a move.
pub(crate) async fn forward_to_running(
    State(host): State<Arc<Host>>,
    which: SandboxRef,
    request: Request,
    next: Next,
) -> Result<Response> {
    forward_when_settled(&host, &which, request, next, false).await
}

/// As [`forward_to_running`], but this host answers at once if the sandbox waits here for memory.
pub(crate) async fn forward_to_running_or_waiting(
    State(host): State<Arc<Host>>,
    which: SandboxRef,
    request: Request,
    next: Next,
) -> Result<Response> {
    forward_when_settled(&host, &which, request, next, true).await
}

async fn forward_when_settled(
    host: &Arc<Host>,
    which: &SandboxRef,
    mut request: Request,
    next: Next,
    takes_waiting: bool,
) -> Result<Response> {
    let Some(membership) = &host.membership else {
        return Ok(next.run(request).await);
    };
    let was_forwarded = request.headers().contains_key(FORWARDED);
    let mut until = Instant::now() + FAILOVER_WAIT;
    let mut held = HeldRequest::begin(host, which, Arrival::of(&request), request.headers());
    loop {
        let obstacle = match host.locator().locate_sandbox(which).await {
            Ok(Location::Here(_)) => {
                held.hand_over(&mut request);
                return Ok(next.run(request).await);
            }
            Ok(moved @ Location::At(_)) if was_forwarded => return Err(moved.describe(which)),
            Ok(Location::At(remote)) => match connect_to_holder(host, membership, &remote).await {
                Ok(connection) => {
                    held.hand_over(&mut request);
                    return connection.send(bind_request(request, &remote)).await;
                }
                Err(e) if e.reason == Some(ErrorReason::Moved) => e,
                Err(e) if is_restarting(host, &remote).await => {
                    until = Instant::now() + FAILOVER_WAIT;
                    tokio::time::sleep(RESTART_POLL).await;
                    e
                }
                Err(e) => {
                    membership.peers.links.check_hope(remote.addr)?;
                    e
                }
            },
            Ok(pending @ Location::Pending(_)) => {
                let id = which
                    .id()
                    .filter(|id| takes_waiting && membership.find_wait(*id).is_some());
                // The work keeps this host from starting the sandbox, and from passing it on.
                if let Some(_work) = id.and_then(|id| membership.begin_work(id)) {
                    held.hand_over(&mut request);
                    return Ok(next.run(request).await);
                }
                pending.describe(which)
            }
            Ok(stranded @ Location::Stranded(_)) => return Err(stranded.describe(which)),
            Err(e) => e,
        };
        if obstacle.kind != ErrorKind::Unavailable || Instant::now() > until {
            return Err(obstacle);
        }
        membership.pollers.pause(RETRY).await;
    }
}
