//! Requests of operators about the store: nodes, scrubs, collection and retention. `api::router`
//! admits only operators to them. Each handler calls one function of the store client's `operator`.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, Query, State};
use axum::response::Response;
use tidepool_basics::tasks;
use tidepool_proto::NodeId;
use tidepool_proto::api::overview::RulePreview;
use tidepool_proto::api::retention::*;
use tidepool_proto::api::space::SpaceReport;
use tidepool_proto::api::store::*;
use tidepool_proto::api::{EmptyResult, Event};
use tidepool_store_client::operator::{expiring, gc, nodes, plan, preview, retention};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::actor::Actor;
use super::responses::{Done, LINES, stream_work};
use crate::daemon::Daemon;
use crate::error::Result;
use crate::host::sandbox_ref::SandboxRef;
use crate::host::space::measure_all_images;

type WithDaemon = State<Arc<Daemon>>;

pub(super) fn list_routes() -> OpenApiRouter<Arc<Daemon>> {
    OpenApiRouter::new()
        .routes(routes!(show_store))
        .routes(routes!(list_nodes))
        .routes(routes!(invite_nodes))
        .routes(routes!(change_node))
        .merge(super::certificates::list_routes())
        .routes(routes!(show_scrub))
        .routes(routes!(start_scrub))
        .routes(routes!(show_space))
        .routes(routes!(show_gc))
        .routes(routes!(run_gc))
        .routes(routes!(list_rules))
        .routes(routes!(set_rule))
        .routes(routes!(preview_rule))
        .routes(routes!(set_labels))
        .routes(routes!(keep_checkpoint))
        .routes(routes!(plan_retention))
        .routes(routes!(apply_plan))
}

/// Shows how this host reaches its store.
#[utoipa::path(
    get, path = "/v1/store", tag = "store",
    responses((status = 200, body = StoreAccess)),
)]
async fn show_store(State(daemon): WithDaemon) -> Result<Json<StoreAccess>> {
    let host = &daemon.host;
    Ok(Json(StoreAccess {
        is_operator: daemon.require_operator().is_ok(),
        addresses: host.config.store.iter().map(ToString::to_string).collect(),
        nodes: nodes::list_node_ids(&host.store.client).await?,
    }))
}

/// Lists the nodes with their state, load and free space.
#[utoipa::path(
    get, path = "/v1/store/nodes", tag = "store",
    responses((status = 200, body = Vec<StoreNode>)),
)]
async fn list_nodes(State(daemon): WithDaemon) -> Result<Json<Vec<StoreNode>>> {
    let store = &daemon.host.store.client;
    Ok(Json(nodes::list_nodes(store).await?))
}

/// Makes a token with which nodes join the store.
#[utoipa::path(
    post, path = "/v1/store/nodes", tag = "store",
    request_body = InviteNodes, responses((status = 200, body = NodeInvitation)),
)]
async fn invite_nodes(
    State(daemon): WithDaemon,
    actor: Actor,
    Json(request): Json<InviteNodes>,
) -> Result<Json<NodeInvitation>> {
    let store = daemon.require_operator()?;
    let invitation = nodes::invite_nodes(store, &request).await?;
    let event = actor.managed("node.invited", "made a token for new store nodes");
    let event = event
        .with("uses", request.uses)
        .with("minutes", request.minutes);
    daemon.host.events.record(event).await;
    Ok(Json(invitation))
}

/// Drains a node, makes it active again, or removes it.
#[utoipa::path(
    post, path = "/v1/store/nodes/{node}/state", tag = "store",
    request_body = SetNodeState, responses((status = 200, body = EmptyResult)),
)]
async fn change_node(
    State(daemon): WithDaemon,
    actor: Actor,
    Path(node): Path<NodeId>,
    Json(request): Json<SetNodeState>,
) -> Result<Done> {
    nodes::change_node(daemon.require_operator()?, node, &request).await?;
    let state = format!("{:?}", request.state).to_lowercase();
    let event = actor.managed("node.changed", format!("store node {node} is now {state}"));
    let event = event.with("node", node).with("state", state);
    daemon.host.events.record(event).await;
    Ok(Done)
}

