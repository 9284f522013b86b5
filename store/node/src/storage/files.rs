//! Durable small files and private directories, for a node's identity and certificates.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;

use crate::error::StoreError;

/// Creates a directory that only its owner can enter. An existing one is no error.
pub(crate) fn create_private_dir(dir: &Path) -> Result<(), StoreError> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .map_err(|e| StoreError::io(dir, e))
}

/// Replaces a file atomically and durably: after a crash, either the old or the new one is there.
pub(crate) fn write_atomic(path: &Path, bytes: &[u8], mode: u32) -> Result<(), StoreError> {
    let fail = |e: io::Error| StoreError::io(path, e);
    let dir = path
        .parent()
        .ok_or_else(|| fail(io::ErrorKind::InvalidInput.into()))?;
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(".tmp");
    let tmp = dir.join(name);
    // A crash may have left a temporary file with another mode.
    match fs::remove_file(&tmp) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(fail(e)),
        _ => {}
    }
    let mut options = fs::OpenOptions::new();
    let mut file = options
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(&tmp)
        .map_err(fail)?;
    file.write_all(bytes).map_err(fail)?;
    file.sync_all().map_err(fail)?;
    fs::rename(&tmp, path).map_err(fail)?;
    File::open(dir).and_then(|d| d.sync_all()).map_err(fail)
}

/// Returns the size of the file system that holds `path`, or would hold it. An unknown size counts
/// as unlimited.
pub(crate) fn read_disk_size(path: &Path) -> u64 {
    let mut stats = path
        .ancestors()
        .filter_map(|dir| rustix::fs::statvfs(dir).ok());
    stats
        .next()
        .map_or(u64::MAX, |s| s.f_blocks.saturating_mul(s.f_frsize))
}
