//! Requests about teams and tokens. `api::router` includes these routes; any host answers them.

use std::sync::Arc;

use axum::extract::{Path, Query, State};
use axum::{Extension, Json};
use rand::seq::SliceRandom;
use tidepool_basics::tasks;
use tidepool_proto::api::PruneBuilds;
use tidepool_proto::api::teams::*;
use tidepool_proto::hosts::HostState;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::actor::Actor;
use super::authority::Operator;
use super::member::Member;
use crate::builds::prune_builds;
use crate::daemon::Daemon;
use crate::error::Result;
use crate::operations::teams;

type WithDaemon = State<Arc<Daemon>>;

pub(super) fn list_routes() -> OpenApiRouter<Arc<Daemon>> {
    OpenApiRouter::new()
        .routes(routes!(read_authority))
        .routes(routes!(show_caller))
        .routes(routes!(show_team))
}

/// `api/mod.rs` opens these routes only to operators.
pub(super) fn list_operator_routes() -> OpenApiRouter<Arc<Daemon>> {
    OpenApiRouter::new()
        .routes(routes!(list_teams))
        .routes(routes!(set_team))
        .routes(routes!(remove_team))
        .routes(routes!(list_tokens))
        .routes(routes!(create_token))
        .routes(routes!(revoke_token))
}

/// Returns the certificate that vouches for the hosts, as PEM.
///
/// It needs no credentials. The last 32 digits of a token are the first ones of its SHA-256.
#[utoipa::path(
    get, path = "/v1/authority", tag = "teams",
    responses((status = 200, body = String, content_type = "text/plain")),
)]
async fn read_authority(State(daemon): WithDaemon) -> String {
    daemon.authority.clone()
}

/// Shows the sender of this request.
#[utoipa::path(
    get, path = "/v1/caller", tag = "teams",
    params(CallerQuery), responses((status = 200, body = CallerInfo)),
)]
async fn show_caller(
    State(daemon): WithDaemon,
    actor: Actor,
    member: Option<Extension<Member>>,
    Query(query): Query<CallerQuery>,
) -> Result<Json<CallerInfo>> {
    let mut hosts = Vec::new();
    if query.with_hosts == Some(true) && daemon.host.membership.is_some() {
        hosts = daemon.host.store.client.hosts().await?;
        hosts.retain(|host| HostState::of(host.state).is_some_and(HostState::has_lease));
        // The clients of a lost host must not all come to the same next host.
        hosts.shuffle(&mut rand::rng());
        hosts.truncate(MAX_SPARE_HOSTS);
    }
    Ok(Json(CallerInfo {
        hosts: hosts.into_iter().map(|host| host.addr).collect(),
        team: actor.team().map(String::from),
        read_only: member.is_some_and(|member| member.is_read_only()),
        actor: actor.name,
    }))
}

/// Lists the teams. Only for operators.
#[utoipa::path(
    get, path = "/v1/teams", tag = "teams",
    responses((status = 200, body = Vec<TeamInfo>)),
)]
async fn list_teams(State(daemon): WithDaemon) -> Result<Json<Vec<TeamInfo>>> {
    let all = daemon.host.teams.rows.list().await?;
    Ok(Json(all.into_iter().map(|team| team.info).collect()))
}

/// Shows a team with its usage, to an operator or to a member.
#[utoipa::path(
    get, path = "/v1/teams/{team}", tag = "teams",
    responses((status = 200, body = TeamInfo)),
)]
async fn show_team(
    State(daemon): WithDaemon,
    actor: Actor,
    operator: Result<Operator>,
    Path(name): Path<String>,
) -> Result<Json<TeamInfo>> {
    if actor.team() != Some(&name) {
        operator?;
    }
    teams::show_team(&daemon.host, &name).await.map(Json)
}

