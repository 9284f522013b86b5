//! The errors of a restore.

use std::path::Path;

use rustix::io::Errno;
use tidepool_proto::TreeId;

use crate::capture::{CaptureError, display_path};
use crate::chunks::SourceError;

#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// A system call failed.
    #[error("cannot {op} {path}: {source}")]
    Io {
        op: String,
        path: String,
        #[source]
        source: std::io::Error,
    },
    /// The destination is not an empty directory.
    #[error("{path} is not empty; restore into a new or empty directory")]
    NotEmpty { path: String },
    /// A chunk is missing, damaged or could not be loaded.
    #[error("cannot restore {path}: {source}")]
    Source {
        path: String,
        #[source]
        source: SourceError,
    },
    /// The tree has an entry that must not be restored.
    #[error("cannot restore {path}: {why}")]
    Unsupported { path: String, why: String },
    /// The restored directory differs from its tree.
    #[error("the restored directory is tree {found}, expected {expected}")]
    Mismatch { expected: TreeId, found: TreeId },
    /// The restored directory could not be read for verification.
    #[error("cannot verify the restored directory: {0}")]
    Check(#[from] CaptureError),
}

impl RestoreError {
    /// Tells whether stored data is damaged or the result differs from its tree. A missing chunk
    /// does not count.
    pub fn is_corruption(&self) -> bool {
        matches!(
            self,
            RestoreError::Mismatch { .. }
                | RestoreError::Source {
                    source: SourceError::Damaged { .. } | SourceError::Format { .. },
                    ..
                }
        )
    }
}

/// Returns the error of a failed system call on a path below the destination.
pub(super) fn io_error(op: impl Into<String>, path: &[u8], e: Errno) -> RestoreError {
    RestoreError::Io {
        op: op.into(),
        path: display_path(path),
        source: e.into(),
    }
}

/// Returns the error of a failed system call on the destination itself.
pub(super) fn dest_error(op: &str, dest: &Path, e: Errno) -> RestoreError {
    RestoreError::Io {
        op: op.into(),
        path: dest.display().to_string(),
        source: e.into(),
    }
}

/// Adds the path that needed a chunk to the error of its source.
pub(super) fn source_error(path: &[u8]) -> impl FnOnce(SourceError) -> RestoreError + '_ {
    move |source| RestoreError::Source {
        path: display_path(path),
        source,
    }
}
