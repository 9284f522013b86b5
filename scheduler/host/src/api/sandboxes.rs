//! Requests about images and sandboxes: their lives, commands and checkpoints. `api::router`
//! includes these routes. Each handler calls one function of `operations/` or `cluster/`.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::http::HeaderMap;
use axum::response::Response;
use axum::{Extension, Json};
use futures::StreamExt;
use serde::Serialize;
use tidepool_basics::tasks;
use tidepool_host_client::{ACTOR, Call, calls};
use tidepool_proto::TurnNo;
use tidepool_proto::api::*;
use tidepool_proto::labels::has_labels;
use tidepool_proto::teams::is_visible;
use tidepool_runtime::SignalScope;
use tokio::sync::mpsc;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::actor::Actor;
use super::creation;
use super::handles::read_owner;
use super::labels::{OperatorClient, parse_wanted_labels};
use super::responses::{BYTES, Done, LINES, stream_events, stream_with_keep_alives, stream_work};
use crate::cluster::exec::{ExecRelay, KEEP_ALIVE};
use crate::cluster::held_requests::{Arrival, HeldRequest};
use crate::cluster::kept_calls::{offer_to_last_host, weigh_offer};
use crate::cluster::prefetch;
use crate::cluster::search::{ask_chosen, find_other_host, find_working_host};
use crate::error::{HostError, Result};
use crate::host::sandbox_ref::SandboxRef;
use crate::host::{Host, listing};
use crate::membership::peers::FORWARDED;
use crate::operations::egress::add_waiting_writes;
use crate::operations::lenders::{needs_lender, restore_at_lender};
use crate::operations::masks::{
    HANDLE_WAIT, SHORT_WAIT, complete_mask, is_masked_at_end, omit_unproven_mask,
};
use crate::operations::owners::check_owner;
use crate::operations::present::Access;
use crate::operations::restore::Restore;
use crate::operations::salvage::salvage_sandbox;
use crate::operations::teams::suggest_full_name;
use crate::operations::volume_writers::mark_lost_volumes;
use crate::operations::{annotations, checkpoint, commands, exec, history, lifecycle, pause};
use crate::progress::{QUEUED_EVENTS, Reporter};
use crate::sandbox::Sandbox;

/// The default and the largest `limit` of a list of turns.
const DEFAULT_TURNS: u32 = 1000;
const MAX_TURNS: u32 = 10_000;

type WithHost = State<Arc<Host>>;

/// The routes that the asked host answers itself.
pub(super) fn list_own_routes() -> OpenApiRouter<Arc<Host>> {
    OpenApiRouter::new()
        .routes(routes!(create_sandbox))
        .routes(routes!(list_images))
        .routes(routes!(import_image))
        .routes(routes!(list_sandboxes))
        .routes(routes!(run_exec))
        .routes(routes!(prefetch_sandbox))
        .routes(routes!(list_annotations))
        .routes(routes!(read_annotation))
        .routes(routes!(replace_annotation))
}

/// The routes that the sandbox's host answers.
pub(super) fn list_forwarded_routes() -> OpenApiRouter<Arc<Host>> {
    OpenApiRouter::new()
        .routes(routes!(show_sandbox))
        .routes(routes!(remove_sandbox))
        .routes(routes!(list_execs))
        .routes(routes!(stream_stdin))
        .routes(routes!(list_turns))
        .routes(routes!(list_checkpoints))
        .routes(routes!(show_checkpoint))
        .routes(routes!(remove_checkpoint))
        .routes(routes!(compare_checkpoints))
        .routes(routes!(restore_sandbox))
        .routes(routes!(roll_back))
}

/// The forwarded routes that wake a sleeping sandbox.
pub(super) fn list_waking_routes() -> OpenApiRouter<Arc<Host>> {
    OpenApiRouter::new()
        .routes(routes!(pause_sandbox))
        .routes(routes!(resume_sandbox))
        .routes(routes!(take_checkpoint))
}

/// The routes that wake a sleeping sandbox, and also wait for its failover.
pub(super) fn list_running_routes() -> OpenApiRouter<Arc<Host>> {
    OpenApiRouter::new().routes(routes!(signal_exec))
}

/// The result of a prefetch, which is `null`.
#[derive(Serialize, ToSchema)]
struct Prefetched;

