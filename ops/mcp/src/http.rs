//! The streamable HTTP transport. Each request has a team's token, and acts with its rights alone.
//! There are no sessions, so a request never meets the state of another caller.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::header::{AUTHORIZATION, HeaderMap, HeaderValue, WWW_AUTHENTICATE};
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use rmcp::transport::streamable_http_server::session::never::NeverSessionManager;
use rmcp::transport::{StreamableHttpServerConfig, StreamableHttpService};
use tidepool_host_client::HostClient;
use tidepool_proto::ErrorKind;
use tidepool_proto::teams::Token;
use tokio::net::TcpListener;

use crate::server::{McpServer, Settings};

pub const HTTP_PATH: &str = "/mcp";
/// The largest file of a tool fits, even if JSON escapes each of its bytes.
const MAX_REQUEST_BYTES: usize = 32 << 20;
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

type Reply = Response<BoxBody<Bytes, Infallible>>;

/// Serves all clients that connect. `hosts` gives the addresses, and none of its own rights.
pub async fn serve_http(listener: TcpListener, hosts: HostClient, settings: Settings) {
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            // Descriptors have run out. They come back when connections end.
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let _ = stream.set_nodelay(true);
        let hosts = hosts.clone();
        let service = service_fn(move |request: Request<Incoming>| {
            let reply = answer(request, hosts.clone(), settings);
            async move { Ok::<_, Infallible>(reply.await) }
        });
        let mut http = hyper::server::conn::http1::Builder::new();
        // With a timer, a client that sends no request is dropped after 30 s.
        http.timer(TokioTimer::new());
        tokio::spawn(http.serve_connection(TokioIo::new(stream), service));
    }
}

async fn answer(request: Request<Incoming>, hosts: HostClient, settings: Settings) -> Reply {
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
    let server = match McpServer::admit(hosts.with_token(&token), settings).await {
        Ok(server) => server,
        Err(e) if e.kind() == ErrorKind::Denied => {
            return refuse(StatusCode::UNAUTHORIZED, e.to_string());
        }
        Err(e) => return refuse(StatusCode::SERVICE_UNAVAILABLE, e.to_string()),
    };
    // A reverse proxy may pass on any name. Web pages have no token, and are refused by `Origin`.
    let config = StreamableHttpServerConfig::default()
        .disable_allowed_hosts()
        .enforce_origin_validation()
        .with_legacy_session_mode(false)
        .with_max_request_body_bytes(MAX_REQUEST_BYTES);
    let sessions = Arc::new(NeverSessionManager::default());
    let service = StreamableHttpService::new(move || Ok(server.clone()), sessions, config);
    service.handle(request).await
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
