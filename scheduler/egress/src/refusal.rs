//! The responses that the proxy gives in place of a server.

use std::io;

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Response, StatusCode, header};
use http_body_util::Full;
use tidepool_model_proxy::{Body, box_body};

/// Names the proxy's part in a response.
pub(crate) const EFFECT: HeaderName = HeaderName::from_static("tidepool-effect");

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub(crate) struct Refusal {
    status: StatusCode,
    pub(crate) effect: &'static str,
    pub(crate) text: String,
}

impl From<Refusal> for io::Error {
    fn from(refusal: Refusal) -> Self {
        Self::other(refusal)
    }
}

impl Refusal {
    pub(crate) fn malformed(text: String) -> Self {
        Self {
            status: StatusCode::BAD_REQUEST,
            effect: "malformed",
            text,
        }
    }

    pub(crate) fn by_rule(text: String) -> Self {
        Self {
            status: StatusCode::FORBIDDEN,
            effect: "forbidden",
            text,
        }
    }

    /// Has a status that SDKs do not retry.
    pub(crate) fn of_write(effect: &'static str, text: String) -> Self {
        Self {
            status: StatusCode::UNPROCESSABLE_ENTITY,
            effect,
            text,
        }
    }

    /// No write has left, so a retry is safe.
    pub(crate) fn failed(text: String) -> Self {
        Self {
            status: StatusCode::BAD_GATEWAY,
            effect: "failed",
            text,
        }
    }

    pub(crate) fn into_response(self) -> Response<Body> {
        let text = format!("tidepool: {}\n", self.text);
        build_response(self.status, self.effect, "text/plain", text)
    }
}

pub(crate) fn build_response(
    status: StatusCode,
    effect: &'static str,
    kind: &'static str,
    text: String,
) -> Response<Body> {
    let mut response = Response::new(build_body(text));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(EFFECT, HeaderValue::from_static(effect));
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}

pub(crate) fn build_body(bytes: impl Into<Bytes>) -> Body {
    box_body(Full::new(bytes.into()))
}