/// Fetches the newest checkpoint of a sandbox that is about to move here.
#[utoipa::path(
    post, path = "/v1/sandboxes/{sandbox}/prefetch", tag = "between hosts",
    request_body = Prefetch,
    responses((status = 200, body = Event<Prefetched>, content_type = LINES)),
)]
async fn prefetch_sandbox(
    State(host): WithHost,
    name: SandboxRef,
    Json(request): Json<Prefetch>,
) -> Response {
    stream_work(|_| async move {
        if let Err(e) = prefetch::prefetch_sandbox(&host, &name, &request).await {
            return Err(suggest_full_name(&host, &name, e).await);
        }
        Ok(Prefetched)
    })
}

/// Lists the images.
#[utoipa::path(
    get, path = "/v1/images", tag = "images",
    responses((status = 200, body = Vec<ImageInfo>)),
)]
async fn list_images(State(host): WithHost, actor: Actor) -> Result<Json<Vec<ImageInfo>>> {
    host.images.list_images(actor.team_info()).await.map(Json)
}

/// Imports an image from a path on this host.
#[utoipa::path(
    post, path = "/v1/images", tag = "images",
    request_body = ImportImage,
    responses((status = 200, body = Event<ImageInfo>, content_type = LINES)),
)]
async fn import_image(
    State(host): WithHost,
    actor: Actor,
    Json(request): Json<ImportImage>,
) -> Response {
    stream_work(|report| async move {
        if !actor.is_operator {
            actor.check_path(&host.config, &request.source)?;
        }
        let image = host.images.import_image(request, report).await?;
        let event = actor.did(
            "image.imported",
            format!("imported the image {}", image.name),
        );
        host.events
            .record(event.concerning("image", &image.name))
            .await;
        Ok(image)
    })
}

/// Lists the sandboxes of all hosts.
///
/// Without parameters it lists all, oldest first. With `after`, `until` or `limit` it
/// lists a page, in an order
/// that never changes. A page that is shorter than its limit is the last one.
#[utoipa::path(
    get, path = "/v1/sandboxes", tag = "sandboxes",
    params(SandboxRange, SandboxFilter, (
        "label" = Option<String>, Query,
        description = "Lists only the sandboxes with this `KEY=VALUE`, without pages. It may be repeated."
    )),
    responses((status = 200, body = Vec<SandboxInfo>)),
)]
async fn list_sandboxes(
    State(host): WithHost,
    actor: Actor,
    headers: HeaderMap,
    Query(range): Query<SandboxRange>,
    Query(filter): Query<SandboxFilter>,
    Query(query): Query<Vec<(String, String)>>,
) -> Result<Json<Vec<SandboxInfo>>> {
    let wanted = parse_wanted_labels(&query, &range)?;
    let listed = if headers.contains_key(FORWARDED) {
        listing::list_held_here(&host, &range).await
    } else if filter.living {
        listing::list_held_everywhere(&host, actor.team()).await
    } else if range == SandboxRange::default() {
        listing::list_everywhere(&host, actor.team()).await
    } else {
        listing::list_page(&host, actor.team(), &range).await
    };
    let mut listed = listed?;
    listed.retain(|sandbox| has_labels(&sandbox.labels, &wanted));
    for info in &mut listed {
        omit_unproven_mask(&host, info);
    }
    Ok(Json(listed))
}

/// Creates and starts a sandbox.
///
/// In a cluster it starts on a host with free memory. If there is none, the reason of the error is
/// `no_room`.
#[utoipa::path(
    post, path = "/v1/sandboxes", tag = "sandboxes",
    request_body = CreateSandbox,
    responses((status = 200, body = Event<SandboxInfo>, content_type = LINES)),
)]
async fn create_sandbox(
    State(host): WithHost,
    actor: Actor,
    Extension(operator): Extension<OperatorClient>,
    headers: HeaderMap,
    Json(request): Json<CreateSandbox>,
) -> Response {
    creation::respond(host, actor, operator, &headers, request)
}

