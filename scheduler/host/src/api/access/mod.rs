//! The access check, which every request passes before it is routed. It refuses callers without
//! credentials, and confines the members of a team. See `docs/design/82-teams.md`.
//!
//! It gives each name in a member's request the team's prefix, and takes that off in the response.
//! So other hosts, and handlers of single objects, need not know the caller.

mod requests;
mod responses;
mod rules;

use std::sync::Arc;

use axum::extract::connect_info::ConnectInfo;
use axum::extract::{Request, State};
use axum::http::header::AUTHORIZATION;
use axum::http::{HeaderMap, HeaderValue};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use percent_encoding::percent_decode_str;
use tidepool_host_client::{FORWARDED, TEAM, TOKEN, TOKEN_ID, WAITED};
use tidepool_proto::ErrorKind;
use tidepool_proto::api::teams::TokenInfo;
use tidepool_proto::teams::{Token, qualify};

pub(super) use self::rules::name_access;
use self::rules::{Right, Rule, find_rule};
use super::actor::{Caller, Origin};
use super::member::Member;
use super::unread_body::discard_rest_on_drop;
use crate::error::{HostError, Result};
use crate::host::Host;
use crate::membership::peers::NO_WAKE;
use crate::teams::tokens::refuse_caller;

pub(super) async fn check_access(
    State(host): State<Arc<Host>>,
    ConnectInfo(caller): ConnectInfo<Caller>,
    mut request: Request,
    next: Next,
) -> Response {
    let rule = find_rule(request.method(), request.uri().path());
    if rule.is_some_and(|rule| rule.right == Right::Open) {
        return next.run(request).await;
    }
    match admit(&host, &caller, rule, &mut request).await {
        // The answers of a model service pass as they are.
        Ok(Some(member)) if request.uri().path().split('/').nth(4) != Some("model") => {
            let (response, team) = (next.run(request).await, &member.team.info.name);
            if rule.is_some_and(|rule| rule.returns_names) {
                responses::shorten_names(response, team)
            } else {
                responses::shorten_errors(response, team)
            }
        }
        Ok(_) => next.run(request).await,
        Err(refusal) => {
            drop(discard_rest_on_drop(request).await);
            refusal.into_response()
        }
    }
}

/// Rewrites the request of a member. Returns `None` for a caller that no team confines.
async fn admit(
    host: &Host,
    caller: &Caller,
    rule: Option<&Rule>,
    request: &mut Request,
) -> Result<Option<Member>> {
    let Some(member) = identify_member(host, caller, request.headers_mut()).await? else {
        return Ok(None);
    };
    let team = &member.team.info;
    let rule = check_right(rule, &member, request.uri().path())?;
    if member.is_charged && rule.right != Right::Continue {
        host.teams.rates.charge(team).await?;
    }
    if rule.right == Right::Store {
        host.teams.storage.check(team).await?;
    }
    request.headers_mut().remove(FORWARDED);
    if member.is_read_only() {
        // It could mask a sandbox.
        request.headers_mut().remove(WAITED);
        (request.headers_mut()).insert(NO_WAKE, HeaderValue::from_static("1"));
    }
    requests::qualify_path(request, rule, &team.name)?;
    requests::confine_body(request, rule, team).await?;
    request.extensions_mut().insert(member.clone());
    Ok(Some(member))
}

/// Tells the name that the sandbox in a path has outside its team.
fn advise_full_name(path: &str, team: &str) -> String {
    let rest = path.strip_prefix("/v1/sandboxes/");
    let Some((name, _)) = rest.and_then(|rest| rest.split_once('/')) else {
        return String::new();
    };
    let full = qualify(Some(team), &percent_decode_str(name).decode_utf8_lossy());
    format!(", and call the sandbox {full:.200}")
}

