//! Errors of calls.

use tidepool_proto::wire::WireError;
use tidepool_proto::{ErrorKind, RefusalReason};

/// A failed call. The kind tells the caller how to react; the text tells people what failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct ClientError {
    kind: ErrorKind,
    text: String,
    reason: Option<RefusalReason>,
    /// The request was sent more than once, so an earlier copy may have succeeded and caused this
    /// error.
    was_resent: bool,
    /// A garbage collection may have deleted chunks that the request needs.
    upload_again: bool,
    is_disk_full: bool,
}

impl ClientError {
    /// Creates an error.
    pub fn new(kind: ErrorKind, text: impl Into<String>) -> Self {
        Self {
            kind,
            text: text.into(),
            reason: None,
            was_resent: false,
            upload_again: false,
            is_disk_full: false,
        }
    }

    /// Returns whether a garbage collection may have deleted chunks that the request needs. The
    /// caller pins them, uploads the missing ones and repeats the request.
    pub fn upload_again(&self) -> bool {
        self.upload_again
    }

    pub(crate) fn with_upload_again(mut self, upload_again: bool) -> Self {
        self.upload_again = upload_again;
        self
    }

    /// Returns whether the request may succeed once a collection has freed space.
    pub fn is_disk_full(&self) -> bool {
        self.is_disk_full
    }

    pub(crate) fn with_disk_full(mut self, is_disk_full: bool) -> Self {
        self.is_disk_full = is_disk_full;
        self
    }

    /// Returns the kind, which tells the caller how to react.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    pub fn reason(&self) -> Option<RefusalReason> {
        self.reason
    }

    /// Takes the number of a reason from the wire.
    pub(crate) fn with_reason(mut self, number: u32) -> Self {
        self.reason = RefusalReason::decode(number);
        self
    }

    pub(crate) fn after_attempts(mut self, attempts: u32) -> Self {
        self.was_resent = attempts > 1;
        self
    }

    /// Returns whether the object of a removal is missing, possibly because an earlier copy of the
    /// same request removed it.
    pub(crate) fn may_be_own_removal(&self) -> bool {
        self.was_resent && self.kind == ErrorKind::NotFound
    }

    pub(crate) fn unexpected_reply() -> Self {
        Self::new(
            ErrorKind::Failed,
            "the store sent a reply of the wrong type; check that client and store have the \
             same version",
        )
    }
}

impl From<WireError> for ClientError {
    fn from(e: WireError) -> Self {
        let kind = match e {
            WireError::TooLong { .. } => ErrorKind::Invalid,
            _ => ErrorKind::Failed,
        };
        Self::new(kind, e.to_string())
    }
}
