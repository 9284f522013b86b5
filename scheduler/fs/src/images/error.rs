//! The errors of an import.

use rustix::io::Errno;

use crate::capture::{CaptureError, display_path};
use crate::chunks::SourceError;
use crate::restore::RestoreError;

/// An error of an import.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// A system call failed.
    #[error("{what}: {source}")]
    Io {
        what: String,
        #[source]
        source: std::io::Error,
    },
    /// The source is not an image, or has none for this platform.
    #[error("cannot import {source_path}: {why}")]
    NotAnImage { source_path: String, why: String },
    /// The source has no image, or several, that fit the request.
    #[error("{why}")]
    NoMatch { why: String },
    /// An entry of the archive must not be unpacked.
    #[error("refused entry {entry}: {why}")]
    Unsafe { entry: String, why: String },
    /// The image is malformed, or uses an unsupported feature.
    #[error("cannot read the image: {why}")]
    Unreadable { why: String },
    /// The image exceeds a limit.
    #[error("the image is larger than allowed: {why}")]
    TooLarge { why: String },
    /// The unpacked directory could not be captured.
    #[error("cannot capture the unpacked image: {0}")]
    Capture(#[from] CaptureError),
    /// A stored layer could not be read.
    #[error("cannot read a stored layer: {0}")]
    Source(#[from] SourceError),
    /// The destination cannot be used, or refuses the metadata of an entry.
    #[error(transparent)]
    Dest(#[from] RestoreError),
}

impl ImageError {
    /// Tells whether the image is at fault, so that a retry fails again.
    pub fn is_invalid(&self) -> bool {
        match self {
            Self::Io { .. } | Self::Source(_) => false,
            Self::Capture(e) => matches!(e, CaptureError::Unsupported { .. }),
            Self::Dest(RestoreError::Io { source, .. }) => {
                source.kind() == std::io::ErrorKind::InvalidInput
            }
            Self::Dest(_) => false,
            _ => true,
        }
    }
}

/// Adds the failed action to an IO error.
pub(super) fn io_error(what: impl Into<String>) -> impl FnOnce(std::io::Error) -> ImageError {
    let what = what.into();
    move |source| ImageError::Io { what, source }
}

/// Returns the error of a failed system call on an entry.
pub(super) fn entry_error(op: &str, path: &[u8], e: Errno) -> ImageError {
    ImageError::Io {
        what: format!("cannot {op} {}", display_path(path)),
        source: e.into(),
    }
}

/// Returns the error for an entry that must not be unpacked.
pub(super) fn refused(path: &[u8], why: impl Into<String>) -> ImageError {
    ImageError::Unsafe {
        entry: display_path(path),
        why: why.into(),
    }
}

pub(super) fn damaged(why: impl ToString) -> ImageError {
    ImageError::Unreadable {
        why: why.to_string(),
    }
}
