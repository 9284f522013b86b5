//! The request for new limits. The sandbox's host answers, or the asked host if it runs nowhere.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use tidepool_basics::tasks;
use tidepool_proto::api::{ResizeSandbox, SandboxInfo};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::actor::Actor;
use crate::cluster::resize::resize_or_move;
use crate::error::Result;
use crate::host::Host;
use crate::host::sandbox_ref::SandboxRef;

pub(super) fn list_routes() -> OpenApiRouter<Arc<Host>> {
    OpenApiRouter::new().routes(routes!(resize_sandbox))
}

/// Gives a sandbox new limits, and keeps its processes.
///
/// The sandbox moves if its new memory does not fit its host, and fits another. The request does
/// not wake a sandbox, and is safe to repeat. MicroVMs refuse it.
#[utoipa::path(
    post, path = "/v1/sandboxes/{sandbox}/resize", tag = "sandboxes",
    request_body = ResizeSandbox, responses((status = 200, body = SandboxInfo)),
)]
async fn resize_sandbox(
    State(host): State<Arc<Host>>,
    actor: Actor,
    name: SandboxRef,
    Json(request): Json<ResizeSandbox>,
) -> Result<Json<SandboxInfo>> {
    let sandbox = host.sandboxes.find(&name)?;
    let resize = async move {
        let info = resize_or_move(&host, &sandbox, request).await?;
        let event = (actor.changed("resized", &sandbox))
            .with_optional("memory_bytes", request.memory_bytes)
            .with_optional("cpu_millis", request.cpu_millis)
            .with_optional("pids", request.pids)
            .with_optional("disk_bytes", request.disk_bytes);
        host.events.record(event).await;
        Ok(Json(info))
    };
    tasks::spawn(resize).await?
}
