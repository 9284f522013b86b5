//! Writes the files and directories that a sandbox has mounted, and may be reading.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;

/// Makes or overwrites a file. It keeps its inode, and a reader never finds it empty.
pub(super) fn rewrite(path: &Path, text: &str) -> io::Result<()> {
    let mut options = File::options();
    let file = options
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)?;
    // The daemon's umask must not hide a new file from the sandbox's users.
    file.set_permissions(Permissions::from_mode(0o444))?;
    replace_text(&file, text)
}

/// Like [`rewrite`], but makes no file: that would keep a stage from being removed.
pub(super) fn overwrite(path: &Path, text: &str) -> io::Result<()> {
    replace_text(&File::options().write(true).open(path)?, text)
}

fn replace_text(file: &File, text: &str) -> io::Result<()> {
    let old_len = file.metadata()?.len();
    file.write_all_at(text.as_bytes(), 0)?;
    if old_len > text.len() as u64 {
        file.set_len(text.len() as u64)?;
    }
    Ok(())
}

/// Makes a directory that all users can read, unless it exists.
pub(super) fn make_dir(path: &Path) -> io::Result<()> {
    match fs::create_dir(path) {
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        made => made.and_then(|()| fs::set_permissions(path, Permissions::from_mode(0o755))),
    }
}
