//! Requests about rules, secrets, ledgers and transactions. `api::router` includes these routes.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State};
use axum::response::Response;
use tidepool_basics::tasks;
use tidepool_proto::api::Event;
use tidepool_proto::api::egress::*;
use tidepool_proto::api::egress_change::EgressChange;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::actor::Actor;
use super::responses::{LINES, stream_work};
use crate::error::{HostError, Result};
use crate::events::NewEvent;
use crate::host::Host;
use crate::host::sandbox_ref::SandboxRef;
use crate::operations::first_rules::ensure_filtered;
use crate::operations::{egress, secrets, transactions};
use crate::sandbox::Sandbox;

type WithHost = State<Arc<Host>>;

/// The routes that the asked host answers itself.
pub(super) fn list_own_routes() -> OpenApiRouter<Arc<Host>> {
    OpenApiRouter::new()
        .routes(routes!(list_secrets))
        .routes(routes!(set_secret))
        .routes(routes!(remove_secret))
}

/// The routes that the sandbox's host answers.
pub(super) fn list_forwarded_routes() -> OpenApiRouter<Arc<Host>> {
    OpenApiRouter::new()
        .routes(routes!(show_egress))
        .routes(routes!(replace_egress))
        .routes(routes!(change_egress))
        .routes(routes!(list_writes))
        .routes(routes!(show_transaction))
}

/// The routes that wait for a failover.
pub(super) fn list_running_routes() -> OpenApiRouter<Arc<Host>> {
    OpenApiRouter::new()
        .routes(routes!(resolve_writes))
        .routes(routes!(begin_transaction))
        .routes(routes!(commit_transaction))
        .routes(routes!(abort_transaction))
}

/// Lists the secrets, without their values.
#[utoipa::path(
    get, path = "/v1/secrets", tag = "egress",
    responses((status = 200, body = Vec<SecretInfo>)),
)]
async fn list_secrets(State(host): WithHost, actor: Actor) -> Result<Json<Vec<SecretInfo>>> {
    secrets::list_secrets(&host, actor.team()).await.map(Json)
}

/// Stores a secret, or replaces it.
#[utoipa::path(
    post, path = "/v1/secrets/{secret}", tag = "egress",
    request_body = SetSecret, responses((status = 200, body = SecretInfo)),
)]
async fn set_secret(
    State(host): WithHost,
    actor: Actor,
    Path(name): Path<String>,
    Json(new): Json<SetSecret>,
) -> Result<Json<SecretInfo>> {
    let info = secrets::set_secret(&host, name, new).await?;
    let event = actor.did("secret.set", format!("set the secret {}", info.name));
    host.events
        .record(event.concerning("secret", &info.name))
        .await;
    Ok(Json(info))
}

/// Removes a secret. No later request of any sandbox gets its value.
#[utoipa::path(
    delete, path = "/v1/secrets/{secret}", tag = "egress",
    responses((status = 200, body = SecretInfo)),
)]
async fn remove_secret(
    State(host): WithHost,
    actor: Actor,
    Path(name): Path<String>,
) -> Result<Json<SecretInfo>> {
    let info = secrets::remove_secret(&host, &name).await?;
    let event = actor.did("secret.removed", format!("removed the secret {name}"));
    host.events.record(event.concerning("secret", &name)).await;
    Ok(Json(info))
}

/// Shows the rules of a sandbox.
#[utoipa::path(
    get, path = "/v1/sandboxes/{sandbox}/egress", tag = "egress",
    responses((status = 200, body = EgressPolicy)),
)]
async fn show_egress(State(host): WithHost, name: SandboxRef) -> Result<Json<EgressPolicy>> {
    let sandbox = host.sandboxes.find(&name)?;
    egress::show_policy(&host, &sandbox).await.map(Json)
}

/// Replaces the rules of a sandbox, and closes the connections that they forbid. If these are its
/// first rules, all its connections to the outside end.
#[utoipa::path(
    post, path = "/v1/sandboxes/{sandbox}/egress", tag = "egress",
    request_body = EgressPolicy, responses((status = 200, body = EgressPolicy)),
)]
async fn replace_egress(
    State(host): WithHost,
    actor: Actor,
    name: SandboxRef,
    Json(policy): Json<EgressPolicy>,
) -> Result<Json<EgressPolicy>> {
    let sandbox = host.sandboxes.find(&name)?;
    let replace = async move {
        ensure_filtered(&host, &sandbox, &policy).await?;
        apply_change(host, actor, name, move |_| Ok(policy.clone())).await
    };
    tasks::spawn(replace).await?
}

/// Changes some rules of a sandbox in one step, so that no parallel change is lost.
#[utoipa::path(
    post, path = "/v1/sandboxes/{sandbox}/egress/changes", tag = "egress",
    request_body = EgressChange, responses((status = 200, body = EgressPolicy)),
)]
async fn change_egress(
    State(host): WithHost,
    actor: Actor,
    name: SandboxRef,
    Json(change): Json<EgressChange>,
) -> Result<Json<EgressPolicy>> {
    let apply = move |old: &EgressPolicy| change.apply_to(old).map_err(HostError::invalid);
    apply_change(host, actor, name, apply).await
}

