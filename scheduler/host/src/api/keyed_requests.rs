//! Middleware for the header `Idempotency-Key`: a repeated request gets the first response, and
//! changes nothing. It serves the requests that have no key of their own, all of which can safely
//! come twice in a row. See `docs/design/111-restarted-trainers.md`.

use std::sync::Arc;
use std::time::Instant;

use axum::RequestExt;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderName, HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::StreamExt;
use serde::{Deserialize, Serialize};
use tidepool_basics::tasks;
use tidepool_host_client::{MAX_DOCUMENT, REPLAYED};
use tidepool_proto::ErrorKind;
use tidepool_proto::api::Event;
use tokio::sync::mpsc;

use super::actor::Actor;
use super::member::Member;
use super::responses::{LINES, encode_line};
use crate::clock::now_ms;
use crate::cluster::held_requests::HeldRequest;
use crate::error::{Context, HostError, Result};
use crate::host::Host;
use crate::host::sandbox_ref::SandboxRef;
use crate::key::check_key;
use crate::progress::QUEUED_EVENTS;
use crate::store::kept_responses::{KeptResponse, ResponseRow};

const KEY: HeaderName = HeaderName::from_static("idempotency-key");
/// The client's digest of its arguments, by which another request with the same key is refused.
const FINGERPRINT: HeaderName = HeaderName::from_static("tidepool-fingerprint");
/// Begins the last line of a long request that has succeeded.
const DONE: &[u8] = br#"{"type":"done""#;

struct KeyedRequest {
    host: Arc<Host>,
    row: ResponseRow,
    /// See [`KeptResponse::request`].
    request: String,
    /// It lists the sandboxes that its client is going to remove.
    is_selection: bool,
    /// Finding nothing counts as its result, since a repeat could remove a newer object.
    may_remove: bool,
    /// It may remove its own sandbox, whose keys go with that sandbox.
    ends_sandbox: bool,
    /// Counts the waits for the row as lost time of the sandbox.
    held: Option<HeldRequest>,
}

pub(super) async fn answer_once(
    State(host): State<Arc<Host>>,
    actor: Actor,
    mut request: Request,
    next: Next,
) -> Result<Response> {
    // Without the header, the host to which this one forwards does not do the same again.
    let key = request.headers_mut().remove(KEY);
    let path = request.uri().path().to_owned();
    let is_read = request.method() == Method::GET;
    let is_selection = is_read && path == "/v1/sandboxes";
    let Some(key) = key.filter(|_| is_selection || !is_read) else {
        return Ok(next.run(request).await);
    };
    let key = String::from_utf8_lossy(key.as_bytes()).into_owned();
    check_key(&key)?;
    if (request.extensions().get()).is_some_and(Member::is_read_only) {
        let text = "this token is read-only, and so cannot use a key";
        return Err(HostError::new(ErrorKind::Denied, text));
    }
    let mut held = None;
    let (sandbox, route) = match path.strip_prefix("/v1/sandboxes/") {
        Some(rest) => {
            let which = request.extract_parts::<SandboxRef>().await;
            let which = which.map_err(|e| HostError::invalid(e.body_text()))?;
            held = HeldRequest::of(&host, &which, &request);
            let route = rest.split_once('/').map_or("", |(_, route)| route);
            (Some(host.sandboxes.resolve(&which).await?.id), route)
        }
        None => (None, path.as_str()),
    };
    let fingerprint = (request.headers().get(FINGERPRINT)).map_or(&[][..], HeaderValue::as_bytes);
    let query = request.uri().query().unwrap_or_default();
    let digest = blake3::hash(&[query.as_bytes(), fingerprint].join(&b' '));
    let mut keyed = KeyedRequest {
        row: host.store.locate_response(sandbox, actor.team(), &key),
        request: format!("{} {route} {}", request.method(), &digest.to_hex()[..32]),
        is_selection,
        may_remove: request.method() == Method::DELETE || path.ends_with("/files"),
        ends_sandbox: request.method() == Method::DELETE && route.is_empty(),
        held,
        host,
    };
    match keyed.host.store.find_response(&keyed.row).await? {
        None => {
            (keyed.held.iter_mut()).for_each(|held| held.hand_over(&mut request));
            // In a task: a client that goes away must not leave a change without its row.
            tasks::spawn(async { keyed.keep(next.run(request).await).await }).await?
        }
        Some(first) if first.request == keyed.request => {
            let content_type = [(header::CONTENT_TYPE, first.content_type)];
            let status = match first.has_found_nothing {
                true => StatusCode::NOT_FOUND,
                false => StatusCode::OK,
            };
            Ok((status, [(REPLAYED, "true")], content_type, first.body).into_response())
        }
        Some(_) => Err(HostError::conflict(format!(
            "key {key} belongs to another request; choose another key, or repeat that request \
             unchanged"
        ))),
    }
}

