//! Errors that name an entry of an archive, and keep the error number of the system.

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};

#[derive(Debug, thiserror::Error)]
#[error("{}: {}", .name.display(), find_cause(.source))]
struct EntryError {
    name: PathBuf,
    source: io::Error,
}

/// Adds the name of the entry at which an error occurred.
pub(super) fn name_entry(name: &Path, source: io::Error) -> io::Error {
    let (kind, name) = (source.kind(), name.to_owned());
    io::Error::new(kind, EntryError { name, source })
}

/// Returns the innermost error of the system, which `tar` wraps in errors of its own.
pub(super) fn find_cause(e: &io::Error) -> &io::Error {
    let chain = std::iter::successors(e.source(), |&e| e.source());
    chain.filter_map(|e| e.downcast_ref()).last().unwrap_or(e)
}
