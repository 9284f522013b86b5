//! Middleware for the clients of other releases. `api::router` puts it before all other checks.

use axum::extract::Request;
use axum::http::HeaderValue;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use tidepool_proto::release::{Release, VERSION, VERSION_HEADER};

use super::unread_body::discard_rest_on_drop;
use crate::error::{HostError, Result};

/// Refuses a client that says that it is too old, and gives each response this host's version.
pub(super) async fn exchange_versions(mut request: Request, next: Next) -> Response {
    let told = request.headers_mut().remove(VERSION_HEADER);
    let checked = told.map(|told| check_client(&String::from_utf8_lossy(told.as_bytes())));
    let mut response = if let Some(Err(refusal)) = checked {
        drop(discard_rest_on_drop(request).await);
        refusal.into_response()
    } else {
        next.run(request).await
    };
    let own = HeaderValue::from_static(VERSION);
    response.headers_mut().insert(VERSION_HEADER, own);
    response
}

fn check_client(version: &str) -> Result<()> {
    match Release::parse(version) {
        Some(release) if !release.is_too_old() => Ok(()),
        Some(_) => Err(HostError::invalid(format!(
            "the client runs {version:.40}, and this host runs {VERSION}, which needs a client of \
             {} or newer; upgrade the client",
            Release::OLDEST_PEER
        ))),
        None => Err(HostError::invalid(format!(
            "the header {VERSION_HEADER} is \"{version:.40}\"; send a version such as {VERSION}, \
             or leave the header out"
        ))),
    }
}

/// Clients and hosts of 0.8 send some requests below `/v1/strict/`, which means `/v1/` here.
pub(super) async fn drop_strict_prefix(mut request: Request) -> Request {
    let target = request.uri().path_and_query();
    let rest = target.and_then(|target| target.as_str().strip_prefix("/v1/strict/"));
    if let Some(plain) = rest.and_then(|rest| format!("/v1/{rest}").parse().ok()) {
        *request.uri_mut() = plain;
    }
    request
}
