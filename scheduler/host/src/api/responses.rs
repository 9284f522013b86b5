//! The forms of the API's answers: errors, empty objects, and lines of JSON for long requests.

use std::convert::Infallible;

use axum::Json;
use axum::body::Body;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use serde::Serialize;
use tidepool_proto::api::Event;
use tokio::sync::mpsc;

use crate::error::{HostError, Result};
use crate::progress::{QUEUED_EVENTS, Reporter};

impl IntoResponse for HostError {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.kind.http_status())
            .unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        (status, Json(self.to_api())).into_response()
    }
}

/// The answer `{}` of a request that has no result.
pub(super) struct Done;

impl IntoResponse for Done {
    fn into_response(self) -> Response {
        Json(serde_json::json!({})).into_response()
    }
}

/// Answers with one line of JSON for each event, until all senders are gone.
pub(super) fn stream_events<T: Serialize + Send + 'static>(events: mpsc::Receiver<T>) -> Response {
    let lines = futures::stream::unfold(events, |mut events| async {
        let line = encode_line(&events.recv().await?);
        Some((Ok::<_, Infallible>(line), events))
    });
    let headers = [(header::CONTENT_TYPE, "application/x-ndjson")];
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
    tokio::spawn(async move {
        // The inner task turns a panic into an error for the client.
        let last = match tokio::spawn(work).await.unwrap_or_else(|e| Err(e.into())) {
            Ok(result) => Event::Done { result },
            Err(e) => Event::Error { error: e.to_api() },
        };
        let _ = tx.send(last).await;
    });
    stream_events(rx)
}

fn encode_line(event: &impl Serialize) -> Bytes {
    let mut json = serde_json::to_vec(event).expect("API types have only text keys");
    json.push(b'\n');
    json.into()
}
