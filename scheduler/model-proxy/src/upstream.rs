//! The HTTP client with which `proxy` and `websocket` reach model services.

use std::sync::Arc;

use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, header};
use hyper_util::client::legacy::Client;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use tidepool_outbound::{AddressGuard, Outbound};

use crate::egress::{Connector, build_connector};
use crate::{Body, ProxyError, box_body};

/// Sends requests to services. Its clones share their connections.
#[derive(Clone)]
pub struct Upstream(Client<Connector, Body>);

impl Upstream {
    pub fn new(outbound: &Outbound) -> Self {
        Self::with_guard(outbound, None)
    }

    pub fn with_guard(outbound: &Outbound, guard: Option<AddressGuard>) -> Self {
        let mut client = Client::builder(TokioExecutor::new());
        client.pool_timer(TokioTimer::new());
        Self(client.build(build_connector(outbound, guard)))
    }

    pub(crate) async fn send(
        &self,
        mut request: Request<Body>,
    ) -> Result<Response<Body>, ProxyError> {
        remove_connection_headers(request.headers_mut());
        // The HTTP client sets `Host` from the service's URL.
        request.headers_mut().remove(header::HOST);
        *request.version_mut() = http::Version::HTTP_11;
        let service = request.uri().host().map(str::to_owned);
        let mut response = self.0.request(request).await.map_err(|e| {
            // The log omits the path: it may hold a key.
            tracing::warn!(service, error = ?e, "cannot reach a model");
            if e.is_connect() {
                ProxyError::Unreachable(Arc::new(e))
            } else {
                ProxyError::broken(e)
            }
        })?;
        remove_connection_headers(response.headers_mut());
        Ok(response.map(box_body))
    }
}

/// Returns whether the headers ask for a WebSocket, or grant one.
pub(crate) fn is_websocket(headers: &HeaderMap) -> bool {
    let protocol = headers.get(header::UPGRADE);
    protocol.is_some_and(|name| name.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

/// Removes the headers that are about one connection only, but for an upgrade to a WebSocket.
fn remove_connection_headers(headers: &mut HeaderMap) {
    let upgrades = is_websocket(headers);
    let named = headers.get_all(header::CONNECTION).iter();
    let named = named
        .filter_map(|value| value.to_str().ok())
        .flat_map(|v| v.split(','));
    let named: Vec<HeaderName> = named.filter_map(|name| name.trim().parse().ok()).collect();
    let always = [
        header::CONNECTION,
        header::PROXY_AUTHENTICATE,
        header::PROXY_AUTHORIZATION,
        header::TE,
        header::TRAILER,
        header::TRANSFER_ENCODING,
        header::UPGRADE,
        HeaderName::from_static("keep-alive"),
    ];
    for name in named.iter().chain(&always) {
        headers.remove(name);
    }
    if upgrades {
        headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
    }
}
