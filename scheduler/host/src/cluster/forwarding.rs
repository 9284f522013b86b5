//! Middleware of the API that forwards a request to its sandbox's host, and the list of the
//! sandboxes of all hosts.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::{Path, Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use tidepool_proto::ErrorKind;
use tidepool_proto::api::{SandboxInfo, SandboxState};
use tidepool_proto::hosts::HostState;

use crate::cluster::location::Location;
use crate::cluster::peers::FORWARDED;
use crate::error::{HostError, Result};
use crate::host::Host;

/// How long a request waits for a host that does not answer. A lost one has a successor by then.
const WAIT: Duration = Duration::from_secs(10);
/// How long a request waits until any host runs its sandbox.
const FAILOVER_WAIT: Duration = Duration::from_secs(30);
const RETRY: Duration = Duration::from_millis(50);
/// The time in which a host has to list its sandboxes.
const LIST_TIME: Duration = Duration::from_secs(2);

/// Sends a request for a sandbox to the host that has it, or lets this one answer.
pub(crate) async fn forward(
    State(host): State<Arc<Host>>,
    Path(parameters): Path<HashMap<String, String>>,
    request: Request,
    next: Next,
) -> Response {
    let was_forwarded = request.headers().contains_key(FORWARDED);
    let (Some(cluster), false) = (&host.cluster, was_forwarded) else {
        return next.run(request).await;
    };
    let which = parameters.get("sandbox").map_or("", String::as_str);
    let until = Instant::now() + WAIT;
    loop {
        let remote = match host.locate(which).await {
            Ok(Location::At(remote)) => remote,
            Ok(_) => return next.run(request).await,
            Err(e) => return e.into_response(),
        };
        match cluster.peers.connect(remote.addr).await {
            Ok(connection) => {
                let response = connection.send(request).await;
                return response.unwrap_or_else(IntoResponse::into_response);
            }
            Err(e) if Instant::now() > until => return e.into_response(),
            Err(_) => tokio::time::sleep(RETRY).await,
        }
    }
}

/// As [`forward`], for a request that needs the sandbox running: waits for a failover or a move.
pub(crate) async fn forward_to_running(
    State(host): State<Arc<Host>>,
    Path(parameters): Path<HashMap<String, String>>,
    request: Request,
    next: Next,
) -> Result<Response> {
    let Some(cluster) = &host.cluster else {
        return Ok(next.run(request).await);
    };
    let was_forwarded = request.headers().contains_key(FORWARDED);
    let which = parameters.get("sandbox").map_or("", String::as_str);
    let unavailable = |why| HostError::new(ErrorKind::Unavailable, format!("{which}: {why}"));
    let until = Instant::now() + FAILOVER_WAIT;
    loop {
        let obstacle = match host.locate(which).await {
            Ok(Location::Here(_)) => return Ok(next.run(request).await),
            Ok(Location::At(_)) if was_forwarded => return Err(unavailable("it has moved".into())),
            Ok(Location::At(remote)) => match cluster.peers.connect(remote.addr).await {
                Ok(connection) => return connection.send(request).await,
                Err(e) => e,
            },
            Ok(Location::Pending(why)) => unavailable(why),
            Ok(Location::Stranded(why)) => return Err(unavailable(why)),
            Err(e) => e,
        };
        if obstacle.kind != ErrorKind::Unavailable || Instant::now() > until {
            return Err(obstacle);
        }
        tokio::time::sleep(RETRY).await;
    }
}

impl Host {
    /// Lists the sandboxes that this host knows, oldest first.
    pub(crate) fn list_here(&self) -> Vec<SandboxInfo> {
        self.all().iter().map(|s| self.describe(s)).collect()
    }

    /// Lists the sandboxes of all hosts, oldest first.
    pub(crate) async fn list_everywhere(&self) -> Result<Vec<SandboxInfo>> {
        let Some(cluster) = &self.cluster else {
            return Ok(self.list_here());
        };
        self.learn_sandboxes().await?;
        let mut sandboxes = self.list_here();
        let hosts = self.store.client.hosts().await?;
        let others = hosts.iter().filter(|host| {
            host.id != cluster.id.0[..] && HostState::of(host.state).is_some_and(|s| s.has_lease())
        });
        let lists = others
            .filter_map(|host| host.addr.parse().ok())
            .map(|addr| {
                let list = cluster.peers.get::<Vec<SandboxInfo>>(addr, "/v1/sandboxes");
                tokio::time::timeout(LIST_TIME, list)
            });
        let lists = futures::future::join_all(lists).await;
        // Skip hosts that do not answer. Their sandboxes stay listed as dead.
        for running in lists.into_iter().flatten().flatten().flatten() {
            let runs_there = running.state != SandboxState::Dead;
            let known = sandboxes.iter_mut().find(|s| s.id == running.id);
            if let Some(known) = known.filter(|_| runs_there) {
                *known = running;
            }
        }
        Ok(sandboxes)
    }
}
