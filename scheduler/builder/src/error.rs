//! The failure of a build.

use std::fmt::Display;

use tidepool_dockerfile::DockerfileError;
use tidepool_fs::{CaptureError, SinkError, SourceError};
use tidepool_proto::api::{ApiError, BuildEvent};
use tidepool_proto::{ErrorKind, FormatError};

pub(crate) type Result<T> = std::result::Result<T, BuildError>;

#[derive(Debug, thiserror::Error)]
#[error("{error}")]
pub struct BuildError {
    pub error: ApiError,
    /// The number of the step that failed.
    pub(crate) step: Option<u32>,
    /// The status of the command that failed.
    pub(crate) exit_code: Option<u8>,
}

impl BuildError {
    pub(crate) fn new(kind: ErrorKind, message: impl Display) -> Self {
        ApiError::new(kind, message.to_string()).into()
    }

    pub(crate) fn invalid(message: impl Display) -> Self {
        Self::new(ErrorKind::Invalid, message)
    }

    pub(crate) fn unsupported(feature: impl Display) -> Self {
        DockerfileError::unsupported(feature).into()
    }

    pub fn cancelled() -> Self {
        Self::new(ErrorKind::Failed, "the client of the build is gone")
    }

    /// Names the line of a Dockerfile, unless the error comes from another stage's line.
    pub(crate) fn at_line(mut self, line: u32) -> Self {
        if self.step.is_none() {
            self.error.message = format!("line {line}: {}", self.error.message);
            self.step = Some(line);
        }
        self
    }

    pub fn into_event(self) -> BuildEvent {
        BuildEvent::Error {
            error: self.error,
            step: self.step,
            exit_code: self.exit_code,
        }
    }
}

impl From<ApiError> for BuildError {
    fn from(error: ApiError) -> Self {
        Self {
            error,
            step: None,
            exit_code: None,
        }
    }
}

impl From<DockerfileError> for BuildError {
    fn from(e: DockerfileError) -> Self {
        Self {
            step: e.line,
            ..Self::invalid(e.message)
        }
    }
}

impl From<CaptureError> for BuildError {
    fn from(e: CaptureError) -> Self {
        match e {
            CaptureError::Sink(e) => e.into(),
            e => Self::new(ErrorKind::Failed, e),
        }
    }
}

impl From<SourceError> for BuildError {
    fn from(e: SourceError) -> Self {
        match e {
            SourceError::Failed { .. } => Self::new(ErrorKind::Unavailable, e),
            _ => Self::new(ErrorKind::Corruption, e),
        }
    }
}

impl From<SinkError> for BuildError {
    fn from(e: SinkError) -> Self {
        Self::new(ErrorKind::Unavailable, e)
    }
}

impl From<FormatError> for BuildError {
    fn from(e: FormatError) -> Self {
        Self::new(ErrorKind::Corruption, e)
    }
}

impl From<std::io::Error> for BuildError {
    fn from(e: std::io::Error) -> Self {
        let message = format!("cannot use a temporary file: {e}");
        Self::new(ErrorKind::Failed, message)
    }
}