/// Shows a sandbox.
#[utoipa::path(
    get, path = "/v1/sandboxes/{sandbox}", tag = "sandboxes",
    responses((status = 200, body = SandboxInfo)),
)]
async fn show_sandbox(
    State(host): WithHost,
    headers: HeaderMap,
    name: SandboxRef,
) -> Result<Json<SandboxInfo>> {
    let mut info = host.locator().show_sandbox(&name).await?;
    let wait = super::handles::read_owner(&headers).map_or(SHORT_WAIT, |_| HANDLE_WAIT);
    if let Err(error) = complete_mask(&host, &mut info, wait).await {
        tracing::warn!(sandbox = %info.name, %error, "cannot read a mask");
    }
    add_waiting_writes(&host, &mut info).await;
    mark_lost_volumes(&host, &mut info).await;
    Ok(Json(info))
}

/// Lists the annotations of all sandboxes that have one.
#[utoipa::path(
    get, path = "/v1/annotations", tag = "sandboxes",
    responses((status = 200, body = Vec<Annotation>)),
)]
async fn list_annotations(State(host): WithHost, actor: Actor) -> Result<Json<Vec<Annotation>>> {
    let select = |found: Annotation| is_visible(actor.team(), &found.sandbox).then_some(found);
    annotations::list_annotations(&host, select).await.map(Json)
}

/// Reads the annotation of a sandbox.
#[utoipa::path(
    get, path = "/v1/sandboxes/{sandbox}/annotation", tag = "sandboxes",
    responses((status = 200, body = Annotation)),
)]
async fn read_annotation(State(host): WithHost, name: SandboxRef) -> Result<Json<Annotation>> {
    annotations::read_annotation(&host, &name).await.map(Json)
}

/// Replaces the annotation of a sandbox.
#[utoipa::path(
    post, path = "/v1/sandboxes/{sandbox}/annotation", tag = "sandboxes",
    request_body = Annotation, responses((status = 200, body = EmptyResult)),
)]
async fn replace_annotation(
    State(host): WithHost,
    name: SandboxRef,
    Json(new): Json<Annotation>,
) -> Result<Done> {
    annotations::replace_annotation(&host, &name, new).await?;
    Ok(Done)
}

/// Ends a sandbox. Without `forget`, it can be restored.
#[utoipa::path(
    delete, path = "/v1/sandboxes/{sandbox}", tag = "sandboxes",
    params(RemoveQuery), responses((status = 200, body = EmptyResult)),
)]
async fn remove_sandbox(
    State(host): WithHost,
    actor: Actor,
    name: SandboxRef,
    Query(q): Query<RemoveQuery>,
) -> Result<Done> {
    // In a task: a client that goes away must not leave a sandbox half removed.
    let removal = async move {
        let sandbox = host.sandboxes.find(&name)?;
        let event = match q.forget {
            true => (actor.changed("removed", &sandbox))
                .labelled(sandbox.list_event_labels())
                .with_optional("masked", is_masked_at_end(&host, &sandbox).await),
            false => actor.changed("stopped", &sandbox),
        };
        lifecycle::remove_sandbox(&host, &name, q.forget).await?;
        host.events.record(event).await;
        Ok(Done)
    };
    tasks::spawn(removal).await?
}

/// Freezes the processes of a sandbox, and takes a checkpoint.
///
/// It stays paused on every host. If the checkpoint fails, `capture_error` has the reason.
#[utoipa::path(
    post, path = "/v1/sandboxes/{sandbox}/pause", tag = "sandboxes",
    responses((status = 200, body = SandboxInfo)),
)]
async fn pause_sandbox(
    State(host): WithHost,
    actor: Actor,
    name: SandboxRef,
) -> Result<Json<SandboxInfo>> {
    tasks::spawn(set_paused(host, actor, name, true))
        .await?
        .map(Json)
}

/// Lets a paused sandbox run again.
#[utoipa::path(
    post, path = "/v1/sandboxes/{sandbox}/resume", tag = "sandboxes",
    responses((status = 200, body = SandboxInfo)),
)]
async fn resume_sandbox(
    State(host): WithHost,
    actor: Actor,
    name: SandboxRef,
) -> Result<Json<SandboxInfo>> {
    tasks::spawn(set_paused(host, actor, name, false))
        .await?
        .map(Json)
}

async fn set_paused(
    host: Arc<Host>,
    actor: Actor,
    name: SandboxRef,
    paused: bool,
) -> Result<SandboxInfo> {
    let sandbox = host.sandboxes.find(&name)?;
    let (info, verb) = if paused {
        (pause::pause_sandbox(&host, &name).await?, "paused")
    } else {
        (pause::resume_sandbox(&host, &name).await?, "resumed")
    };
    host.events.record(actor.changed(verb, &sandbox)).await;
    Ok(info)
}

