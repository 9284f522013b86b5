//! Removes a directory with everything in it, whatever its depth and flags.
//!
//! The host daemon empties its trash with it. Merges and imports remove replaced entries.

use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::fs::{AtFlags, FileType};
use rustix::io::Errno;

use super::error::{RestoreError, io_error};
use crate::dir_stack::DirStack;
use crate::index::join;
use crate::sys;

/// Removes `path` and everything below it, immutable and append-only files too.
///
/// Symbolic links are removed, not followed. A mount at or below `path` is an error, even one of
/// the same file system: its files belong to somebody else. A missing `path` is fine.
pub fn remove_tree(path: &Path) -> Result<(), RestoreError> {
    let error = |op: &str, e: std::io::Error| RestoreError::Io {
        op: op.into(),
        path: path.display().to_string(),
        source: e,
    };
    let meta = match std::fs::symlink_metadata(path) {
        Ok(meta) => meta,
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        Err(e) => return Err(error("stat", e)),
    };
    if !meta.is_dir() {
        return std::fs::remove_file(path).map_err(|e| error("remove", e));
    }
    let above = path.parent().filter(|p| !p.as_os_str().is_empty());
    let open = || {
        let above = sys::open_root(above.unwrap_or(Path::new(".")))?;
        let name = path.file_name().ok_or(Errno::INVAL)?;
        sys::open_beneath(above.as_fd(), name.as_bytes())
    };
    remove_contents(open().map_err(|e| error("open", e.into()))?)?;
    std::fs::remove_dir(path).map_err(|e| error("remove", e))
}

/// Removes an entry of a directory, with everything in it. A missing one is fine.
pub(super) fn remove_entry(
    dir: BorrowedFd<'_>,
    name: &[u8],
    path: &[u8],
) -> Result<(), RestoreError> {
    let error = |e| io_error("remove", path, e);
    match sys::stat_at(dir, name) {
        Ok(stat) if stat.kind == FileType::Directory => {
            remove_contents(sys::open_beneath(dir, name).map_err(error)?)?;
            rustix::fs::unlinkat(dir, name, AtFlags::REMOVEDIR).map_err(error)
        }
        Ok(_) => remove_file(dir, name).map_err(error),
        Err(Errno::NOENT) => Ok(()),
        Err(e) => Err(error(e)),
    }
}

/// A directory that is being emptied.
struct Level {
    path: Vec<u8>,
    name: Vec<u8>,
    /// Subdirectories still to be removed.
    subdirs: Vec<Vec<u8>>,
}

pub(crate) fn remove_contents(root: OwnedFd) -> Result<(), RestoreError> {
    let mut stack = DirStack::new(root).map_err(|e| io_error("stat", b"", e))?;
    let mut buf = Vec::new();
    let mut levels = vec![Level {
        subdirs: remove_files(&stack, b"", &mut buf)?,
        path: Vec::new(),
        name: Vec::new(),
    }];
    while let Some(level) = levels.last_mut() {
        if let Some(name) = level.subdirs.pop() {
            let path = join(&level.path, &name);
            let up = stack.top().map_err(|e| io_error("open", &path, e))?;
            let fd = sys::open_beneath(up, &name).map_err(|e| match e {
                Errno::XDEV => io_error("remove mount point", &path, e),
                e => io_error("open", &path, e),
            })?;
            stack.push(fd).map_err(|e| io_error("open", &path, e))?;
            levels.push(Level {
                subdirs: remove_files(&stack, &path, &mut buf)?,
                path,
                name,
            });
        } else if let Some(Level { path, name, .. }) = levels.pop()
            && !levels.is_empty()
        {
            stack.pop().map_err(|e| io_error("leave", &path, e))?;
            let up = stack.top().map_err(|e| io_error("open", &path, e))?;
            rustix::fs::unlinkat(up, name.as_slice(), AtFlags::REMOVEDIR)
                .map_err(|e| io_error("remove directory", &path, e))?;
        }
    }
    Ok(())
}

/// Removes all files in the top directory of the stack. Returns the names of its subdirectories.
fn remove_files(
    stack: &DirStack,
    path: &[u8],
    buf: &mut Vec<MaybeUninit<u8>>,
) -> Result<Vec<Vec<u8>>, RestoreError> {
    let fd = stack.top().map_err(|e| io_error("open", path, e))?;
    sys::set_flags(fd, 0).map_err(|e| io_error("clear flags of", path, e))?;
    let mut subdirs = Vec::new();
    for name in sys::list_names(fd, buf).map_err(|e| io_error("list", path, e))? {
        match sys::stat_at(fd, &name) {
            Ok(s) if s.kind == FileType::Directory => subdirs.push(name),
            Ok(_) => {
                remove_file(fd, &name).map_err(|e| io_error("remove", &join(path, &name), e))?;
            }
            Err(Errno::NOENT) => {}
            Err(e) => return Err(io_error("stat", &join(path, &name), e)),
        }
    }
    Ok(subdirs)
}

/// Removes a file, and clears its flags if they forbid that. A missing file is fine.
fn remove_file(dir: BorrowedFd<'_>, name: &[u8]) -> Result<(), Errno> {
    let unlink = || rustix::fs::unlinkat(dir, name, AtFlags::empty());
    match unlink() {
        Err(Errno::PERM) => {
            sys::set_flags(sys::open_file(dir, name)?.as_fd(), 0)?;
            unlink()
        }
        Err(Errno::NOENT) => Ok(()),
        result => result,
    }
}
