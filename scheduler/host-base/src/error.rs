//! The daemon's error type: a kind and a reason for programs, a text for people, and a source.

use std::error::Error;
use std::fmt::{self, Display};
use std::sync::Arc;

use axum::Json;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use tidepool_builder::BuildError;
use tidepool_proto::api::ApiError;
use tidepool_proto::texts::read_init_refusal;
use tidepool_proto::{ErrorKind, ErrorReason, RefusalReason};
use tidepool_thread_safe::ThreadSafe;

/// A failed operation of the daemon.
#[derive(Debug, Clone, ThreadSafe)]
pub struct HostError {
    pub kind: ErrorKind,
    /// The whole text, with that of the source.
    pub message: String,
    /// `None` in an error from a host that knows no reasons.
    pub reason: Option<ErrorReason>,
    /// Only the processes of a checkpoint cannot be restored, and waiting is unlikely to help.
    pub concerns_processes: bool,
    /// Set if a turn that failed so may succeed at a second attempt.
    pub(crate) obstacle: Option<Obstacle>,
    /// The store's reason, if the store has refused the request.
    pub refusal: Option<RefusalReason>,
    /// The message without the advice, if [`Self::advise`] has added advice.
    pub(crate) cause: Option<Box<str>>,
    pub(crate) source: Option<Arc<dyn Error + Send + Sync>>,
}

/// A cause of a failed commit that can pass by itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Obstacle {
    /// The store lacks the space. A collection may free it.
    DiskFull,
    /// A collection has deleted uploaded chunks before their commit.
    Collected,
    /// A member of a group has written to a volume after another one was dumped.
    Disturbed,
    /// An agent has begun a call to its model before the freeze for a planned stop.
    BegunCall,
}

impl Display for HostError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl Error for HostError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        Some(self.source.as_deref()?)
    }
}

/// The daemon's result.
pub type Result<T, E = HostError> = std::result::Result<T, E>;

impl HostError {
    /// Makes an error of `kind`.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
            reason: Some(ErrorReason::Other),
            concerns_processes: false,
            obstacle: None,
            refusal: None,
            cause: None,
            source: None,
        }
    }

    /// Makes an error of the kind `Failed` that has the text of its source.
    pub fn caused_by(source: impl Error + Send + Sync + 'static) -> Self {
        Self::failed(chain(&source)).with_source(source)
    }

    /// Makes an error of the kind `Unavailable`.
    pub fn unavailable(reason: ErrorReason, message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Unavailable, message).because(reason)
    }

    /// Sets the reason, on which callers act.
    pub fn because(self, reason: ErrorReason) -> Self {
        let reason = Some(reason);
        Self { reason, ..self }
    }

    /// Keeps the error that caused this one. The message stays.
    pub fn with_source(self, source: impl Error + Send + Sync + 'static) -> Self {
        Self {
            source: Some(Arc::new(source)),
            ..self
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
        let cause = (self.cause.as_ref()).map(|cause| format!("{doing}: {cause}").into());
        Self {
            message,
            cause,
            ..self
        }
    }

    /// Turns the refusal of a draining host into a lack of room, which a new host ends. Use it if
    /// the request has left the choice of its host to the cluster.
    pub fn blame_fleet(self) -> Self {
        if self.refusal != Some(RefusalReason::HostClosed) {
            return self;
        }
        let text = format!("no host takes the sandbox now: {}", self.message);
        Self::unavailable(ErrorReason::NoRoom, text)
    }

    /// Ends the message with a way out.
    pub fn advise(mut self, advice: &str) -> Self {
        self.cause
            .get_or_insert_with(|| self.message.as_str().into());
        self.message = format!("{}; {advice}", self.message);
        self
    }

    /// Returns the message for a caller that takes the way out by itself.
    pub fn describe_cause(&self) -> &str {
        self.cause.as_deref().unwrap_or(&self.message)
    }

    /// Marks a lasting obstacle to a restore of processes, whatever its kind.
    pub(crate) fn about_processes(self) -> Self {
        Self {
            concerns_processes: true,
            ..self
        }
    }

    /// Names a cause that can pass by itself.
    pub(crate) fn hindered_by(self, obstacle: Obstacle) -> Self {
        let obstacle = Some(obstacle);
        Self { obstacle, ..self }
    }

    pub(crate) fn is_no_room(&self) -> bool {
        self.reason == Some(ErrorReason::NoRoom)
    }

    pub fn is_for_begun_call(&self) -> bool {
        self.obstacle == Some(Obstacle::BegunCall)
    }

    /// Converts it to the API's error.
    pub fn to_api(&self) -> ApiError {
        ApiError {
            kind: self.kind,
            message: self.message.clone(),
            reason: self.reason,
        }
    }
}

impl From<HostError> for BuildError {
    fn from(e: HostError) -> Self {
        e.to_api().into()
    }
}

impl IntoResponse for HostError {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.kind.http_status())
            .unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let error = Json(self.to_api());
        match self.reason {
            Some(ErrorReason::Unauthenticated) => (
                StatusCode::UNAUTHORIZED,
                [(header::WWW_AUTHENTICATE, "Bearer")],
                error,
            )
                .into_response(),
            Some(ErrorReason::RateLimited) => {
                (StatusCode::TOO_MANY_REQUESTS, error).into_response()
            }
            _ => (status, error).into_response(),
        }
    }
}

impl From<ApiError> for HostError {
    fn from(e: ApiError) -> Self {
        Self {
            reason: e.reason,
            ..Self::new(e.kind, e.message)
        }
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
            HostError::new(kind, format!("{doing}: {e}")).with_source(e)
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
        Self::new(ErrorKind::Corruption, e.to_string()).with_source(e)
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
            | S::MemoryLost(_)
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
        let reason = match &e {
            S::NotRunning(_) | S::MemoryLost(_) => ErrorReason::Interrupted,
            S::Refused { text, .. } => read_init_refusal(text),
            _ => ErrorReason::Other,
        };
        Self::new(kind, chain(&e)).because(reason).with_source(e)
    }
}

impl From<tidepool_store_backup::BackupError> for HostError {
    fn from(e: tidepool_store_backup::BackupError) -> Self {
        Self::new(e.kind, chain(&e)).with_source(e)
    }
}

impl From<tokio::task::JoinError> for HostError {
    fn from(e: tokio::task::JoinError) -> Self {
        Self::failed(format!("a task of the daemon failed: {e}")).with_source(e)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_keeps_its_source_and_reason_under_a_context() {
        let full = Err::<(), _>(std::io::Error::from(std::io::ErrorKind::StorageFull));
        let error = full.context("writing").unwrap_err();
        let error = error.because(ErrorReason::Moved).context("saving");
        let source = error.source().unwrap().downcast_ref::<std::io::Error>();
        assert_eq!(source.unwrap().kind(), std::io::ErrorKind::StorageFull);
        assert_eq!(chain(&error), error.message);
        assert_eq!(error.to_api().reason, Some(ErrorReason::Moved));
    }

    #[test]
    fn reason_of_an_older_host_stays_absent_and_that_of_a_newer_one_is_other() {
        let pass_on = |json| {
            let error: ApiError = serde_json::from_str(json).unwrap();
            HostError::from(error).to_api().reason
        };
        assert_eq!(pass_on(r#"{"kind": "failed", "message": ""}"#), None);
        let newer = r#"{"kind": "failed", "message": "", "reason": "eclipsed"}"#;
        assert_eq!(pass_on(newer), Some(ErrorReason::Other));
    }
}