/// Runs a command as one turn.
///
/// The last line is `exit` or `error`.
#[utoipa::path(
    post, path = "/v1/sandboxes/{sandbox}/exec", tag = "commands",
    request_body = ExecRequest, responses((status = 200, body = ExecEvent, content_type = LINES)),
)]
async fn run_exec(
    State(host): WithHost,
    name: SandboxRef,
    headers: HeaderMap,
    Extension(arrival): Extension<Arrival>,
    Json(request): Json<ExecRequest>,
) -> Result<Response> {
    let request = exec::check_request(request)?;
    let (tx, rx) = mpsc::channel::<ExecEvent>(QUEUED_EVENTS);
    if host.membership.is_none() || headers.contains_key(FORWARDED) {
        let sandbox = host.locator().find_here(&name).await?;
        if let Some(owner) = read_owner(&headers) {
            check_owner(&host, &sandbox, &owner).await?;
        }
        sandbox.note_loss(&host, arrival.measure_wait(&headers));
        tasks::spawn(exec::run_exec(host.clone(), sandbox.clone(), request, tx));
        if let Some(membership) = host.membership.clone() {
            let runs_here = move || membership.has_lease() && sandbox.state() != SandboxState::Dead;
            return Ok(stream_with_keep_alives(rx, KEEP_ALIVE, runs_here));
        }
    } else {
        let held = HeldRequest::begin(&host, &name, arrival, &headers);
        let relay = ExecRelay::new(host, name, request, tx);
        tasks::spawn(relay.for_client(read_owner(&headers), held).run());
    }
    Ok(stream_events(rx))
}

/// Lists the commands under way.
#[utoipa::path(
    get, path = "/v1/sandboxes/{sandbox}/execs", tag = "commands",
    responses((status = 200, body = Vec<ExecInfo>)),
)]
async fn list_execs(State(host): WithHost, name: SandboxRef) -> Result<Json<Vec<ExecInfo>>> {
    commands::list_execs(&host, &name).await.map(Json)
}

/// Streams input to a command.
///
/// The end of the body closes the command's stdin. If the body is cut off, the command gets SIGHUP.
#[utoipa::path(
    post, path = "/v1/sandboxes/{sandbox}/execs/{key}/stdin", tag = "commands",
    request_body(content = String, content_type = BYTES),
    responses((status = 200, body = EmptyResult)),
)]
async fn stream_stdin(
    State(host): WithHost,
    name: SandboxRef,
    Path((_, key)): Path<(String, String)>,
    body: Body,
) -> Result<Done> {
    let control = commands::find_control(&host, &name, &key)?;
    let mut stream = body.into_data_stream();
    while let Some(data) = stream.next().await {
        let data = match data {
            Ok(data) => data,
            Err(e) => {
                // The client is gone. Half an input must not pass for a whole one, so the command
                // is hung up.
                control.signal(libc::SIGHUP, SignalScope::Session).await?;
                control.close_stdin().await?;
                return Err(HostError::invalid(format!(
                    "input of exec {key} was cut off: {e}"
                )));
            }
        };
        control.stdin(&data).await?;
    }
    control.close_stdin().await?;
    Ok(Done)
}

/// Sends a signal to a command.
#[utoipa::path(
    post, path = "/v1/sandboxes/{sandbox}/execs/{key}/signal", tag = "commands",
    request_body = SendSignal, responses((status = 200, body = EmptyResult)),
)]
async fn signal_exec(
    State(host): WithHost,
    name: SandboxRef,
    Path((_, key)): Path<(String, String)>,
    Json(signal): Json<SendSignal>,
) -> Result<Done> {
    commands::signal_exec(&host, &name, &key, signal.signal).await?;
    Ok(Done)
}