/// Shows the running or the last scrub of a node.
#[utoipa::path(
    get, path = "/v1/store/nodes/{node}/scrub", tag = "store",
    responses((status = 200, body = NodeScrub)),
)]
async fn show_scrub(
    State(daemon): WithDaemon,
    Path(node): Path<NodeId>,
) -> Result<Json<NodeScrub>> {
    let store = &daemon.host.store.client;
    Ok(Json(nodes::show_scrub(store, node).await?))
}

/// Starts a scrub of a node, or changes the settings of a running one.
#[utoipa::path(
    post, path = "/v1/store/nodes/{node}/scrub", tag = "store",
    request_body = StartScrub, responses((status = 200, body = NodeScrub)),
)]
async fn start_scrub(
    State(daemon): WithDaemon,
    Path(node): Path<NodeId>,
    Json(request): Json<StartScrub>,
) -> Result<Json<NodeScrub>> {
    let store = daemon.require_operator()?;
    Ok(Json(nodes::start_scrub(store, node, &request).await?))
}

/// Shows the stored bytes by kind and by team, and the images on each host.
///
/// The stored bytes are those of the last collection.
#[utoipa::path(
    get, path = "/v1/store/space", tag = "store",
    responses((status = 200, body = SpaceReport)),
)]
async fn show_space(State(daemon): WithDaemon) -> Result<Json<SpaceReport>> {
    Ok(Json(SpaceReport {
        store: daemon.require_operator()?.read_usage().await?,
        hosts: measure_all_images(&daemon.host).await?,
    }))
}

/// Shows the running or the last collection.
#[utoipa::path(
    get, path = "/v1/store/gc", tag = "store",
    responses((status = 200, body = GcReport)),
)]
async fn show_gc(State(daemon): WithDaemon) -> Result<Json<GcReport>> {
    let store = &daemon.host.store.client;
    Ok(Json(gc::show_gc(store).await?))
}

/// Deletes the chunks that no checkpoint and no image needs.
///
/// The result comes at the end of the collection. Its `error` tells of a failure.
#[utoipa::path(
    post, path = "/v1/store/gc", tag = "store",
    request_body = RunGc, responses((status = 200, body = Event<GcReport>, content_type = LINES)),
)]
async fn run_gc(
    State(daemon): WithDaemon,
    actor: Actor,
    Json(request): Json<RunGc>,
) -> Result<Response> {
    let store = daemon.require_operator()?.clone();
    Ok(stream_work(|_| async move {
        let report = gc::run_gc(&store, &request).await?;
        if !request.dry_run {
            let event = actor.managed("gc.run", "ran a garbage collection");
            let event = event.with("swept_bytes", report.swept_bytes);
            let event = event.with_optional("error", report.error.as_ref());
            daemon.host.events.record(event).await;
        }
        Ok(report)
    }))
}

/// Lists the retention rules.
#[utoipa::path(
    get, path = "/v1/retention/rules", tag = "retention",
    params(RuleQuery), responses((status = 200, body = RuleList)),
)]
async fn list_rules(
    State(daemon): WithDaemon,
    Query(query): Query<RuleQuery>,
) -> Result<Json<RuleList>> {
    let store = daemon.require_operator()?;
    Ok(Json(expiring::show_rules(store, &query).await?))
}

/// Sets or removes the rule for all sandboxes, a domain, a team, a label or one sandbox.
#[utoipa::path(
    post, path = "/v1/retention/rules", tag = "retention",
    request_body = SetRule, responses((status = 200, body = RuleList)),
)]
async fn set_rule(
    State(daemon): WithDaemon,
    actor: Actor,
    Json(request): Json<SetRule>,
) -> Result<Json<RuleList>> {
    let store = daemon.require_operator()?;
    let rules = retention::set_rule(store, &request).await?;
    let verb = if request.clear { "removed" } else { "set" };
    let event = actor.managed("retention.rule_changed", format!("{verb} a retention rule"));
    let event = event.with("rule", serde_json::json!(request));
    daemon.host.events.record(event).await;
    Ok(Json(rules))
}

