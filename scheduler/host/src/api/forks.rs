//! Requests for forks, ready instances and merges. The parent's host answers them.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::HeaderMap;
use axum::response::Response;
use tidepool_proto::api::*;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::actor::Actor;
use super::responses::{LINES, stream_work};
use crate::cluster::forks;
use crate::host::Host;
use crate::host::sandbox_ref::SandboxRef;
use crate::operations::{fork, merge, ready};

type WithHost = State<Arc<Host>>;

pub(super) fn list_routes() -> OpenApiRouter<Arc<Host>> {
    OpenApiRouter::new()
        .routes(routes!(fork_sandbox))
        .routes(routes!(fork_many))
        .routes(routes!(keep_ready))
}

/// The route that wakes a sleeping sandbox, unless the request is a dry run.
pub(super) fn list_merging_routes() -> OpenApiRouter<Arc<Host>> {
    OpenApiRouter::new().routes(routes!(merge_sandbox))
}

/// Creates a sandbox from a checkpoint of this one.
#[utoipa::path(
    post, path = "/v1/sandboxes/{sandbox}/fork", tag = "checkpoints",
    request_body = ForkRequest,
    responses((status = 200, body = Event<RestoreInfo>, content_type = LINES)),
)]
async fn fork_sandbox(
    State(host): WithHost,
    actor: Actor,
    name: SandboxRef,
    headers: HeaderMap,
    Json(request): Json<ForkRequest>,
) -> Response {
    stream_work(|report| async move {
        if actor.is_peer {
            let company = if headers.contains_key(forks::BATCH) {
                fork::Company::Batch
            } else {
                fork::Company::Single
            };
            return fork::fork_sandbox(&host, &name, request, company, report).await;
        }
        let parent = host.sandboxes.resolve(&name).await?;
        let made = forks::fork_anywhere(&host, &parent, request, &report).await?;
        host.events.record(actor.forked(&parent, &made)).await;
        Ok(made)
    })
}

/// Creates up to 1,000 sandboxes from one checkpoint, on all hosts.
#[utoipa::path(
    post, path = "/v1/sandboxes/{sandbox}/forks", tag = "checkpoints",
    request_body = ForkMany, responses((status = 200, body = Event<Forks>, content_type = LINES)),
)]
async fn fork_many(
    State(host): WithHost,
    actor: Actor,
    name: SandboxRef,
    Json(request): Json<ForkMany>,
) -> Response {
    stream_work(|report| async move {
        let parent = host.sandboxes.find(&name)?;
        let forks = forks::fork_many(host.clone(), &name, request, report).await?;
        for made in &forks.made {
            host.events.note(actor.forked(&parent, made));
        }
        host.events.flush().await;
        Ok(forks)
    })
}

/// Restores a checkpoint ahead, so that the next forks or the next rollback start at once.
///
/// The instances wait, frozen, on the sandbox's host, which removes them if it needs their memory.
/// The request is safe to repeat. MicroVMs and sandboxes with host directories refuse it.
#[utoipa::path(
    post, path = "/v1/sandboxes/{sandbox}/checkpoints/{checkpoint}/ready", tag = "checkpoints",
    request_body = KeepReady,
    responses((status = 200, body = Event<ReadyInfo>, content_type = LINES)),
)]
async fn keep_ready(
    State(host): WithHost,
    name: SandboxRef,
    Path((_, which)): Path<(String, String)>,
    Json(request): Json<KeepReady>,
) -> Response {
    stream_work(|_| async move { ready::keep_ready(&host, &name, &which, request).await })
}

/// Merges the file changes of another sandbox into this one.
#[utoipa::path(
    post, path = "/v1/sandboxes/{sandbox}/merge", tag = "checkpoints",
    request_body = MergeRequest,
    responses((status = 200, body = Event<MergeInfo>, content_type = LINES)),
)]
async fn merge_sandbox(
    State(host): WithHost,
    actor: Actor,
    name: SandboxRef,
    Json(request): Json<MergeRequest>,
) -> Response {
    stream_work(|report| async move {
        let sandbox = host.sandboxes.find(&name)?;
        let _wait = sandbox.begin_client_wait(&host);
        let from = SandboxRef::new(&request.from);
        let merged = merge::merge_sandbox(host.clone(), (&name, &from), request, report).await?;
        if let Some(turn) = merged.turn.as_ref().map(|turn| turn.turn) {
            let name = &sandbox.record.name;
            let message = format!("merged the files of {from} into sandbox {name}");
            let mut event = actor.did("sandbox.merged", message).about(name, sandbox.id);
            if let Ok(other) = host.sandboxes.find(&from) {
                event = event.involving("source", &other.record.name, other.id);
            }
            let event = event.once_for(format!("{} {turn}", sandbox.id));
            host.events.record(event.with("turn", turn)).await;
        }
        Ok(merged)
    })
}
