//! HTTP requests for servers inside sandboxes. As at E2B, a sandbox's id is all that they need.
//! [`route_to_port`] sees every request before the other routes.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::HeaderMap;
use axum::middleware::Next;
use axum::response::Response;
use tidepool_host_client::{Connection, calls};

use crate::error::{Code, Result, allow};
use crate::gateway::{Gateway, find_header};
use crate::sandbox::Sandbox;

/// The port of E2B's services for processes and files, which the gateway answers itself.
const ENVD_PORT: u16 = 49983;

/// Finds the sandbox and port of a request: in the SDKs' headers, or in the name `PORT-ID.DOMAIN`.
pub(crate) fn find_target(headers: &HeaderMap) -> Option<(&str, u16)> {
    if let Some(id) = find_header(headers, "E2b-Sandbox-Id") {
        let port = find_header(headers, "E2b-Sandbox-Port");
        return Some((id, port.map_or(Ok(ENVD_PORT), str::parse).ok()?));
    }
    let (label, _) = find_header(headers, "Host")?.split_once('.')?;
    let (port, id) = label.split_once('-')?;
    id.starts_with("e2b").then_some((id, port.parse().ok()?))
}

/// Passes a request to a server inside a sandbox, if it is meant for one.
pub(crate) async fn route_to_port(
    State(gateway): State<Arc<Gateway>>,
    mut request: Request,
    next: Next,
) -> Result<Response> {
    let Some((id, port)) = find_target(request.headers()).filter(|(_, port)| *port != ENVD_PORT)
    else {
        return Ok(next.run(request).await);
    };
    let sandbox = Sandbox::new(&gateway, id)?;
    sandbox.wake().await?;
    let call = calls::open_port(&sandbox.id, port);
    let opened = allow(Code::NotFound, sandbox.ask(call).await)?;
    let closed = || {
        Code::NotRunning.because(format!(
            "the sandbox runs, but its port is not open: {port}"
        ))
    };
    let server = Connection::over(opened.ok_or_else(closed)?).await?;

    // The API key gives access to all sandboxes, so no sandbox may see it.
    if gateway.check_api_key(request.headers()).is_ok() {
        request.headers_mut().remove("X-API-Key");
    }
    Ok(server.relay(request).await?.map(Body::new))
}
