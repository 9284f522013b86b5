//! The local server of `tidepool console`. It passes the requests of one browser on to a host, over
//! the socket or with the certificate of the user who started it.

use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, HOST};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, Method, StatusCode};
use axum::response::{IntoResponse, Redirect, Response};
use axum::serve::ListenerExt;
use axum::{Json, Router};
use tidepool_host_client::{ClientError, HostClient};
use tidepool_proto::ErrorKind;
use tidepool_proto::api::ApiError;
use tokio::net::TcpListener;

use crate::files::{PAGE_PATH, PageFile};
use crate::guard::{confine_page, is_from_other_origin, refuse, refuse_other_origin};

/// The way of one browser to the hosts.
pub struct Relay {
    pub hosts: HostClient,
    /// The secret that each request to the API must carry.
    pub token: String,
    /// A directory that takes the place of the host's files of the page.
    pub files: Option<PathBuf>,
}

impl Relay {
    /// Serves browsers. It never ends.
    pub async fn serve(self, listener: TcpListener) -> io::Result<()> {
        let routes = Router::new().fallback(respond).with_state(Arc::new(self));
        let listener = listener.tap_io(|stream| drop(stream.set_nodelay(true)));
        axum::serve(listener, routes).await
    }

    async fn route(&self, request: Request) -> Response {
        let (headers, path) = (request.headers(), request.uri().path());
        if !names_loopback(headers) {
            let text = "the console answers only as localhost or at a loopback address";
            return refuse(StatusCode::FORBIDDEN, text);
        }
        let is_get = request.method() == Method::GET;
        if is_get && matches!(path, "/" | "/console") {
            return Redirect::to(PAGE_PATH).into_response();
        }
        if let Some(file) = PageFile::find(path).filter(|_| is_get) {
            return self.serve_file(file, request).await;
        }
        if is_from_other_origin(headers) {
            return refuse_other_origin();
        }
        if !self.has_token(headers) {
            let text =
                "the token is missing or wrong; open the link that `tidepool console` printed";
            return refuse(StatusCode::UNAUTHORIZED, text);
        }
        self.pass_on(request).await
    }

    fn has_token(&self, headers: &HeaderMap) -> bool {
        let wanted = blake3::hash(format!("Bearer {}", self.token).as_bytes());
        // These hashes compare in constant time.
        let shown = headers.get(AUTHORIZATION);
        shown.is_some_and(|shown| blake3::hash(shown.as_bytes()) == wanted)
    }

    async fn serve_file(&self, file: PageFile, request: Request) -> Response {
        let Some(dir) = &self.files else {
            return self.pass_on(request).await;
        };
        let path = dir.join(file.name);
        match tokio::fs::read(&path).await {
            Ok(content) => file.respond(content),
            Err(e) => describe_failure(ErrorKind::NotFound, format!("{}: {e}", path.display())),
        }
    }

    async fn pass_on(&self, request: Request) -> Response {
        let exchanged = self.exchange(request).await;
        exchanged.unwrap_or_else(|e| describe_failure(e.kind(), e.to_string()))
    }

    /// The host sees neither the token nor the browser's headers, and the browser none of the host.
    async fn exchange(&self, mut request: Request) -> Result<Response, ClientError> {
        keep_content_headers(request.headers_mut());
        let mut response = self.hosts.connect().await?.relay(request).await?;
        keep_content_headers(response.headers_mut());
        Ok(response.map(Body::new))
    }
}

async fn respond(State(relay): State<Arc<Relay>>, request: Request) -> Response {
    confine_page(relay.route(request).await)
}

/// After a DNS rebinding, a page of a stranger is of the same origin, but has the stranger's name.
/// The port may be any: a tunnel changes it.
fn names_loopback(headers: &HeaderMap) -> bool {
    let host = headers.get(HOST).and_then(|host| host.to_str().ok());
    let Some(authority) = host.and_then(|host| host.parse::<Authority>().ok()) else {
        return false;
    };
    let name = authority.host().trim_matches(['[', ']']);
    name == "localhost" || name.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

fn keep_content_headers(headers: &mut HeaderMap) {
    let mut all = std::mem::take(headers);
    for name in [CONTENT_TYPE, CONTENT_LENGTH] {
        if let Some(value) = all.remove(&name) {
            headers.insert(name, value);
        }
    }
}

fn describe_failure(kind: ErrorKind, text: String) -> Response {
    let status = StatusCode::from_u16(kind.http_status()).unwrap_or(StatusCode::BAD_GATEWAY);
    (status, Json(ApiError::new(kind, text))).into_response()
}
