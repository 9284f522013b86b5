//! Errors of the command line: a message, hints for the user and an exit code.
//!
//! `main` prints the [`Failure`] and exits with its code. The top-level help lists the codes.

use serde::Serialize;
use tidepool_proto::api::ApiError;
use tidepool_proto::error::{ErrorKind, ErrorReason};

const PARTIAL_CODE: u8 = 3;
pub(crate) const CANCELLED_CODE: u8 = 130;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cause {
    /// An error of the daemon, the store or the client itself.
    Kind(ErrorKind),
    /// Some of several operations failed.
    Partial,
    /// The user or a signal ended the client.
    Cancelled,
    /// The reader of stdout closed the pipe: exit silently with this code.
    BrokenPipe(u8),
}

/// A failed command.
#[derive(Debug, Clone)]
pub(crate) struct Failure {
    pub(crate) cause: Cause,
    pub(crate) message: String,
    /// The reason that the daemon has given for the error, if any.
    pub(crate) reason: Option<ErrorReason>,
    /// Next steps for the user, one sentence each.
    pub(crate) hints: Vec<String>,
    /// The idempotency key with which the user can repeat a failed `exec`.
    pub(crate) key: Option<String>,
    /// The connection broke after the request was sent, so it may have been executed.
    pub(crate) outcome_unknown: bool,
    /// Stdout already has a JSON document with the failure; no second one may follow.
    pub(crate) reported: bool,
}

/// The JSON form on stdout with `--json`.
#[derive(Serialize)]
struct Document<'a> {
    error: Body<'a>,
}

#[derive(Serialize)]
struct Body<'a> {
    kind: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<ErrorReason>,
    message: &'a str,
    exit_code: u8,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<&'a str>,
}

impl Failure {
    pub(crate) fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self::of(Cause::Kind(kind), message)
    }

    /// A usage error that the argument parser cannot detect.
    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Invalid, message)
    }

    pub(crate) fn unavailable(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Unavailable, message)
    }

    pub(crate) fn failed(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Failed, message)
    }

    pub(crate) fn cancelled(message: impl Into<String>) -> Self {
        Self::of(Cause::Cancelled, message)
    }

    pub(crate) fn partial(message: impl Into<String>) -> Self {
        Self::of(Cause::Partial, message)
    }

    pub(crate) fn broken_pipe(code: u8) -> Self {
        Self::of(
            Cause::BrokenPipe(code),
            "the reader of the output closed the pipe",
        )
    }

    fn of(cause: Cause, message: impl Into<String>) -> Self {
        Self {
            cause,
            message: message.into(),
            reason: None,
            hints: Vec::new(),
            key: None,
            outcome_unknown: false,
            reported: false,
        }
    }

    /// Adds a next step for the user.
    pub(crate) fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hints.push(hint.into());
        self
    }

    /// Marks the request as possibly executed.
    pub(crate) fn with_unknown_outcome(mut self) -> Self {
        self.outcome_unknown = true;
        self
    }

    /// Marks the failure as part of the JSON document that is already on stdout.
    pub(crate) fn already_reported(mut self) -> Self {
        self.reported = true;
        self
    }

    /// Sets the idempotency key of the failed exec.
    pub(crate) fn with_key(mut self, key: &str) -> Self {
        self.key = Some(key.to_owned());
        self
    }

    pub(crate) fn kind(&self) -> Option<ErrorKind> {
        match self.cause {
            Cause::Kind(kind) => Some(kind),
            _ => None,
        }
    }

    pub(crate) fn exit_code(&self) -> u8 {
        match self.cause {
            Cause::Kind(kind) => kind.exit_code(),
            Cause::Partial => PARTIAL_CODE,
            Cause::Cancelled => CANCELLED_CODE,
            Cause::BrokenPipe(code) => code,
        }
    }

    pub(crate) fn is_silent(&self) -> bool {
        matches!(self.cause, Cause::BrokenPipe(_))
    }

    pub(crate) fn to_json(&self) -> String {
        let kind = match self.cause {
            Cause::Kind(kind) => kind_name(kind),
            Cause::Partial => "partial".to_owned(),
            Cause::Cancelled => "cancelled".to_owned(),
            Cause::BrokenPipe(_) => "broken_pipe".to_owned(),
        };
        let document = Document {
            error: Body {
                kind,
                reason: self.reason,
                message: &self.message,
                exit_code: self.exit_code(),
                key: self.key.as_deref(),
            },
        };
        serde_json::to_string(&document).unwrap_or_default()
    }
}

impl From<ApiError> for Failure {
    fn from(error: ApiError) -> Self {
        Self {
            reason: error.reason,
            ..Self::new(error.kind, error.message)
        }
    }
}

/// Returns the name of an error kind in the API.
pub(crate) fn kind_name(kind: ErrorKind) -> String {
    match serde_json::to_value(kind) {
        Ok(serde_json::Value::String(name)) => name,
        _ => "failed".to_owned(),
    }
}
