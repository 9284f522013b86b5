//! Serves the connections of agents, which may be hostile. The host's `agent/` creates a
//! `ModelProxy` for each sandbox with an agent.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Request, Response, StatusCode, header, request};
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::api::{ModelApi, TurnRequest, count_values};
use crate::delivery::{deliver_answer, replay_answer};
use crate::upstream::{Services, Upstream};
use crate::{Body, EndOfTurn, MAX_BODY, ProxyError, TurnKeeper};

/// Connections of one sandbox. Further ones wait.
const MAX_CONNECTIONS: usize = 64;
/// Requests of one sandbox that are in memory, waiting for the model. Further ones wait.
const MAX_REQUESTS: usize = 16;
/// JSON values in one request.
const MAX_VALUES: usize = 500_000;
/// The pause after a failed `accept`.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Requests of all sandboxes that are parsed at once. JSON takes many times its size in memory.
static PARSERS: Semaphore = Semaphore::const_new(2);

enum RequestKind {
    Turn(TurnRequest),
    Other,
    TooLarge,
}

/// A proxy for the agents of one sandbox.
pub struct ModelProxy<K> {
    upstream: Upstream,
    services: Services,
    /// A request whose instructions contain one of these texts is not a turn.
    side_tasks: &'static [String],
    keeper: K,
    requests: Semaphore,
}

impl<K: TurnKeeper> ModelProxy<K> {
    pub fn new(
        upstream: Upstream,
        services: Services,
        side_tasks: &'static [String],
        keeper: K,
    ) -> Arc<Self> {
        Arc::new(Self {
            upstream,
            services,
            side_tasks,
            keeper,
            requests: Semaphore::new(MAX_REQUESTS),
        })
    }

    /// Serves connections until the returned future is dropped, which ends them.
    pub async fn serve(self: Arc<Self>, listener: TcpListener) {
        let mut connections = JoinSet::new();
        loop {
            let accepted = tokio::select! {
                accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => accepted,
                Some(_) = connections.join_next() => continue,
            };
            match accepted {
                Ok((stream, _)) => drop(connections.spawn(self.clone().serve_connection(stream))),
                Err(e) => {
                    tracing::warn!(error = %e, "cannot accept the connection of an agent");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    async fn serve_connection(self: Arc<Self>, stream: TcpStream) {
        let _ = stream.set_nodelay(true);
        // An error ends the connection without an answer, as it would without the proxy.
        let service = service_fn(|request: Request<Incoming>| self.answer(request.map(box_body)));
        let connection = hyper::server::conn::http1::Builder::new()
            .preserve_header_case(true)
            .serve_connection(TokioIo::new(stream), service);
        if let Err(e) = connection.await {
            tracing::debug!(error = %e, "the connection of an agent ended");
        }
    }

    /// Answers a request whose path begins with the name of a service.
    pub async fn answer(&self, request: Request<Body>) -> Result<Response<Body>, ProxyError> {
        let (mut head, body) = request.into_parts();
        let path = head.uri.path_and_query();
        let Some(url) = path.and_then(|path| self.services.resolve(path)) else {
            let text = "tidepool: the path of a model request begins with its service, such as \
                        /anthropic or /openai\n";
            return Ok(refuse_request(StatusCode::NOT_FOUND, text));
        };
        head.uri = url;
        let Some(api) = ModelApi::recognize(&head.method, head.uri.path()) else {
            return self.pass_through(head, body).await;
        };
        let _memory = self.requests.acquire().await;
        let body = match Limited::new(body, MAX_BODY).collect().await {
            Ok(body) => body.to_bytes(),
            Err(e) if e.is::<LengthLimitError>() => return Ok(refuse_large_request()),
            Err(e) => return Err(ProxyError::Body(e)),
        };
        match self
            .classify_request(api, head.uri.path(), body.clone())
            .await
        {
            RequestKind::TooLarge => Ok(refuse_large_request()),
            RequestKind::Turn(turn) => self.answer_turn(turn, head, body).await,
            RequestKind::Other => self.pass_through(head, box_body(Full::new(body))).await,
        }
    }

    async fn classify_request(&self, api: ModelApi, path: &str, body: Bytes) -> RequestKind {
        let (path, side_tasks) = (path.to_owned(), self.side_tasks);
        let parser = PARSERS.acquire().await;
        let read = move || {
            let _parser = parser;
            if count_values(&body) > MAX_VALUES {
                return RequestKind::TooLarge;
            }
            TurnRequest::read(api, &path, &body, side_tasks)
                .map_or(RequestKind::Other, RequestKind::Turn)
        };
        tokio::task::spawn_blocking(read)
            .await
            .unwrap_or(RequestKind::Other)
    }

    async fn pass_through(
        &self,
        head: request::Parts,
        body: Body,
    ) -> Result<Response<Body>, ProxyError> {
        let response = self.upstream.send(Request::from_parts(head, body)).await?;
        Ok(response.map(box_body))
    }

    /// Asks the model for the next step while the sandbox is checkpointed.
    async fn answer_turn(
        &self,
        turn: TurnRequest,
        mut head: request::Parts,
        body: Bytes,
    ) -> Result<Response<Body>, ProxyError> {
        let EndOfTurn { gate, journaled } = self.keeper.begin_boundary(&turn).await?;
        if let Some(answer) = journaled {
            return Ok(replay_answer(answer, gate).await);
        }
        // The proxy cannot read compressed events.
        let identity = HeaderValue::from_static("identity");
        head.headers.insert(header::ACCEPT_ENCODING, identity);
        let request = Request::from_parts(head, box_body(Full::new(body)));
        deliver_answer(turn.api, self.upstream.send(request).await?, gate).await
    }
}

/// Converts any body to that of the proxy.
pub fn box_body<B>(body: B) -> Body
where
    B: hyper::body::Body<Data = Bytes> + Send + 'static,
    B::Error: std::error::Error + Send + Sync,
{
    body.map_err(std::io::Error::other).boxed_unsync()
}

fn refuse_large_request() -> Response<Body> {
    refuse_request(
        StatusCode::PAYLOAD_TOO_LARGE,
        "tidepool: the request is too large\n",
    )
}

fn refuse_request(status: StatusCode, text: &'static str) -> Response<Body> {
    let mut response = Response::new(box_body(Full::new(Bytes::from(text))));
    *response.status_mut() = status;
    response
}
