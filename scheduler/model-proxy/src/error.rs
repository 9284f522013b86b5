//! The errors of the proxy, and the responses that tell a client about them.

use std::error::Error;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, header};
use http_body_util::Full;
use serde_json::{Value, json};

use crate::{Body, MAX_BODY, box_body};

/// A request that got no whole response. Except for a refusal, the agent sees a broken connection,
/// as it would without the proxy.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ProxyError {
    #[error("the answer is withheld: {0}")]
    Withheld(String),
    #[error("cannot connect to the model's service")]
    Unreachable(#[source] Arc<dyn Error + Send + Sync>),
    #[error("the connection to the model or the agent broke")]
    Broken(#[source] Arc<dyn Error + Send + Sync>),
    #[error("{}", .0.reason)]
    Refused(Refusal),
}

impl ProxyError {
    pub(crate) fn broken(source: impl Into<crate::BoxError>) -> Self {
        Self::Broken(source.into().into())
    }

    pub(crate) fn refuse(status: StatusCode, reason: impl Into<String>) -> Self {
        let reason = reason.into();
        Self::Refused(Refusal { status, reason })
    }

    /// Refuses a "request" or a "response" over [`MAX_BODY`].
    pub(crate) fn too_large(what: &str) -> Self {
        let mib = MAX_BODY >> 20;
        let reason = format!("the {what} is larger than the model proxy's limit of {mib} MiB");
        Self::refuse(StatusCode::PAYLOAD_TOO_LARGE, reason)
    }

    /// Returns the response that names the cause, unless the connection has to break.
    pub(crate) fn into_response(self) -> Result<Response<Body>, Self> {
        match self {
            Self::Refused(refusal) => Ok(refusal.to_response()),
            other => Err(other),
        }
    }

    /// Joins its text with those of its sources.
    pub(crate) fn describe(&self) -> String {
        let chain = std::iter::successors(Some(self as &dyn Error), |e| (*e).source());
        let texts: Vec<String> = chain.map(ToString::to_string).collect();
        texts.join(": ")
    }
}

/// The reason why the proxy itself turns a request down.
#[derive(Debug, Clone)]
pub struct Refusal {
    pub status: StatusCode,
    pub reason: String,
}

impl Refusal {
    /// Builds an error that has its message wherever one of the SDKs looks for it.
    pub(crate) fn to_json(&self) -> Value {
        let (message, code) = (format!("tidepool: {}", self.reason), self.status.as_u16());
        json!({
            "error": {"type": "tidepool_error", "code": code, "message": message},
            "event_type": "error", "message": message, "status": code, "type": "error",
        })
    }

    pub(crate) fn to_response(&self) -> Response<Body> {
        let body = Bytes::from(self.to_json().to_string());
        let mut response = Response::new(box_body(Full::new(body)));
        *response.status_mut() = self.status;
        let kind = HeaderValue::from_static("application/json");
        response.headers_mut().insert(header::CONTENT_TYPE, kind);
        response
    }
}

/// A setting of a model service that cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum SettingError {
    #[error("{0:?} is not the URL of a service, such as https://api.anthropic.com")]
    InvalidUrl(String),
    #[error("the service {0} has no URL; give it one with --model-url")]
    UnknownService(String),
    #[error("write file:PATH or env:VARIABLE, not the key itself")]
    InvalidKeySource,
    #[error("the variable {0} is not set")]
    MissingVariable(String),
    #[error("{0} holds no key: expected one word of printable ASCII, up to 16 KiB")]
    InvalidKey(String),
    #[error("cannot read {path}: {cause}")]
    Unreadable {
        path: PathBuf,
        cause: std::io::Error,
    },
}
