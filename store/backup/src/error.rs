//! The error of all operations.

use std::error::Error;
use std::fmt::Display;

use tidepool_proto::{ErrorKind, FormatError};
use tidepool_store_client::ClientError;

pub type Result<T, E = BackupError> = std::result::Result<T, E>;

/// A failed operation. The kind tells the caller how to react.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub struct BackupError {
    pub kind: ErrorKind,
    text: String,
    source: Option<Box<dyn Error + Send + Sync>>,
}

impl BackupError {
    pub fn new(kind: ErrorKind, text: impl Into<String>) -> Self {
        Self {
            kind,
            text: text.into(),
            source: None,
        }
    }

    pub(crate) fn invalid(text: impl Into<String>) -> Self {
        Self::new(ErrorKind::Invalid, text)
    }

    pub(crate) fn corruption(text: impl Into<String>) -> Self {
        Self::new(ErrorKind::Corruption, text)
    }

    /// Makes an error whose text is the failed action, then that of its source.
    pub(crate) fn caused_by(
        kind: ErrorKind,
        doing: impl Display,
        source: impl Error + Send + Sync + 'static,
    ) -> Self {
        Self {
            kind,
            text: format!("{doing}: {source}"),
            source: Some(Box::new(source)),
        }
    }

    /// Returns whether certain data is missing or damaged. Other data may still be readable.
    pub(crate) fn is_damage(&self) -> bool {
        matches!(self.kind, ErrorKind::NotFound | ErrorKind::Corruption)
    }
}

impl From<ClientError> for BackupError {
    fn from(e: ClientError) -> Self {
        Self::caused_by(e.kind(), "store", e)
    }
}

impl From<FormatError> for BackupError {
    fn from(e: FormatError) -> Self {
        Self::caused_by(ErrorKind::Corruption, "damaged data", e)
    }
}

impl From<tokio::task::JoinError> for BackupError {
    fn from(e: tokio::task::JoinError) -> Self {
        Self::caused_by(ErrorKind::Failed, "a task of the backup failed", e)
    }
}