/// Lists committed turns, oldest first.
#[utoipa::path(
    get, path = "/v1/sandboxes/{sandbox}/turns", tag = "checkpoints",
    params(TurnRange), responses((status = 200, body = Vec<TurnInfo>)),
)]
async fn list_turns(
    State(host): WithHost,
    name: SandboxRef,
    Query(q): Query<TurnRange>,
) -> Result<Json<Vec<TurnInfo>>> {
    let limit = q.limit.unwrap_or(DEFAULT_TURNS).min(MAX_TURNS);
    history::list_turns(&host, &name, TurnNo(q.from.unwrap_or(1)), limit)
        .await
        .map(Json)
}

/// Lists the checkpoints of a sandbox.
#[utoipa::path(
    get, path = "/v1/sandboxes/{sandbox}/checkpoints", tag = "checkpoints",
    responses((status = 200, body = Vec<CheckpointInfo>)),
)]
async fn list_checkpoints(
    State(host): WithHost,
    name: SandboxRef,
) -> Result<Json<Vec<CheckpointInfo>>> {
    history::list_checkpoints(&host, &name).await.map(Json)
}

/// Takes a checkpoint now, as a turn without a command.
#[utoipa::path(
    post, path = "/v1/sandboxes/{sandbox}/checkpoints", tag = "checkpoints",
    responses((status = 200, body = Event<TurnInfo>, content_type = LINES)),
)]
async fn take_checkpoint(State(host): WithHost, name: SandboxRef) -> Response {
    stream_work(|_| async move {
        let sandbox = host.sandboxes.find(&name)?;
        let _wait = sandbox.begin_client_wait(&host);
        checkpoint::checkpoint_now(&host, &sandbox).await
    })
}

/// Shows a checkpoint.
#[utoipa::path(
    get, path = "/v1/sandboxes/{sandbox}/checkpoints/{checkpoint}", tag = "checkpoints",
    responses((status = 200, body = CheckpointInfo)),
)]
async fn show_checkpoint(
    State(host): WithHost,
    name: SandboxRef,
    Path((_, which)): Path<(String, String)>,
) -> Result<Json<CheckpointInfo>> {
    history::show_checkpoint(&host, &name, &which)
        .await
        .map(Json)
}

/// Removes a checkpoint, and shows it a last time.
///
/// The checkpoint of the newest turn stays, and so does one that an operator keeps. The next
/// collection frees the space.
#[utoipa::path(
    delete, path = "/v1/sandboxes/{sandbox}/checkpoints/{checkpoint}", tag = "checkpoints",
    responses((status = 200, body = CheckpointInfo)),
)]
async fn remove_checkpoint(
    State(host): WithHost,
    actor: Actor,
    name: SandboxRef,
    Path((_, which)): Path<(String, String)>,
) -> Result<Json<CheckpointInfo>> {
    let sandbox = host.sandboxes.find(&name)?;
    let removed = history::remove_checkpoint(&host, &name, &which).await?;
    let (name, turn) = (&sandbox.record.name, removed.turn);
    let message = format!("removed the checkpoint of turn {turn} from sandbox {name}");
    let event = actor.did("checkpoint.removed", message);
    let event = event.about(name, sandbox.id).with("checkpoint", removed.id);
    host.events.record(event.with("turn", turn)).await;
    Ok(Json(removed))
}

/// Lists the paths that differ between two checkpoints.
#[utoipa::path(
    get, path = "/v1/sandboxes/{sandbox}/diff", tag = "checkpoints",
    params(DiffQuery), responses((status = 200, body = CheckpointDiff)),
)]
async fn compare_checkpoints(
    State(host): WithHost,
    name: SandboxRef,
    access: Access,
    Query(q): Query<DiffQuery>,
) -> Result<Json<CheckpointDiff>> {
    history::compare_checkpoints(&host, &name, &q.from, q.to.as_deref(), access)
        .await
        .map(Json)
}

