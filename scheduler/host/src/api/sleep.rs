//! The request for sleep, and the middleware of the requests that wake a sandbox.

use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use http_body_util::BodyExt;
use tidepool_basics::tasks;
use tidepool_proto::api::{MergeRequest, SandboxInfo};
use tidepool_proto::{ErrorKind, ErrorReason};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::actor::Actor;
use super::responses::MAX_REQUEST;
use crate::cluster::forwarding::forward_to_running;
use crate::error::{HostError, Result};
use crate::host::Host;
use crate::host::sandbox_ref::SandboxRef;
use crate::membership::peers::NO_WAKE;
use crate::operations::sleep::{sleep_now, use_sandbox};
use crate::sandbox::Sandbox;
use crate::sandbox::sleep::Use;

pub(super) fn list_routes() -> OpenApiRouter<Arc<Host>> {
    OpenApiRouter::new().routes(routes!(put_to_sleep))
}

/// Checkpoints a sandbox, and ends it until a request needs it.
///
/// It is a conflict if a client waits for a command, if a connection is open, or if its processes
/// cannot be kept. Background commands go on after the wake.
#[utoipa::path(
    post, path = "/v1/sandboxes/{sandbox}/sleep", tag = "sandboxes",
    responses((status = 200, body = SandboxInfo)),
)]
async fn put_to_sleep(
    State(host): State<Arc<Host>>,
    actor: Actor,
    name: SandboxRef,
) -> Result<Json<SandboxInfo>> {
    let sandbox = host.sandboxes.find(&name)?;
    let sleep = async move {
        if sleep_now(&host, &sandbox).await? {
            let name = &sandbox.record.name;
            let event = actor.did("sandbox.slept", format!("put sandbox {name} to sleep"));
            host.events.record(event.about(name, sandbox.id)).await;
        }
        Ok(Json(sandbox.info()))
    };
    tasks::spawn(sleep).await?
}

/// Wakes the sandbox of a request that this host is to answer, and keeps it awake until the end of
/// the response. A tunnel keeps the extensions of its request for that.
pub(super) async fn keep_awake(
    State(host): State<Arc<Host>>,
    which: SandboxRef,
    mut request: Request,
    next: Next,
) -> Result<Response> {
    let Ok(sandbox) = host.sandboxes.find(&which) else {
        return Ok(next.run(request).await);
    };
    let using = if request.headers().contains_key(NO_WAKE) {
        use_if_awake(&sandbox).await
    } else {
        use_sandbox(&host, &sandbox).await
    };
    let using = match using {
        Err(e) if e.reason == Some(ErrorReason::Starting) => {
            return forward_to_running(State(host), which, request, next).await;
        }
        using => Arc::new(using?),
    };
    request.extensions_mut().insert(using.clone());
    let hold = move |error| {
        let _held = &using;
        error
    };
    Ok(next
        .run(request)
        .await
        .map(|body| Body::new(body.map_err(hold))))
}

/// As [`keep_awake`], but the dry run of a merge lets the sandbox sleep.
pub(super) async fn keep_awake_to_merge(
    host: State<Arc<Host>>,
    which: SandboxRef,
    request: Request,
    next: Next,
) -> Result<Response> {
    let (head, body) = request.into_parts();
    let body = axum::body::to_bytes(body, MAX_REQUEST).await;
    let body = body.map_err(|e| HostError::invalid(format!("cannot read the request: {e}")))?;
    let applies = serde_json::from_slice::<MergeRequest>(&body).is_ok_and(|merge| merge.apply);
    let request = Request::from_parts(head, body.into());
    if applies {
        keep_awake(host, which, request, next).await
    } else {
        Ok(next.run(request).await)
    }
}

async fn use_if_awake(sandbox: &Sandbox) -> Result<Use> {
    let using = sandbox.sleep.begin_use().await;
    if sandbox.is_asleep() {
        let text = format!(
            "{} sleeps, and a read-only token does not wake it; its turns and diffs can be read",
            sandbox.record.name
        );
        return Err(HostError::new(ErrorKind::Denied, text));
    }
    Ok(using)
}
