//! Refusals of commands.
//!
//! A handler returns a [`Refusal`] instead of writes, and the raft core hands it to the proposer.
//! The kind `Corruption` is an exception: it stops a replica that is not the only voter, since
//! refusing alone would diverge. Never use it for bad input.

use tidepool_proto::wire::WireError;
use tidepool_proto::{ErrorKind, RefusalReason};

use crate::kv::ReadError;

/// The reason why a command changed nothing.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct Refusal {
    pub kind: ErrorKind,
    pub text: String,
    pub reason: Option<RefusalReason>,
    /// The same command may succeed if it is sent again with the bodies it assumed to be stored.
    pub again: bool,
    /// A chunk that the command needs may have been collected. Pin and upload again, then retry.
    pub upload_again: bool,
}

impl Refusal {
    pub fn new(kind: ErrorKind, text: impl Into<String>) -> Self {
        Self {
            kind,
            text: text.into(),
            reason: None,
            again: false,
            upload_again: false,
        }
    }

    pub(crate) fn again(text: impl Into<String>) -> Self {
        Self {
            again: true,
            ..Self::new(ErrorKind::Unavailable, text)
        }
    }

    pub(crate) fn upload_again(text: impl Into<String>) -> Self {
        Self {
            upload_again: true,
            ..Self::new(ErrorKind::Conflict, text)
        }
    }
}

impl From<ReadError> for Refusal {
    fn from(e: ReadError) -> Self {
        Self::new(ErrorKind::Corruption, e.to_string())
    }
}

impl From<WireError> for Refusal {
    fn from(e: WireError) -> Self {
        Self::new(ErrorKind::Invalid, e.to_string())
    }
}
