//! Walks a directory into an index, without recursion.
//!
//! Full captures and dumps walk the root; `refresh` walks each new directory.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::fs::FileType;
use rustix::io::Errno;

use super::context::{CaptureContext, CaptureError, io_error, list_error};
use crate::dir_stack::DirStack;
use crate::index::{Dir, DirId, Name, TreeIndex, join};
use crate::sys;

/// The place of a directory in the tree.
pub(super) struct DirPlace {
    /// `None` for the root.
    pub(super) parent: Option<DirId>,
    pub(super) name: Name,
    /// The path from the root.
    pub(super) path: Vec<u8>,
}

/// A directory whose subdirectories are still to be walked.
struct Level {
    id: DirId,
    path: Vec<u8>,
    subdirs: Vec<Vec<u8>>,
}

/// Reads everything below `root` into a new index.
pub(crate) fn walk_root(
    ctx: &mut CaptureContext<'_>,
    root: BorrowedFd<'_>,
) -> Result<TreeIndex, CaptureError> {
    let dup =
        rustix::io::fcntl_dupfd_cloexec(root, sys::MIN_FD).map_err(|e| io_error("dup", b"", e))?;
    let stat = sys::stat_fd(root).map_err(|e| io_error("stat", b"", e))?;
    let mut index = TreeIndex::new(stat.dev);
    let place = DirPlace {
        parent: None,
        name: b"".as_slice().into(),
        path: Vec::new(),
    };
    walk_dir(ctx, &mut index, dup, place)?;
    Ok(index)
}

/// Reads the directory `fd` at `place`, and everything below it, into the index.
pub(super) fn walk_dir(
    ctx: &mut CaptureContext<'_>,
    index: &mut TreeIndex,
    fd: OwnedFd,
    place: DirPlace,
) -> Result<(), CaptureError> {
    let mut stack = DirStack::new(fd).map_err(|e| io_error("stat", &place.path, e))?;
    let mut levels = vec![read_dir(ctx, index, &stack, place)?];
    while let Some(level) = levels.last_mut() {
        let Some(name) = level.subdirs.pop() else {
            let done = levels.pop();
            if !levels.is_empty() {
                let path = done.map(|l| l.path).unwrap_or_default();
                stack.pop().map_err(|e| io_error("leave", &path, e))?;
            }
            continue;
        };
        let path = join(&level.path, &name);
        let up = stack.top().map_err(|e| io_error("open", &path, e))?;
        let fd = sys::open_dir(up, &name).map_err(|e| io_error("open", &path, e))?;
        stack.push(fd).map_err(|e| io_error("stat", &path, e))?;
        let place = DirPlace {
            parent: Some(level.id),
            name: Name::from(name),
            path,
        };
        levels.push(read_dir(ctx, index, &stack, place)?);
    }
    Ok(())
}

/// Adds the top directory of the stack with its files to the index, and lists its subdirectories.
fn read_dir(
    ctx: &mut CaptureContext<'_>,
    index: &mut TreeIndex,
    stack: &DirStack,
    place: DirPlace,
) -> Result<Level, CaptureError> {
    let DirPlace { parent, name, path } = place;
    let fd = stack.top().map_err(|e| io_error("open", &path, e))?;
    let stat = sys::stat_fd(fd).map_err(|e| io_error("stat", &path, e))?;
    let meta = ctx.read_meta(fd, &stat, &path)?;
    let id = index.add_dir(Dir {
        parent,
        name,
        ino: stat.ino,
        generation: sys::read_generation(fd),
        times: meta.times(),
        meta,
        mtime: stat.mtime,
        is_mtime_set: stat.is_mtime_set(),
        children: Default::default(),
        node: None,
        files: 0,
        bytes: 0,
        has_only_plain_files: false,
        stale: true,
    });
    let mut subdirs = Vec::new();
    if stat.dev != index.dev {
        ctx.add_note(&path, "a mount point, captured as an empty directory");
        return Ok(Level { id, path, subdirs });
    }
    let names = sys::list_names(fd, &mut ctx.dir_buf).map_err(|e| list_error(&path, e))?;
    for name in names {
        let at = join(&path, &name);
        let stat = sys::stat_at(fd, &name).map_err(|e| io_error("stat", &at, e))?;
        if stat.kind == FileType::Directory {
            subdirs.push(name);
        } else if stat.dev != index.dev {
            ctx.add_note(&at, "a mounted file, left out");
        } else if let Some(page_images) = &mut ctx.page_images
            && path.is_empty()
            && (is_page_image(&name) || ctx.partial_files.contains(&name))
        {
            page_images.push(name);
        } else {
            let leaf = ctx.capture_leaf(fd, &name, &stat, &at)?;
            index.put_leaf(id, Name::from(name), leaf);
        }
    }
    // The walk takes them from the end.
    subdirs.reverse();
    Ok(Level { id, path, subdirs })
}

/// Tells whether a file of a CRIU dump holds raw memory pages.
fn is_page_image(name: &[u8]) -> bool {
    name.starts_with(b"pages-") && name.ends_with(b".img")
}

/// Opens an indexed directory, and returns it with its path. `None` if it is no longer there.
pub(super) fn open_indexed(
    root: BorrowedFd<'_>,
    index: &TreeIndex,
    id: DirId,
) -> Result<Option<(OwnedFd, Vec<u8>)>, CaptureError> {
    let (Some(path), Some(dir)) = (index.path(id), index.dirs.get(&id)) else {
        return Ok(None);
    };
    let fd = match sys::open_beneath(root, &path) {
        Ok(fd) => fd,
        Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::XDEV) => return Ok(None),
        Err(e) => return Err(io_error("open", &path, e)),
    };
    let stat = sys::stat_fd(fd.as_fd()).map_err(|e| io_error("stat", &path, e))?;
    let same = stat.ino == dir.ino
        && stat.dev == index.dev
        && sys::read_generation(fd.as_fd()) == dir.generation;
    Ok(same.then_some((fd, path)))
}
