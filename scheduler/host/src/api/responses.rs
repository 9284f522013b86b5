//! The forms of the API's answers: errors, empty objects, and lines of JSON for long requests.

use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::Request;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper_util::rt::TokioIo;
use serde::Serialize;
use tidepool_basics::tasks;
use tidepool_host_client::MAX_DOCUMENT;
use tidepool_proto::api::{EmptyResult, Event};
use tokio::net::TcpStream;
use tokio::sync::mpsc;

use crate::error::{HostError, Result};
use crate::progress::{QUEUED_EVENTS, Reporter};

/// The content type of a response with one JSON document in each line.
pub(super) const LINES: &str = "application/x-ndjson";
pub(super) const BYTES: &str = "application/octet-stream";
/// The most bytes of a JSON request.
pub(super) const MAX_REQUEST: usize = 4 << 20;
/// The request for a group also has the archives of its volumes, in base64.
const MAX_CREATION: usize =
    MAX_REQUEST + tidepool_proto::api::groups::MAX_GROUP_ARCHIVE_BYTES / 3 * 4;
/// The most bytes of a rejection that its error quotes.
const MAX_REJECTION: usize = 1024;

/// Reads the body of a request, up to the limit of its route.
pub(super) async fn read_body(body: Body, route: &str) -> Result<Bytes, (StatusCode, HostError)> {
    let limit = match route {
        "/v1/sandboxes" => MAX_CREATION,
        "/v1/retention/apply" => MAX_DOCUMENT,
        _ => MAX_REQUEST,
    };
    let (status, text) = match Limited::new(body, limit).collect().await {
        Ok(body) => return Ok(body.to_bytes()),
        Err(e) if e.is::<LengthLimitError>() => (
            StatusCode::PAYLOAD_TOO_LARGE,
            format!(
                "the request is larger than its limit of {} MiB",
                limit >> 20
            ),
        ),
        Err(e) => (
            StatusCode::BAD_REQUEST,
            format!("cannot read the request: {e}"),
        ),
    };
    Err((status, HostError::invalid(text)))
}

/// Gives the router's own rejections, such as that of malformed JSON, the body of every other
/// error. Their status stays.
pub(super) async fn describe_rejection(response: Response) -> Response {
    let kind = response.headers().get(header::CONTENT_TYPE);
    let is_json = kind.is_some_and(|kind| kind == "application/json");
    if is_json || !response.status().is_client_error() {
        return response;
    }
    let (mut head, body) = response.into_parts();
    let text = axum::body::to_bytes(body, usize::MAX).await;
    let text = text.unwrap_or_default();
    let text = match &text[..text.len().min(MAX_REJECTION)] {
        [] => head.status.to_string(),
        start => String::from_utf8_lossy(start).into_owned(),
    };
    head.headers.remove(header::CONTENT_TYPE);
    head.headers.remove(header::CONTENT_LENGTH);
    (head, Json(HostError::invalid(text).to_api())).into_response()
}

/// The answer `{}` of a request that has no result.
pub(super) struct Done;

impl IntoResponse for Done {
    fn into_response(self) -> Response {
        Json(EmptyResult {}).into_response()
    }
}

/// Answers with one line of JSON for each event, until all senders are gone.
pub(super) fn stream_events<T: Serialize + Send + 'static>(events: mpsc::Receiver<T>) -> Response {
    let lines = futures::stream::unfold(events, |mut events| async {
        let line = encode_line(&events.recv().await?);
        Some((Ok::<_, !>(line), events))
    });
    let headers = [(header::CONTENT_TYPE, LINES)];
    (headers, Body::from_stream(lines)).into_response()
}

/// As [`stream_events`]. After each `pause` without an event, sends an empty line if `is_alive`.
pub(super) fn stream_with_keep_alives<T: Serialize + Send + 'static>(
    events: mpsc::Receiver<T>,
    pause: Duration,
    is_alive: impl Fn() -> bool + Send + Sync + 'static,
) -> Response {
    let lines = futures::stream::unfold(
        (events, is_alive),
        move |(mut events, is_alive)| async move {
            let line = loop {
                match tokio::time::timeout(pause, events.recv()).await {
                    Ok(event) => break encode_line(&event?),
                    Err(_) if is_alive() => break Bytes::from_static(b"\n"),
                    Err(_) => {}
                }
            };
            Some((Ok::<_, !>(line), (events, is_alive)))
        },
    );
    let headers = [(header::CONTENT_TYPE, LINES)];
    (headers, Body::from_stream(lines)).into_response()
}

/// Runs `work` in a task of its own, and answers with its progress and then its result.
pub(super) fn stream_work<T, F>(work: impl FnOnce(Reporter) -> F) -> Response
where
    T: Serialize + Send + 'static,
    F: Future<Output = Result<T>> + Send + 'static,
{
    let (tx, rx) = mpsc::channel(QUEUED_EVENTS);
    let events = tx.clone();
    // A slow client misses some progress: nothing waits for it.
    let work = work(Reporter::new(move |progress| {
        let _ = events.try_send(Event::Progress(progress));
    }));
    tasks::spawn(async move {
        // The inner task turns a panic into an error for the client.
        let last = match tasks::spawn(work).await.unwrap_or_else(|e| Err(e.into())) {
            Ok(result) => Event::Done { result },
            Err(e) => Event::Error { error: e.to_api() },
        };
        let _ = tx.send(last).await;
    });
    stream_events(rx)
}

pub(super) fn encode_line(event: &impl Serialize) -> Bytes {
    let mut json = serde_json::to_vec(event).expect("API types have only text keys");
    json.push(b'\n');
    json.into()
}

/// Accepts a request with `Upgrade: tcp`, and joins its connection to `server`.
pub(super) fn upgrade_to_tunnel(mut request: Request, mut server: TcpStream) -> Response {
    tasks::spawn(async move {
        // The request lives as long as the tunnel, and so keeps its sandbox awake.
        if let Ok(client) = hyper::upgrade::on(&mut request).await {
            let _ = tokio::io::copy_bidirectional(&mut TokioIo::new(client), &mut server).await;
        }
    });
    let headers = [(header::CONNECTION, "upgrade"), (header::UPGRADE, "tcp")];
    (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
}
