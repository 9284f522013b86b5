//! The rules for browsers: which requests they may send, and what a page may do.

use axum::Json;
use axum::extract::Request;
use axum::http::header::{HOST, ORIGIN, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use tidepool_proto::ErrorKind;
use tidepool_proto::api::ApiError;

/// The page runs only its own script, reaches only its own origin, and cannot make markup from text.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
                      connect-src 'self'; base-uri 'none'; form-action 'none'; \
                      frame-ancestors 'none'; require-trusted-types-for 'script'; \
                      trusted-types 'none'";

const PAGE_HEADERS: [(&str, &str); 6] = [
    ("content-security-policy", POLICY),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "no-referrer"),
    ("x-content-type-options", "nosniff"),
    ("cache-control", "no-store"),
];

/// Adds the headers that confine a page, and that keep a response from other pages.
pub(crate) fn confine_page(mut response: Response) -> Response {
    for (name, value) in PAGE_HEADERS {
        let value = HeaderValue::from_static(value);
        response.headers_mut().insert(name, value);
    }
    response
}

/// Middleware that refuses what a browser sends for a page of another origin. A browser with a
/// client certificate would show it on behalf of any page.
pub async fn refuse_other_origins(request: Request, next: Next) -> Response {
    if is_from_other_origin(request.headers()) {
        return refuse_other_origin();
    }
    let mut response = next.run(request).await;
    // A file of a sandbox must not pass for a script of this origin.
    let nosniff = HeaderValue::from_static("nosniff");
    response
        .headers_mut()
        .insert(X_CONTENT_TYPE_OPTIONS, nosniff);
    response
}

/// Programs other than browsers send neither of the two headers.
pub(crate) fn is_from_other_origin(headers: &HeaderMap) -> bool {
    if let Some(site) = headers.get("sec-fetch-site") {
        return site != "same-origin" && site != "none";
    }
    let Some(origin) = headers.get(ORIGIN) else {
        return false;
    };
    let origin = origin.to_str().ok().and_then(|text| text.split_once("://"));
    let both = origin.zip(headers.get(HOST));
    both.is_none_or(|((_, authority), host)| host != authority)
}

pub(crate) fn refuse_other_origin() -> Response {
    let text = "a page of another origin cannot use this API";
    refuse(StatusCode::FORBIDDEN, text)
}

pub(crate) fn refuse(status: StatusCode, text: &str) -> Response {
    (status, Json(ApiError::new(ErrorKind::Denied, text))).into_response()
}
