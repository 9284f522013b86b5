//! The renewal of a time to live. The asked host answers it from the store.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use tidepool_proto::api::{RenewSandbox, Renewal};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::actor::Actor;
use crate::error::Result;
use crate::host::Host;
use crate::host::sandbox_ref::SandboxRef;
use crate::operations::lifetimes;

pub(super) fn list_routes() -> OpenApiRouter<Arc<Host>> {
    OpenApiRouter::new().routes(routes!(renew_sandbox))
}

/// Begins the time to live of a sandbox anew, and can change or remove it.
///
/// It does not wake the sandbox. It is a conflict if the removal of the expired sandbox has begun.
#[utoipa::path(
    post, path = "/v1/sandboxes/{sandbox}/renew", tag = "sandboxes",
    request_body = RenewSandbox, responses((status = 200, body = Renewal)),
)]
async fn renew_sandbox(
    State(host): State<Arc<Host>>,
    actor: Actor,
    name: SandboxRef,
    Json(request): Json<RenewSandbox>,
) -> Result<Json<Renewal>> {
    let (id, renewal) = lifetimes::renew_sandbox(&host, &name, request).await?;
    // Plain renewals would flood the log.
    if request != RenewSandbox::default() {
        let message = match (&renewal.sandbox, renewal.lifetime) {
            (name, Some(new)) => format!(
                "set the time to live of sandbox {name} to {} s; action at its end: {}",
                new.ttl_s,
                new.on_expiry.name()
            ),
            (name, None) => format!("removed the time to live of sandbox {name}"),
        };
        let event = (actor.did("sandbox.lifetime_changed", message))
            .about(&renewal.sandbox, id)
            .with("ttl_s", renewal.lifetime.map_or(0, |new| new.ttl_s))
            .with_optional("on_expiry", renewal.lifetime.map(|l| l.on_expiry.name()));
        host.events.record(event).await;
    }
    Ok(Json(renewal))
}
