//! Errors, as E2B's HTTP API and the Connect protocol name them.

use std::fmt::Display;

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};
use tidepool_host_client::ClientError;
use tidepool_proto::api::ApiError;
use tidepool_proto::{ErrorKind, ErrorReason};

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Code {
    Invalid,
    Unauthenticated,
    Denied,
    /// A team is at one of its quotas.
    OverQuota,
    NotFound,
    Conflict,
    Failed,
    NotOffered,
    /// The sandbox is paused or gone, or nothing listens on its port.
    NotRunning,
    /// A retry may work.
    Unavailable,
    TimedOut,
    DiskFull,
}

impl Code {
    /// Returns the HTTP status and the code of Connect.
    fn names(self) -> (StatusCode, &'static str) {
        match self {
            Self::Invalid => (StatusCode::BAD_REQUEST, "invalid_argument"),
            Self::Unauthenticated => (StatusCode::UNAUTHORIZED, "unauthenticated"),
            Self::Denied => (StatusCode::FORBIDDEN, "permission_denied"),
            Self::OverQuota => (StatusCode::TOO_MANY_REQUESTS, "resource_exhausted"),
            Self::NotFound => (StatusCode::NOT_FOUND, "not_found"),
            Self::Conflict => (StatusCode::CONFLICT, "already_exists"),
            Self::Failed => (StatusCode::INTERNAL_SERVER_ERROR, "internal"),
            Self::NotOffered => (StatusCode::NOT_IMPLEMENTED, "unimplemented"),
            Self::NotRunning => (StatusCode::BAD_GATEWAY, "unavailable"),
            Self::Unavailable => (StatusCode::SERVICE_UNAVAILABLE, "unavailable"),
            Self::TimedOut => (StatusCode::GATEWAY_TIMEOUT, "deadline_exceeded"),
            Self::DiskFull => (StatusCode::INSUFFICIENT_STORAGE, "internal"),
        }
    }

    pub(crate) fn because(self, reason: impl Display) -> Error {
        Error {
            code: self,
            message: reason.to_string(),
            reason: None,
            errno: None,
        }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Error {
    pub(crate) code: Code,
    pub(crate) message: String,
    /// Set only in errors of the host.
    pub(crate) reason: Option<ErrorReason>,
    pub(crate) errno: Option<i32>,
}

impl Error {
    pub(crate) fn invalid(reason: impl Display) -> Self {
        Code::Invalid.because(reason)
    }

    pub(crate) fn not_offered(feature: impl Display) -> Self {
        Code::NotOffered.because(format!("Tidepool does not offer {feature}"))
    }

    /// Puts envd's words in front of an error, if it has this code.
    pub(crate) fn lead(self, code: Code, words: impl Display) -> Self {
        if self.code != code {
            return self;
        }
        let message = format!("{words}: {}", self.message);
        Self { message, ..self }
    }

    pub(crate) fn status(&self) -> StatusCode {
        self.code.names().0
    }

    pub(crate) fn to_json(&self) -> Value {
        json!({"code": self.status().as_u16(), "message": self.message})
    }

    pub(crate) fn to_connect_json(&self) -> Value {
        json!({"code": self.code.names().1, "message": self.message})
    }
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        (self.status(), Json(self.to_json())).into_response()
    }
}

impl From<ApiError> for Error {
    fn from(e: ApiError) -> Self {
        let code = match e.kind {
            ErrorKind::Invalid => Code::Invalid,
            ErrorKind::NotFound => Code::NotFound,
            // A creation takes a conflict for its own earlier try.
            ErrorKind::Conflict if e.reason == Some(ErrorReason::VolumeInUse) => Code::Invalid,
            ErrorKind::Conflict => Code::Conflict,
            ErrorKind::Denied => match e.reason {
                Some(ErrorReason::Unauthenticated) => Code::Unauthenticated,
                Some(ErrorReason::QuotaExceeded | ErrorReason::RateLimited) => Code::OverQuota,
                _ => Code::Denied,
            },
            ErrorKind::Fenced | ErrorKind::Unavailable => Code::Unavailable,
            ErrorKind::Corruption | ErrorKind::Failed => Code::Failed,
        };
        Self {
            reason: e.reason,
            ..code.because(e.message)
        }
    }
}

impl From<ClientError> for Error {
    fn from(e: ClientError) -> Self {
        match e {
            ClientError::Api {
                error,
                errno: Some(libc::ENOSPC | libc::EDQUOT),
            } => Code::DiskFull.because(error.message),
            ClientError::Api { error, errno } => Self {
                errno,
                ..error.into()
            },
            ClientError::Status { .. } | ClientError::Unsendable(_) | ClientError::Upload(_) => {
                Code::Invalid.because(e)
            }
            ClientError::Unexpected { .. } => Code::Failed.because(e),
            ClientError::Lost(why) => {
                Code::Unavailable.because(format!("the connection to the sandbox broke: {why}"))
            }
            _ => Code::Unavailable.because(e),
        }
    }
}

/// Turns one expected error into `None`.
pub(crate) fn allow<T>(expected: Code, result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(e) if e.code == expected => Ok(None),
        other => other.map(Some),
    }
}