/// Tells which checkpoints the rules would keep after a change of one. Changes nothing.
///
/// The response also lists the sandboxes and images that would expire, but no turns.
#[utoipa::path(
    post, path = "/v1/retention/preview", tag = "retention",
    request_body = SetRule, responses((status = 200, body = RulePreview)),
)]
async fn preview_rule(
    State(daemon): WithDaemon,
    Json(request): Json<SetRule>,
) -> Result<Json<RulePreview>> {
    let store = daemon.require_operator()?;
    Ok(Json(preview::preview_rule(store, &request).await?))
}

/// Changes labels of a sandbox.
#[utoipa::path(
    post, path = "/v1/retention/labels", tag = "retention",
    request_body = SetLabels, responses((status = 200, body = SandboxLabels)),
)]
async fn set_labels(
    State(daemon): WithDaemon,
    actor: Actor,
    Json(request): Json<SetLabels>,
) -> Result<Json<SandboxLabels>> {
    let store = daemon.require_operator()?;
    let labelled = retention::set_labels(store, &request).await?;
    if let Ok(sandbox) = daemon
        .host
        .sandboxes
        .guess(&SandboxRef::new(&labelled.sandbox))
    {
        // After a failure, this host learns of the labels with its next listing.
        let _ = sandbox.in_store(&daemon.host.store).load_record().await;
    }
    let message = format!("changed labels of sandbox {}", labelled.sandbox);
    let event = actor.managed("retention.labels_changed", message);
    let event = event.with("labels", serde_json::json!(request.labels));
    daemon.host.events.record(event).await;
    Ok(Json(labelled))
}

/// Keeps a checkpoint regardless of the rules, or lets them decide again.
#[utoipa::path(
    post, path = "/v1/retention/keep", tag = "retention",
    request_body = KeepCheckpoint, responses((status = 200, body = KeptCheckpoint)),
)]
async fn keep_checkpoint(
    State(daemon): WithDaemon,
    actor: Actor,
    Json(mut request): Json<KeepCheckpoint>,
) -> Result<Json<KeptCheckpoint>> {
    let (store, host) = (daemon.require_operator()?, &daemon.host);
    let which = SandboxRef::new(&request.sandbox);
    // The record of a turn is sealed, so a host of the sandbox's domain knows it best.
    if request.checkpoint.starts_with('@')
        && let Ok(sandbox) = host.sandboxes.resolve(&which).await
    {
        sandbox.wait_for_deferred_checkpoint().await;
        let found = host
            .store
            .resolve_checkpoint(sandbox.id, &request.checkpoint);
        request.checkpoint = found.await?.0.to_string();
        request.sandbox = sandbox.id.to_string();
    }
    let marked = retention::keep_checkpoint(store, &request).await?;
    let verb = if marked.kept { "kept" } else { "released" };
    let message = format!("{verb} a checkpoint of sandbox {which}");
    let event = actor.managed(&format!("retention.{verb}"), message);
    let event = event.with("checkpoint", marked.checkpoint);
    host.events.record(event).await;
    Ok(Json(marked))
}

/// Lists the checkpoints that the rules remove. Removes nothing.
#[utoipa::path(
    post, path = "/v1/retention/plan", tag = "retention",
    responses((status = 200, body = RetentionPlan)),
)]
async fn plan_retention(State(daemon): WithDaemon) -> Result<Json<RetentionPlan>> {
    let store = daemon.require_operator()?;
    Ok(Json(plan::make_plan(store).await?))
}

/// Removes the checkpoints that a plan lists, except those that the rules keep by now.
///
/// A plan has at most 64 MiB. The next collection frees the space.
#[utoipa::path(
    post, path = "/v1/retention/apply", tag = "retention",
    request_body = RetentionPlan, responses((status = 200, body = AppliedPlan)),
)]
async fn apply_plan(
    State(daemon): WithDaemon,
    actor: Actor,
    Json(request): Json<RetentionPlan>,
) -> Result<Json<AppliedPlan>> {
    let store = daemon.require_operator()?.clone();
    // In a task: a client that goes away must not leave a plan half applied.
    let apply = async move {
        let applied = plan::apply_plan(&store, &request).await?;
        let message = format!("a retention plan removed checkpoints: {}", applied.removed);
        let event = (actor.managed("retention.applied", message))
            .with("checkpoints", applied.removed)
            .with("sandboxes", applied.sandboxes);
        daemon.host.events.record(event).await;
        Ok(Json(applied))
    };
    tasks::spawn(apply).await?
}