impl KeyedRequest {
    /// Lets a success reach the client only once its row is stored.
    async fn keep(mut self, response: Response) -> Result<Response> {
        let has_found_nothing = self.may_remove && response.status() == StatusCode::NOT_FOUND;
        if !response.status().is_success() && !has_found_nothing {
            return Ok(response);
        }
        let (mut head, body) = response.into_parts();
        head.headers
            .insert(REPLAYED, HeaderValue::from_static("false"));
        let content_type = head.headers.get(header::CONTENT_TYPE);
        let content_type = content_type.and_then(|value| value.to_str().ok());
        if content_type != Some(LINES) {
            let body = axum::body::to_bytes(body, MAX_DOCUMENT).await;
            let body = body.map_err(HostError::caused_by)?;
            let selection = self.is_selection.then(|| shorten_listing(&body));
            let kept = selection.transpose()?.unwrap_or_else(|| body.clone());
            self.store(content_type.unwrap_or_default(), &kept, has_found_nothing)
                .await?;
            return Ok(Response::from_parts(head, body.into()));
        }
        let (tx, mut lines) = mpsc::channel(QUEUED_EVENTS);
        tasks::spawn(self.pass_lines(body, tx));
        let lines = futures::stream::poll_fn(move |context| lines.poll_recv(context));
        let body = Body::from_stream(lines.map(Ok::<_, !>));
        Ok(Response::from_parts(head, body))
    }

    async fn pass_lines(mut self, body: Body, tx: mpsc::Sender<Bytes>) {
        let (mut pieces, mut unsent) = (body.into_data_stream(), Vec::new());
        while let Some(Ok(piece)) = pieces.next().await {
            unsent.extend_from_slice(&piece);
            while let Some(end) = unsent.iter().position(|byte| *byte == b'\n') {
                let mut line = Bytes::from_iter(unsent.drain(..=end));
                if line.starts_with(DONE)
                    && let Err(e) = self.store(LINES, &line, false).await
                {
                    line = encode_line(&Event::<()>::Error { error: e.to_api() });
                }
                let _ = tx.send(line).await;
            }
        }
    }

    async fn store(
        &mut self,
        content_type: &str,
        body: &[u8],
        has_found_nothing: bool,
    ) -> Result<()> {
        (self.held.iter_mut()).for_each(|held| held.begin_again(Instant::now()));
        let response = KeptResponse {
            has_found_nothing,
            request: self.request.clone(),
            content_type: content_type.to_owned(),
            body: String::from_utf8_lossy(body).into_owned(),
            at_ms: now_ms(),
        };
        match self.host.store.keep_response(&self.row, &response).await {
            // The request has removed its sandbox, or its response says that nothing was found.
            Err(e) if e.kind == ErrorKind::NotFound && (self.ends_sandbox || has_found_nothing) => {
                Ok(())
            }
            kept => kept.context("the request was carried out, but its key cannot be kept"),
        }
    }
}

/// Keeps only the ids and the names of listed sandboxes, so that many of them fit a row.
fn shorten_listing(listing: &[u8]) -> Result<Bytes> {
    #[derive(Serialize, Deserialize)]
    struct Listed {
        id: String,
        name: String,
    }
    let all: Vec<Listed> = serde_json::from_slice(listing).map_err(HostError::caused_by)?;
    Ok(encode_line(&all))
}
