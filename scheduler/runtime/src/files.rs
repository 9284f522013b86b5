//! Small files of the host: written whole or not at all, read with a size limit.

use crate::error::{Context, Result, SandboxError};
use serde::de::DeserializeOwned;
use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// Replaces a file, so that a crash leaves either the old or the new content. Only one writer at a
/// time: the temporary name is fixed.
pub(crate) fn write_atomically(path: &Path, bytes: &[u8]) -> Result<()> {
    replace_file(path, bytes, None)
}

/// Writes a file that only a living container needs, so that a crash of the machine may lose it.
pub(crate) fn write_unsynced(path: &Path, bytes: &[u8]) -> Result<()> {
    fs::write(path, bytes).context(|| format!("cannot write {}", path.display()))
}

/// As [`write_atomically`]. The file has its mode before it has its name.
pub(crate) fn write_program(path: &Path, bytes: &[u8], mode: u32) -> Result<()> {
    replace_file(path, bytes, Some(mode))
}

fn replace_file(path: &Path, bytes: &[u8], mode: Option<u32>) -> Result<()> {
    let part = path.with_extension("part");
    let write = || -> io::Result<()> {
        let mut file = fs::File::create(&part)?;
        file.write_all(bytes)?;
        if let Some(mode) = mode {
            file.set_permissions(fs::Permissions::from_mode(mode))?;
        }
        file.sync_all()?;
        fs::rename(&part, path)
    };
    write().context(|| format!("cannot write {}", path.display()))
}

/// Reads a JSON file of at most `max_bytes`.
pub(crate) fn read_json<T: DeserializeOwned>(path: &Path, max_bytes: u64) -> Result<T> {
    let cannot_read = || format!("cannot read {}", path.display());
    let size = fs::metadata(path).context(cannot_read)?.len();
    if size > max_bytes {
        return Err(SandboxError::Invalid(format!(
            "{} has {size} bytes; at most {max_bytes} are accepted",
            path.display()
        )));
    }
    let bytes = fs::read(path).context(cannot_read)?;
    serde_json::from_slice(&bytes).context(cannot_read)
}