fn check_right<'a>(rule: Option<&'a Rule>, member: &Member, path: &str) -> Result<&'a Rule> {
    let text = match rule {
        None => {
            return Err(HostError::not_found(
                "no such request; see GET /v1/openapi.json",
            ));
        }
        Some(rule) if rule.right == Right::NoTeam && !member.is_charged => format!(
            "this request concerns hosts or the whole cluster, and cannot be limited to team {}; \
             leave out --team{}",
            member.team.info.name,
            advise_full_name(path, &member.team.info.name)
        ),
        Some(rule) if rule.right == Right::NoTeam => format!(
            "team {} may not send this request: only an operator manages hosts, the store, \
             retention and backups; ask an operator",
            member.team.info.name
        ),
        Some(rule) if rule.right != Right::Read && member.is_read_only() => {
            "this token is read-only; ask an operator for a token that can write".into()
        }
        Some(rule) => return Ok(rule),
    };
    Err(HostError::new(ErrorKind::Denied, text))
}

async fn identify_member(
    host: &Host,
    caller: &Caller,
    headers: &mut HeaderMap,
) -> Result<Option<Member>> {
    let chosen = headers.remove(TEAM);
    let chosen = chosen.map(|team| String::from_utf8_lossy(team.as_bytes()).into_owned());
    let token = match take_token(headers)? {
        Some(token) => Some(host.teams.tokens.authenticate(&token).await?),
        None => None,
    };
    bind_connection(host, caller, token.as_ref(), headers).await?;
    let own = match (&token, &caller.origin) {
        (Some(token), _) => Some(&token.team),
        (None, Origin::Stranger) => {
            return Err(refuse_caller(
                "this request needs a token, as `Authorization: Bearer TOKEN`, or a certificate; \
                 an operator makes one with `tidepool token create`",
            ));
        }
        (None, Origin::User(_)) => host.config.confine_users.as_ref(),
        (None, _) => None,
    };
    let Some(team) = own.or(chosen.as_ref()) else {
        return Ok(None);
    };
    if chosen.as_ref().is_some_and(|chosen| chosen != team) {
        let text = format!("a member of team {team} cannot act for another team");
        return Err(HostError::new(ErrorKind::Denied, text));
    }
    let team = host
        .teams
        .require_team(team)
        .await
        .map_err(|e| match e.kind {
            // A client would take it for the absence of its sandbox.
            ErrorKind::NotFound => HostError::new(ErrorKind::Denied, e.message),
            _ => e,
        })?;
    let is_charged = own.is_some();
    Ok(Some(Member {
        team,
        token,
        is_charged,
    }))
}

/// Lets a connection end with the token of its request, or with that for which the gateway acts.
async fn bind_connection(
    host: &Host,
    caller: &Caller,
    token: Option<&TokenInfo>,
    headers: &mut HeaderMap,
) -> Result<()> {
    let (tokens, named) = (&host.teams.tokens, headers.remove(TOKEN_ID));
    match (token, &caller.origin, named) {
        (Some(token), ..) => caller.pass.rest_on(tokens.watch(&token.id)),
        (None, Origin::Daemon, Some(id)) => {
            let token = tokens.confirm(id.to_str().unwrap_or("")).await?;
            caller.pass.rest_on(tokens.watch(&token.id));
        }
        (None, Origin::Stranger, _) => {}
        (None, ..) => caller.pass.rest_on_nothing(),
    }
    Ok(())
}

/// Removes the token from a request. An `Authorization` of another form is a model's key.
fn take_token(headers: &mut HeaderMap) -> Result<Option<Token>> {
    let bearer = headers.get(AUTHORIZATION).and_then(|value| {
        let (scheme, token) = value.to_str().ok()?.split_once(' ')?;
        token
            .parse()
            .ok()
            .filter(|_| scheme.eq_ignore_ascii_case("bearer"))
    });
    if bearer.is_some() {
        headers.remove(AUTHORIZATION);
    }
    match headers.remove(TOKEN) {
        Some(own) => own
            .to_str()
            .unwrap_or("")
            .parse()
            .map(Some)
            .map_err(refuse_caller),
        None => Ok(bearer),
    }
}
