//! State and errors shared by all steps of a capture.

use std::collections::HashMap;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;

use rustix::io::Errno;
use tidepool_proto::{ChunkName, DomainKey};
use tidepool_scheduler_core::chunking::ChunkingError;
use tidepool_scheduler_core::diff::printable;

use super::large_files::LargeFiles;
use crate::chunks::{ChunkSink, ChunkSource, SinkError};
use crate::index::{Leaf, TreeIndex};
use crate::sys;

const MAX_NOTES: usize = 32;

/// The role of a captured directory. It decides which of the overlay's own extended attributes
/// belong to the tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum TreeKind {
    /// The upper directory of an overlay: keeps the marks of whiteouts, of opaque and redirected
    /// directories, and of nested overlays.
    #[default]
    Upper,
    /// An image, used as a lower layer: keeps none.
    Image,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CaptureOptions {
    pub kind: TreeKind,
    /// Records the inode number, change time, birth time and reserved space of each entry.
    pub identities: bool,
}

impl CaptureOptions {
    /// The options for the files of a sandbox.
    pub const SANDBOX: Self = Self {
        kind: TreeKind::Upper,
        identities: true,
    };
}

#[derive(Debug, thiserror::Error)]
pub enum CaptureError {
    /// A system call failed.
    #[error("cannot {op} {path}: {source}")]
    Io {
        op: &'static str,
        path: String,
        #[source]
        source: std::io::Error,
    },
    /// An entry was changed, removed or replaced during the capture.
    #[error("{path} changed while it was captured; freeze the sandbox and capture it again")]
    Changed { path: String },
    /// A tree cannot hold this entry.
    #[error("cannot capture {path}: {why}")]
    Unsupported { path: String, why: String },
    /// The sink refused a chunk.
    #[error(transparent)]
    Sink(#[from] SinkError),
}

/// The means to read only the changed ranges of large files.
pub(super) struct KnownRanges<'a> {
    pub(super) files: &'a mut LargeFiles,
    pub(super) source: &'a mut dyn ChunkSource,
    pub(super) previous: Option<&'a TreeIndex>,
}

/// State of one running capture.
pub(crate) struct CaptureContext<'a> {
    pub(crate) key: &'a DomainKey,
    pub(crate) options: CaptureOptions,
    pub(crate) sink: &'a mut dyn ChunkSink,
    pub(super) ranges: Option<KnownRanges<'a>>,
    pub(crate) read_buf: Vec<u8>,
    pub(crate) dir_buf: Vec<MaybeUninit<u8>>,
    /// Captured inodes with more than one name: each is read once, so all its names agree.
    pub(crate) hard_linked: HashMap<u64, Arc<Leaf>>,
    pub(crate) read_bytes: u64,
    pub(crate) read_files: u64,
    /// Entries that were left out. Only the import of an image reports them.
    pub(crate) notes: Vec<String>,
    /// Set for a CRIU dump: collects the names of the root's `pages-*.img` files, which the walk
    /// skips and `dump` packs afterwards.
    pub(crate) page_images: Option<Vec<Vec<u8>>>,
    /// Further files of a dump that lack stored parts, and are therefore treated as page images.
    pub(crate) partial_files: Vec<Vec<u8>>,
}

impl<'a> CaptureContext<'a> {
    pub(crate) fn new(
        key: &'a DomainKey,
        options: CaptureOptions,
        sink: &'a mut dyn ChunkSink,
    ) -> Self {
        Self {
            key,
            options,
            sink,
            ranges: None,
            read_buf: Vec::new(),
            dir_buf: Vec::new(),
            hard_linked: HashMap::new(),
            read_bytes: 0,
            read_files: 0,
            notes: Vec::new(),
            page_images: None,
            partial_files: Vec::new(),
        }
    }

    /// Notes an entry that the capture leaves out. Only the first [`MAX_NOTES`] are kept.
    pub(crate) fn add_note(&mut self, path: &[u8], note: &str) {
        if self.notes.len() < MAX_NOTES {
            self.notes.push(format!("{}: {note}", display_path(path)));
        }
    }
}

pub(crate) fn open_root(root: &Path) -> Result<OwnedFd, CaptureError> {
    sys::open_root(root).map_err(|e| CaptureError::Io {
        op: "open",
        path: root.display().to_string(),
        source: e.into(),
    })
}

/// Formats a path below the root for messages. The root itself is `.`.
pub(crate) fn display_path(path: &[u8]) -> String {
    match path.is_empty() {
        true => ".".into(),
        false => printable(path),
    }
}

/// Returns the capture error for a failed system call on a path.
pub(crate) fn io_error(op: &'static str, path: &[u8], e: Errno) -> CaptureError {
    let path = display_path(path);
    match e {
        // The entry was there a moment ago: it was removed or replaced.
        Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::STALE => CaptureError::Changed { path },
        e => CaptureError::Io {
            op,
            path,
            source: e.into(),
        },
    }
}

/// Returns the capture error for a failure of `sys::list_names`.
pub(super) fn list_error(path: &[u8], e: Errno) -> CaptureError {
    match e {
        // It reports its own limit with this code.
        Errno::OVERFLOW => CaptureError::Unsupported {
            path: display_path(path),
            why: "too many entries in one directory".into(),
        },
        e => io_error("list", path, e),
    }
}

/// Returns the capture error for an entry that changed during the capture.
pub(super) fn changed_error(path: &[u8]) -> CaptureError {
    CaptureError::Changed {
        path: display_path(path),
    }
}

pub(crate) fn chunking_error(path: &[u8], e: ChunkingError<SinkError>) -> CaptureError {
    match e {
        ChunkingError::Sink(e) => CaptureError::Sink(e),
        e => CaptureError::Unsupported {
            path: display_path(path),
            why: e.to_string(),
        },
    }
}

/// Adapts a sink to the callback of the chunker.
pub(crate) fn emitter(
    sink: &mut dyn ChunkSink,
) -> impl FnMut(ChunkName, &[u8], &[ChunkName]) -> Result<(), SinkError> + '_ {
    |name, plain, links| sink.chunk(name, plain, links)
}
