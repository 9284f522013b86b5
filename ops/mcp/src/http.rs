//! The streamable HTTP transport. Each request has a team's token, and acts with its rights alone.
//! The server keeps no sessions. The id of a session only lets a cancellation find its call.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Either, Full};
use hyper::body::{Body, Incoming};
use hyper::header::{AUTHORIZATION, HeaderMap, HeaderValue, WWW_AUTHENTICATE};
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use rmcp::model::RequestId;
use rmcp::transport::streamable_http_server::session::never::NeverSessionManager;
use rmcp::transport::{StreamableHttpServerConfig, StreamableHttpService};
use serde_json::Value;
use tidepool_host_client::{HostClient, generate_key};
use tidepool_proto::ErrorKind;
use tidepool_proto::teams::Token;
use tokio::net::TcpListener;

use crate::cancellations::{Cancellations, OpenCalls};
use crate::server::{McpServer, Settings};

pub const HTTP_PATH: &str = "/mcp";
/// The largest file of a tool fits, even if JSON escapes each of its bytes.
const MAX_REQUEST_BYTES: usize = 32 << 20;
const MAX_NOTICE_BYTES: u64 = 64 << 10;
const SESSION: &str = "mcp-session-id";
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

type Reply = Response<BoxBody<Bytes, !>>;

/// Serves all clients that connect. `hosts` gives the addresses, and none of its own rights.
pub async fn serve_http(listener: TcpListener, hosts: HostClient, settings: Settings) {
    let calls = OpenCalls::default();
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            // Descriptors have run out. They come back when connections end.
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let _ = stream.set_nodelay(true);
        let (hosts, calls) = (hosts.clone(), calls.clone());
        let service = service_fn(move |request: Request<Incoming>| {
            let reply = answer(request, hosts.clone(), settings, calls.clone());
            async move { Ok::<_, !>(reply.await) }
        });
        let mut http = hyper::server::conn::http1::Builder::new();
        // With a timer, a client that sends no request is dropped after 30 s.
        http.timer(TokioTimer::new());
        tokio::spawn(http.serve_connection(TokioIo::new(stream), service));
    }
}

async fn answer(
    request: Request<Incoming>,
    hosts: HostClient,
    settings: Settings,
    calls: OpenCalls,
) -> Reply {
    if request.uri().path() != HTTP_PATH {
        return refuse(
            StatusCode::NOT_FOUND,
            format!("the server is at {HTTP_PATH}"),
        );
    }
    let Some(token) = read_token(request.headers()) else {
        let text = "send a team's token as `Authorization: Bearer TOKEN`";
        return refuse(StatusCode::UNAUTHORIZED, text.into());
    };
    let mut server = match McpServer::admit(hosts.with_token(&token), settings).await {
        Ok(server) => server,
        Err(e) if e.kind() == ErrorKind::Denied => {
            return refuse(StatusCode::UNAUTHORIZED, e.to_string());
        }
        Err(e) => return refuse(StatusCode::SERVICE_UNAVAILABLE, e.to_string()),
    };
    let session = request.headers().get(SESSION).cloned();
    let client = format!("{} {session:?}", token.reveal());
    let cancellations = Cancellations { calls, client };
    server.cancellations = Some(cancellations.clone());
    let (request, cancelled) = match find_cancellation(request).await {
        Ok(found) => found,
        Err(e) => {
            return refuse(
                StatusCode::BAD_REQUEST,
                format!("cannot read the request: {e}"),
            );
        }
    };
    // A reverse proxy may pass on any name. Web pages have no token, and are refused by `Origin`.
    let config = StreamableHttpServerConfig::default()
        .disable_allowed_hosts()
        .enforce_origin_validation()
        .with_legacy_session_mode(false)
        .with_max_request_body_bytes(MAX_REQUEST_BYTES);
    let sessions = Arc::new(NeverSessionManager::default());
    let service = StreamableHttpService::new(move || Ok(server.clone()), sessions, config);
    let mut reply = service.handle(request).await;
    if let Some(id) = cancelled.filter(|_| reply.status().is_success()) {
        cancellations.cancel(&id);
    }
    // A client takes the id from the response to `initialize`, and sends it from then on.
    if session.is_none()
        && let Ok(id) = HeaderValue::try_from(generate_key())
    {
        reply.headers_mut().insert(SESSION, id);
    }
    reply
}

/// Returns the request, and the call that it cancels. The SDK drops notifications without sessions.
async fn find_cancellation(
    request: Request<Incoming>,
) -> hyper::Result<(Request<Either<Incoming, Full<Bytes>>>, Option<RequestId>)> {
    let (head, body) = request.into_parts();
    let is_small = body
        .size_hint()
        .upper()
        .is_some_and(|bytes| bytes <= MAX_NOTICE_BYTES);
    if !is_small {
        return Ok((Request::from_parts(head, Either::Left(body)), None));
    }
    let bytes = body.collect().await?.to_bytes();
    let message: Value = serde_json::from_slice(&bytes).unwrap_or_default();
    let id = serde_json::from_value(message["params"]["requestId"].clone()).ok();
    let id = id.filter(|_| message["method"] == "notifications/cancelled");
    Ok((
        Request::from_parts(head, Either::Right(Full::new(bytes))),
        id,
    ))
}

fn read_token(headers: &HeaderMap) -> Option<Token> {
    let (scheme, token) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    let token = token.trim().parse().ok();
    token.filter(|_| scheme.eq_ignore_ascii_case("bearer"))
}

fn refuse(status: StatusCode, text: String) -> Reply {
    let mut reply = Response::new(Full::new(Bytes::from(text + "\n")).boxed());
    *reply.status_mut() = status;
    if status == StatusCode::UNAUTHORIZED {
        let scheme = HeaderValue::from_static("Bearer");
        reply.headers_mut().insert(WWW_AUTHENTICATE, scheme);
    }
    reply
}
