//! The daemon's error type: a kind for programs and a sentence for people.

use std::fmt::Display;

use tidepool_proto::ErrorKind;
use tidepool_proto::api::ApiError;

/// A failed operation of the daemon.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{message}")]
pub struct HostError {
    pub kind: ErrorKind,
    pub message: String,
    /// Only the processes of a checkpoint cannot be restored, and waiting is unlikely to help.
    pub(crate) concerns_processes: bool,
}

/// The daemon's result.
pub type Result<T, E = HostError> = std::result::Result<T, E>;

impl HostError {
    /// Makes an error of `kind`.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
            concerns_processes: false,
        }
    }

    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Invalid, message)
    }

    pub fn not_found(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::NotFound, message)
    }

    pub fn conflict(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Conflict, message)
    }

    pub fn failed(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Failed, message)
    }

    /// Puts the failed action before the message.
    pub fn context(self, doing: impl Display) -> Self {
        let message = format!("{doing}: {}", self.message);
        Self { message, ..self }
    }

    /// Marks a lasting obstacle to a restore of processes, whatever its kind.
    pub(crate) fn about_processes(self) -> Self {
        Self {
            concerns_processes: true,
            ..self
        }
    }

    /// Converts it to the API's error.
    pub fn to_api(&self) -> ApiError {
        ApiError {
            kind: self.kind,
            message: self.message.clone(),
        }
    }
}

impl From<ApiError> for HostError {
    fn from(e: ApiError) -> Self {
        Self::new(e.kind, e.message)
    }
}

/// Formats an error and its sources as one line.
pub fn chain(e: &(dyn std::error::Error + 'static)) -> String {
    let mut text = e.to_string();
    let mut at = e.source();
    while let Some(source) = at {
        let more = source.to_string();
        // Many errors already print their source.
        if !text.contains(&more) {
            text.push_str(": ");
            text.push_str(&more);
        }
        at = source.source();
    }
    text
}

/// Adds the failed action to errors.
pub trait Context<T> {
    /// Wraps the error with `doing`.
    fn context(self, doing: impl Display) -> Result<T>;
}

impl<T> Context<T> for std::io::Result<T> {
    fn context(self, doing: impl Display) -> Result<T> {
        self.map_err(|e| {
            let kind = match e.kind() {
                std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded => {
                    ErrorKind::Unavailable
                }
                _ => ErrorKind::Failed,
            };
            HostError::new(kind, format!("{doing}: {e}"))
        })
    }
}

impl<T> Context<T> for Result<T, rustix::io::Errno> {
    fn context(self, doing: impl Display) -> Result<T> {
        self.map_err(std::io::Error::from).context(doing)
    }
}

impl<T> Context<T> for Result<T, HostError> {
    fn context(self, doing: impl Display) -> Result<T> {
        self.map_err(|e| e.context(doing))
    }
}

impl From<tidepool_proto::FormatError> for HostError {
    fn from(e: tidepool_proto::FormatError) -> Self {
        Self::new(ErrorKind::Corruption, e.to_string())
    }
}

impl From<tidepool_runtime::SandboxError> for HostError {
    fn from(e: tidepool_runtime::SandboxError) -> Self {
        use tidepool_runtime::SandboxError as S;
        let kind = match &e {
            S::Invalid(_) => ErrorKind::Invalid,
            S::Exists(_) => ErrorKind::Conflict,
            S::NotFound(_) => ErrorKind::NotFound,
            S::NotRunning(_)
            | S::Exhausted(_)
            | S::MissingRuntime { .. }
            | S::MissingCriu { .. }
            | S::MissingInit(_) => ErrorKind::Unavailable,
            S::Refused { kind, .. } => match kind {
                tidepool_runtime::ErrorKind::NotFound => ErrorKind::NotFound,
                tidepool_runtime::ErrorKind::Invalid => ErrorKind::Invalid,
                tidepool_runtime::ErrorKind::TooMany => ErrorKind::Unavailable,
                _ => ErrorKind::Failed,
            },
            _ => ErrorKind::Failed,
        };
        Self::new(kind, chain(&e))
    }
}

impl From<tokio::task::JoinError> for HostError {
    fn from(e: tokio::task::JoinError) -> Self {
        Self::failed(format!("a task of the daemon failed: {e}"))
    }
}
