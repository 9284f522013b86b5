//! Requests for the event log. `api::router` includes these routes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::{Query, State};
use axum::response::Response;
use tidepool_basics::tasks;
use tidepool_proto::api::events::{EventLine, EventPage, EventRange, FollowEvents};
use tidepool_proto::events::{MAX_PAGE, MAX_TERM, name_subject};
use tidepool_proto::ids::valid_label;
use tidepool_proto::labels::parse_label;
use tidepool_proto::teams::{qualify, strip_team};
use tidepool_proto::{ErrorKind, SandboxId};
use tokio::sync::mpsc;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::actor::Actor;
use super::responses::{LINES, stream_events};
use crate::error::{HostError, Result};
use crate::events::{EventLog, MAX_STREAMS, PageRequest};
use crate::host::Host;
use crate::host::sandbox_ref::SandboxRef;

const DEFAULT_LIMIT: u32 = 100;
/// A stream has a line this often, so that its reader notices a host that is gone.
const POSITION_INTERVAL: Duration = Duration::from_secs(10);

type WithHost = State<Arc<Host>>;

pub(super) fn list_routes() -> OpenApiRouter<Arc<Host>> {
    OpenApiRouter::new()
        .routes(routes!(list_events))
        .routes(routes!(follow_events))
}

async fn check_range(host: &Host, actor: &Actor, range: EventRange) -> Result<PageRequest> {
    let limit = range.limit.unwrap_or(DEFAULT_LIMIT);
    if !(1..=MAX_PAGE).contains(&limit) {
        let text = format!("a page has 1 to {MAX_PAGE} events");
        return Err(HostError::invalid(text));
    }
    for (name, filter) in [("sandbox", &range.sandbox), ("kind", &range.kind)] {
        if let Some(text) = filter
            .as_ref()
            .filter(|text| !valid_label(strip_team(text), MAX_TERM))
        {
            return Err(HostError::invalid(format!(
                "{text:.80?} names no {name}; use at most {MAX_TERM} of a-z A-Z 0-9 . _ -"
            )));
        }
    }
    // The log knows names and whole ids. The start of an id names a sandbox that still exists.
    let which = (range.sandbox).map(|which| SandboxRef::new(&qualify(actor.team(), &which)));
    let is_prefix = |id: &str| id.len() < 32 && id.bytes().all(|b| b.is_ascii_hexdigit());
    if let Some(which) = which
        .as_ref()
        .filter(|which| is_prefix(strip_team(which.text())))
        && let Err(e) = host.sandboxes.resolve(which).await
        && e.kind == ErrorKind::Unavailable
    {
        return Err(e);
    }
    let sandbox = which.map(|which| {
        match (
            host.sandboxes.find(&which),
            strip_team(which.text()).parse::<SandboxId>(),
        ) {
            (Ok(found), _) if found.record.name != which.text() => found.id.to_string(),
            (Err(_), Ok(id)) => id.to_string(),
            _ => name_subject(which.text()),
        }
    });
    let label = range.label.as_deref().map(parse_label).transpose();
    Ok(PageRequest {
        label: label.map_err(HostError::invalid)?,
        after: range.after,
        before: range.before,
        limit,
        subject: sandbox.unwrap_or_else(|| qualify(actor.team(), "")),
        team: actor.member_of.clone(),
        kind: range.kind.unwrap_or_default(),
        for_operators: actor.is_operator,
    })
}

/// Lists events of this host's domain, oldest first.
///
/// The log keeps the newest 100,000. Only operators see those of their own requests, and a team
/// sees only its own.
#[utoipa::path(
    get, path = "/v1/events", tag = "monitoring",
    params(EventRange), responses((status = 200, body = EventPage)),
)]
async fn list_events(
    State(host): WithHost,
    actor: Actor,
    Query(range): Query<EventRange>,
) -> Result<Json<EventPage>> {
    let request = check_range(&host, &actor, range).await?;
    host.events.read_page(&request).await.map(Json)
}

/// Sends events as they happen.
///
/// The response has no end. After a break, any host goes on from the last number.
#[utoipa::path(
    get, path = "/v1/events/stream", tag = "monitoring",
    params(FollowEvents), responses((status = 200, body = EventLine, content_type = LINES)),
)]
async fn follow_events(
    State(host): WithHost,
    actor: Actor,
    Query(follow): Query<FollowEvents>,
) -> Result<Response> {
    let range = EventRange {
        sandbox: follow.sandbox,
        kind: follow.kind,
        label: follow.label,
        ..EventRange::default()
    };
    let (request, log) = (
        check_range(&host, &actor, range).await?,
        host.events.clone(),
    );
    let permit = log.streams.clone().try_acquire_owned().map_err(|_| {
        let text = format!("this host has {MAX_STREAMS} streams of events; ask another host");
        HostError::new(ErrorKind::Unavailable, text)
    })?;
    // A page without events finds the end of the log, or refuses a number beyond it.
    let probe = PageRequest {
        after: follow.after,
        ..PageRequest::default()
    };
    let end = log.read_page(&probe).await?.next_after;
    let after = follow.after.unwrap_or(end);
    let (lines, received) = mpsc::channel(DEFAULT_LIMIT as usize);
    tasks::spawn(async move {
        tokio::select! {
            _ = send_events(&log, request, after, &lines) => {}
            () = lines.closed() => {}
        }
        drop(permit);
    });
    Ok(stream_events(received))
}

/// Sends the events behind `after`, until the store fails or the client leaves.
async fn send_events(
    log: &EventLog,
    mut request: PageRequest,
    mut after: u64,
    lines: &mpsc::Sender<EventLine>,
) -> Result<(), mpsc::error::SendError<EventLine>> {
    loop {
        lines.send(EventLine::Position { after }).await?;
        let next_position = Instant::now() + POSITION_INTERVAL;
        while let Some(left) = next_position.checked_duration_since(Instant::now()) {
            log.wait_for_news(after, left).await;
            request.after = Some(after);
            let page = match log.read_page(&request).await {
                Ok(page) => page,
                Err(e) => return lines.send(EventLine::Error { error: e.to_api() }).await,
            };
            if page.missed > 0 {
                lines.send(EventLine::Missed { count: page.missed }).await?;
            }
            for event in page.events.into_iter().map(Box::new) {
                lines.send(EventLine::Event { event }).await?;
            }
            after = page.next_after;
        }
    }
}