/// Restores a sandbox from a checkpoint.
#[utoipa::path(
    post, path = "/v1/sandboxes/{sandbox}/restore", tag = "checkpoints",
    request_body = RestoreRequest,
    responses((status = 200, body = Event<RestoreInfo>, content_type = LINES)),
)]
async fn restore_sandbox(
    State(host): WithHost,
    actor: Actor,
    name: SandboxRef,
    headers: HeaderMap,
    Json(request): Json<RestoreRequest>,
) -> Response {
    let may_pass_on = !headers.contains_key(FORWARDED);
    stream_work(|report| async move {
        let sandbox = host.sandboxes.find(&name)?;
        let (build, client) = (calls::restore_sandbox, (&actor, &report));
        if may_pass_on
            && let Some(done) = pass_restore_on(&host, &sandbox, &request, build, client).await?
        {
            return Ok(done);
        }
        let restore = async {
            if request.salvage {
                salvage_sandbox(&host, &sandbox, request.clone(), report.clone()).await
            } else {
                (Restore::new(&host, &sandbox, report.clone()).run(request.clone())).await
            }
        };
        let restored = weigh_offer(&sandbox, &headers, Box::pin(restore)).await;
        let outcome = RestoreOutcome {
            restored,
            event: "sandbox.restored",
            pass_on: may_pass_on.then_some(calls::restore_sandbox),
        };
        outcome
            .finish(&host, &sandbox, &request, (&actor, &report))
            .await
    })
}

/// Returns a sandbox to an earlier checkpoint.
#[utoipa::path(
    post, path = "/v1/sandboxes/{sandbox}/rollback", tag = "checkpoints",
    request_body = RestoreRequest,
    responses((status = 200, body = Event<RestoreInfo>, content_type = LINES)),
)]
async fn roll_back(
    State(host): WithHost,
    actor: Actor,
    name: SandboxRef,
    headers: HeaderMap,
    Json(request): Json<RestoreRequest>,
) -> Response {
    let may_pass_on = !headers.contains_key(FORWARDED);
    stream_work(|report| async move {
        let sandbox = host.sandboxes.find(&name)?;
        let (build, client) = (calls::roll_back, (&actor, &report));
        if may_pass_on
            && let Some(done) = pass_restore_on(&host, &sandbox, &request, build, client).await?
        {
            return Ok(done);
        }
        let restore = Restore::new(&host, &sandbox, report.clone());
        let rollback = Box::pin(restore.roll_back(request.clone()));
        let restored = weigh_offer(&sandbox, &headers, rollback).await;
        let outcome = RestoreOutcome {
            restored,
            event: "sandbox.rolled_back",
            pass_on: may_pass_on.then_some(calls::roll_back),
        };
        outcome
            .finish(&host, &sandbox, &request, (&actor, &report))
            .await
    })
}

type BuildRestore = fn(&str, &RestoreRequest) -> Call<RestoreInfo>;

/// Lets another host restore: one that keeps the sandbox's calls, or one whose starts do not fail.
async fn pass_restore_on(
    host: &Host,
    sandbox: &Sandbox,
    request: &RestoreRequest,
    build: BuildRestore,
    (actor, report): (&Actor, &Reporter),
) -> Result<Option<RestoreInfo>> {
    let call = || build(&sandbox.id.to_string(), request);
    if let Some(done) = offer_to_last_host(host, sandbox, call(), (&actor.name, report)).await? {
        return Ok(Some(done));
    }
    let Some(target) = find_working_host(host, sandbox, request).await else {
        return Ok(None);
    };
    let headers = [(ACTOR, actor.name.as_str())];
    (ask_chosen(host, &target, call(), &headers, report).await).map(Some)
}

/// The result of a restore or a rollback on this host.
struct RestoreOutcome {
    restored: Result<RestoreInfo>,
    event: &'static str,
    /// Builds the same request for another host, unless another host has sent it here.
    pass_on: Option<BuildRestore>,
}

impl RestoreOutcome {
    /// Logs a success, or passes the request on if this host is full, closed or no lender.
    async fn finish(
        self,
        host: &Host,
        sandbox: &Sandbox,
        request: &RestoreRequest,
        (actor, report): (&Actor, &Reporter),
    ) -> Result<RestoreInfo> {
        if let (Err(e), Some(build)) = (&self.restored, self.pass_on) {
            let call = || build(&sandbox.id.to_string(), request);
            let headers = [(ACTOR, actor.name.as_str())];
            if let Some(target) = find_other_host(host, sandbox, request, e).await {
                return ask_chosen(host, &target, call(), &headers, report).await;
            }
            if needs_lender(host, sandbox, e)
                && let Some(done) = restore_at_lender(host, sandbox, call, &headers, report).await?
            {
                return Ok(done);
            }
        }
        let restored = self.restored.map_err(HostError::blame_fleet)?;
        host.events
            .record(actor.restored(self.event, &restored))
            .await;
        Ok(restored)
    }
}