async fn apply_change(
    host: Arc<Host>,
    actor: Actor,
    name: SandboxRef,
    apply: impl Fn(&EgressPolicy) -> Result<EgressPolicy> + Send + Sync + 'static,
) -> Result<Json<EgressPolicy>> {
    let sandbox = host.sandboxes.find(&name)?;
    // In a task: the stored rules must reach the proxy even if the client goes away.
    let change = async move {
        let policy = egress::change_policy(&host, &sandbox, apply).await?;
        host.events
            .record(describe(
                &actor,
                "egress.changed",
                "changed the rules",
                &sandbox,
            ))
            .await;
        Ok(Json(policy))
    };
    tasks::spawn(change).await?
}

/// Lists the ledger of a sandbox, oldest first.
#[utoipa::path(
    get, path = "/v1/sandboxes/{sandbox}/writes", tag = "egress",
    responses((status = 200, body = Vec<WriteInfo>)),
)]
async fn list_writes(State(host): WithHost, name: SandboxRef) -> Result<Json<Vec<WriteInfo>>> {
    let sandbox = host.sandboxes.find(&name)?;
    let entries = egress::list_entries(&host, &sandbox).await?;
    Ok(Json(entries.into_iter().map(|entry| entry.info).collect()))
}

/// Decides about writes that block others, and lists them.
#[utoipa::path(
    post, path = "/v1/sandboxes/{sandbox}/writes/resolve", tag = "egress",
    request_body = ResolveWrites, responses((status = 200, body = Vec<WriteInfo>)),
)]
async fn resolve_writes(
    State(host): WithHost,
    actor: Actor,
    name: SandboxRef,
    Json(request): Json<ResolveWrites>,
) -> Result<Json<Vec<WriteInfo>>> {
    let sandbox = host.sandboxes.find(&name)?;
    let resolved = egress::resolve_writes(&sandbox, &request).await?;
    let event = describe(&actor, "egress.resolved", "resolved writes", &sandbox);
    host.events
        .record(event.with("writes", resolved.len()))
        .await;
    Ok(Json(resolved))
}

/// Shows the newest transaction of a sandbox.
#[utoipa::path(
    get, path = "/v1/sandboxes/{sandbox}/transaction", tag = "egress",
    responses((status = 200, body = TransactionInfo)),
)]
async fn show_transaction(
    State(host): WithHost,
    name: SandboxRef,
) -> Result<Json<TransactionInfo>> {
    let sandbox = host.sandboxes.find(&name)?;
    transactions::show_transaction(&host, &sandbox)
        .await
        .map(Json)
}

/// Takes a checkpoint, and begins a transaction there.
#[utoipa::path(
    post, path = "/v1/sandboxes/{sandbox}/transaction", tag = "egress",
    request_body = BeginTransaction,
    responses((status = 200, body = Event<TransactionInfo>, content_type = LINES)),
)]
async fn begin_transaction(
    State(host): WithHost,
    actor: Actor,
    name: SandboxRef,
    Json(request): Json<BeginTransaction>,
) -> Response {
    stream_work(|_| async move {
        let sandbox = host.sandboxes.find(&name)?;
        let _wait = sandbox.begin_client_wait(&host);
        let info = transactions::begin_transaction(&host, &sandbox, request).await?;
        host.events
            .record(describe_step(&actor, "began", &sandbox, &info))
            .await;
        Ok(info)
    })
}

/// Sends the deferred writes in order, and ends the transaction.
///
/// It stops at a write that fails. A repeated request goes on from there.
#[utoipa::path(
    post, path = "/v1/sandboxes/{sandbox}/transaction/commit", tag = "egress",
    responses((status = 200, body = Event<TransactionInfo>, content_type = LINES)),
)]
async fn commit_transaction(State(host): WithHost, actor: Actor, name: SandboxRef) -> Response {
    stream_work(|_| async move {
        let sandbox = host.sandboxes.find(&name)?;
        let _wait = sandbox.begin_client_wait(&host);
        let info = transactions::commit_transaction(&host, &sandbox).await?;
        host.events
            .record(describe_step(&actor, "committed", &sandbox, &info))
            .await;
        Ok(info)
    })
}

/// Returns the sandbox to the start of its transaction, and drops the deferred writes.
#[utoipa::path(
    post, path = "/v1/sandboxes/{sandbox}/transaction/abort", tag = "egress",
    responses((status = 200, body = Event<TransactionInfo>, content_type = LINES)),
)]
async fn abort_transaction(State(host): WithHost, actor: Actor, name: SandboxRef) -> Response {
    stream_work(|report| async move {
        let sandbox = host.sandboxes.find(&name)?;
        let info = transactions::abort_transaction(&host, &sandbox, report).await?;
        host.events
            .record(describe_step(&actor, "aborted", &sandbox, &info))
            .await;
        Ok(info)
    })
}

fn describe(actor: &Actor, kind: &str, did: &str, sandbox: &Sandbox) -> NewEvent {
    let name = &sandbox.record.name;
    actor
        .did(kind, format!("{did} of sandbox {name}"))
        .about(name, sandbox.id)
}

fn describe_step(actor: &Actor, verb: &str, sandbox: &Sandbox, info: &TransactionInfo) -> NewEvent {
    let event = describe(
        actor,
        &format!("transaction.{verb}"),
        &format!("{verb} a transaction"),
        sandbox,
    );
    event
        .with("turn", info.turn)
        .once_for(format!("{} {}", sandbox.id, info.turn))
}
