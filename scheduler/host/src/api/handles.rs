//! The requests of a trainer's handle on a sandbox: its take-over and its mask. `api::router`
//! includes these routes, and puts [`serve_handle`] around those that the sandbox's host answers.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, Method};
use axum::middleware::Next;
use axum::response::Response;
use tidepool_basics::tasks;
use tidepool_host_client::{MASKED, OWNER};
use tidepool_proto::api::{Incident, Incidents, SandboxInfo, TakeOver};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::actor::Actor;
use crate::cluster::held_requests::{Arrival, is_awaited, read_waited};
use crate::error::Result;
use crate::host::Host;
use crate::host::sandbox_ref::SandboxRef;
use crate::operations::{masks, owners};
use crate::sandbox::Sandbox;
use crate::sandbox::lost_time::ClientWait;

pub(super) fn list_quiet_routes() -> OpenApiRouter<Arc<Host>> {
    OpenApiRouter::new().routes(routes!(take_over))
}

pub(super) fn list_waking_routes() -> OpenApiRouter<Arc<Host>> {
    OpenApiRouter::new().routes(routes!(add_to_mask))
}

/// Returns the owner that the client of a request knows, if that client takes part in take-overs.
pub(super) fn read_owner(headers: &HeaderMap) -> Option<String> {
    let owner = headers.get(OWNER)?;
    Some(String::from_utf8_lossy(owner.as_bytes()).into_owned())
}

/// Refuses a handle whose sandbox another client has taken over, and tells a handle of a mask.
pub(super) async fn serve_handle(
    State(host): State<Arc<Host>>,
    which: SandboxRef,
    request: Request,
    next: Next,
) -> Result<Response> {
    let Some(owner) = read_owner(request.headers()) else {
        let sandbox = host.sandboxes.guess(&which).ok();
        let _wait = (sandbox.as_ref()).and_then(|own| count_wait(&host, own, &request));
        return Ok(next.run(request).await);
    };
    let sandbox = host.sandboxes.resolve(&which).await?;
    owners::check_owner(&host, &sandbox, &owner).await?;
    let is_read = request.method() == Method::GET;
    if is_read {
        sandbox.wait_for_repeated_calls().await;
    }
    // A description takes its own look.
    let is_description = names_only_sandbox(&request);
    let _wait = count_wait(&host, &sandbox, &request);
    let mut response = next.run(request).await;
    let said = if is_read && !is_description && sandbox.instance().is_some() {
        // A reward may be read from a file long after the last turn, and may wait for a thaw.
        match masks::look_at_mask(&host, &sandbox, masks::HANDLE_WAIT).await {
            Some(mask) => (!mask.is_empty()).then_some("true"),
            None => Some("unknown"),
        }
    } else {
        sandbox.is_masked_here().then_some("true")
    };
    if let Some(said) = said {
        (response.headers_mut()).insert(MASKED, HeaderValue::from_static(said));
    }
    Ok(response)
}

fn names_only_sandbox(request: &Request) -> bool {
    let below = request.uri().path().strip_prefix("/v1/sandboxes/");
    below.is_some_and(|rest| !rest.contains('/'))
}

/// Tells a sandbox for how long a request has waited, and that its client waits from now on. That
/// wait ends with the head of the response, so work behind a streamed response begins its own.
fn count_wait<'a>(
    host: &'a Arc<Host>,
    sandbox: &'a Arc<Sandbox>,
    request: &Request,
) -> Option<ClientWait<'a>> {
    if !is_awaited(request) {
        // Its header tells of the wait of an earlier request.
        sandbox.note_loss(host, read_waited(request.headers()));
        return None;
    }
    sandbox.note_loss(host, Arrival::of(request).measure_wait(request.headers()));
    Some(sandbox.begin_client_wait(host))
}

/// Takes a sandbox over from earlier clients.
///
/// From now on, a request whose header `Tidepool-Owner` has another name is a conflict with the
/// reason `taken_over`. Requests without that header pass, and running commands go on.
#[utoipa::path(
    post, path = "/v1/sandboxes/{sandbox}/take-over", tag = "sandboxes",
    request_body = TakeOver, responses((status = 200, body = SandboxInfo)),
)]
async fn take_over(
    State(host): State<Arc<Host>>,
    actor: Actor,
    name: SandboxRef,
    Json(TakeOver { owner }): Json<TakeOver>,
) -> Result<Json<SandboxInfo>> {
    let take = async move {
        let info = owners::take_over(&host, &name, owner).await?;
        let event = actor.did(
            "sandbox.taken_over",
            format!("took sandbox {} over", info.name),
        );
        host.events.note(event.about(&info.name, info.id));
        Ok(Json(info))
    };
    tasks::spawn(take).await?
}

/// Masks a sandbox for an incident that only a client has seen.
///
/// It takes a checkpoint with the new mask, and returns that mask.
#[utoipa::path(
    post, path = "/v1/sandboxes/{sandbox}/mask", tag = "sandboxes",
    request_body = Incident, responses((status = 200, body = Vec<Incident>)),
)]
async fn add_to_mask(
    State(host): State<Arc<Host>>,
    name: SandboxRef,
    Json(incident): Json<Incident>,
) -> Result<Json<Incidents>> {
    let sandbox = host.sandboxes.find(&name)?;
    let add = async move { masks::add_to_mask(&host, &sandbox, incident).await };
    tasks::spawn(add).await?.map(Json)
}