/// Creates a team, or replaces its settings. Only for operators.
///
/// Sandboxes that exceed a new quota run on. So do those with a mount, a network or a model server
/// whose grant is taken back, but they do not start again.
#[utoipa::path(
    post, path = "/v1/teams/{team}", tag = "teams",
    request_body = SetTeam, responses((status = 200, body = TeamInfo)),
)]
async fn set_team(
    State(daemon): WithDaemon,
    actor: Actor,
    Path(name): Path<String>,
    Json(SetTeam { version, settings }): Json<SetTeam>,
) -> Result<Json<TeamInfo>> {
    // In a task: a new quota must count the running sandboxes even if the client goes away.
    let change = async move {
        let info = teams::set_team(&daemon.host, &name, SetTeam { version, settings }).await?;
        let verb = if version == 0 { "created" } else { "changed" };
        let event = actor.did(&format!("team.{verb}"), format!("{verb} team {name}"));
        daemon.host.events.record(event.of_team(Some(&name))).await;
        Ok(Json(info))
    };
    tasks::spawn(change).await?
}

/// Removes a team that has no sandboxes, images or secrets. Only for operators.
///
/// Its tokens are revoked, and its build cache is removed.
#[utoipa::path(
    delete, path = "/v1/teams/{team}", tag = "teams",
    responses((status = 200, body = TeamInfo)),
)]
async fn remove_team(
    State(daemon): WithDaemon,
    actor: Actor,
    Path(name): Path<String>,
) -> Result<Json<TeamInfo>> {
    let removal = async move {
        let info = teams::remove_team(&daemon.host, &name).await?;
        let event = actor.did("team.removed", format!("removed team {name}"));
        daemon.host.events.record(event.of_team(Some(&name))).await;
        let all = PruneBuilds {
            older_than_ms: 0,
            apply: true,
        };
        prune_builds(&daemon.host, Some(&name), &all).await?;
        Ok(Json(info))
    };
    tasks::spawn(removal).await?
}

/// Lists the tokens of all teams, oldest first. Only for operators.
#[utoipa::path(
    get, path = "/v1/tokens", tag = "teams",
    responses((status = 200, body = Vec<TokenInfo>)),
)]
async fn list_tokens(State(daemon): WithDaemon) -> Result<Json<Vec<TokenInfo>>> {
    daemon.host.teams.tokens.list().await.map(Json)
}

/// Makes a token, and shows it this once. Only for operators.
#[utoipa::path(
    post, path = "/v1/tokens", tag = "teams",
    request_body = CreateToken, responses((status = 200, body = TokenInfo)),
)]
async fn create_token(
    State(daemon): WithDaemon,
    actor: Actor,
    Json(request): Json<CreateToken>,
) -> Result<Json<TokenInfo>> {
    let teams = &daemon.host.teams;
    teams.require_team(&request.team).await?;
    let info = teams.tokens.issue(request, &actor.name).await?;
    Ok(record_event(&daemon, &actor, "created", info).await)
}

/// Revokes a token. Only for operators.
///
/// After the response, no host admits it. Its connections end within 2 seconds.
#[utoipa::path(
    delete, path = "/v1/tokens/{token}", tag = "teams",
    responses((status = 200, body = TokenInfo)),
)]
async fn revoke_token(
    State(daemon): WithDaemon,
    actor: Actor,
    Path(id): Path<String>,
) -> Result<Json<TokenInfo>> {
    let revocation = async move {
        let info = teams::revoke_token(&daemon.host, &id).await?;
        Ok(record_event(&daemon, &actor, "revoked", info).await)
    };
    tasks::spawn(revocation).await?
}

async fn record_event(
    daemon: &Daemon,
    actor: &Actor,
    verb: &str,
    info: TokenInfo,
) -> Json<TokenInfo> {
    let message = format!("{verb} the token {} of team {}", info.name, info.team);
    let event = actor
        .did(&format!("token.{verb}"), message)
        .of_team(Some(&info.team));
    daemon
        .host
        .events
        .record(event.with("token", &info.id).once_for(&info.id))
        .await;
    Json(info)
}
