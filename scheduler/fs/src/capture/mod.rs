//! Captures a directory as a tree of chunks. The host daemon does so with a sandbox's upper.
//!
//! [`capture_tree`] reads everything. [`capture_dirty`] reads only the directories and files that
//! changed since an earlier capture, and gives the same tree. Both end with the same encoding step.
//! [`capture_changes`] does either, and can skip the unchanged ranges of large files.
//!
//! - A capture follows no symbolic link and enters no other file system. The mount point of one is
//!   captured as an empty directory, with a note.
//! - A file that changes while it is read is an error ([`CaptureError::Changed`]), never a guess.
//! - Atime is not part of a tree; identities and reserved space are only on request.
//! - A directory whose only change is its mtime keeps the old one, unless a program has set it.
//!
//! Why the two captures agree, and which mtimes count: `docs/design/53-incremental-capture.md`.

mod content;
mod context;
mod encode;
mod entry;
mod large_files;
mod refresh;
mod reserved_space;
mod walk;

use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;

use tidepool_proto::{DomainKey, TreeId};

use crate::chunks::{ChunkSink, ChunkSource};
use crate::index::TreeIndex;

use context::KnownRanges;
pub(crate) use context::{
    CaptureContext, chunking_error, display_path, emitter, io_error, open_root,
};
pub use context::{CaptureError, CaptureOptions, TreeKind};
pub(crate) use encode::link_group_of;
pub(crate) use entry::{ORIGIN_XATTR, keeps_xattr};
pub use large_files::{DiskWrites, LARGE_FILE_BYTES, LargeFiles};
pub use refresh::DirtyInode;
use refresh::RefreshError;
pub(crate) use walk::walk_root;

/// A captured directory.
#[derive(Debug)]
pub struct CapturedTree {
    /// The tree's id, equal to the previous one if nothing changed.
    pub tree: TreeId,
    /// The index to pass to the next [`capture_dirty`].
    pub index: TreeIndex,
    /// Logical bytes of all files in the tree.
    pub bytes: u64,
    /// Bytes read from files by this capture.
    pub read_bytes: u64,
    /// Names in the tree, directories left out.
    pub files: u64,
    /// Files read by this capture.
    pub read_files: u64,
    /// The reason why [`capture_dirty`] had to walk the whole directory.
    pub full_walk: Option<String>,
    /// Entries that were left out, one sentence each; a bounded sample.
    pub notes: Vec<String>,
}

/// Captures a whole directory.
///
/// With the index of its last capture as `previous`, a directory whose only change is its mtime
/// keeps the old one. Without it, the tree has all times as they are.
pub fn capture_tree(
    root: &Path,
    key: &DomainKey,
    options: CaptureOptions,
    previous: Option<&TreeIndex>,
    sink: &mut dyn ChunkSink,
) -> Result<CapturedTree, CaptureError> {
    let fd = open_root(root)?;
    let mut ctx = CaptureContext::new(key, options, sink);
    capture_open_dir(&mut ctx, fd.as_fd(), previous)
}

/// Captures a directory and reads only inodes in `dirty`.
///
/// `previous` is the index of the directory's last capture. `dirty` must hold every inode dirtied
/// since then. The result equals that of [`capture_tree`] with the same `previous`.
pub fn capture_dirty(
    root: &Path,
    key: &DomainKey,
    options: CaptureOptions,
    previous: &TreeIndex,
    dirty: &[DirtyInode],
    sink: &mut dyn ChunkSink,
) -> Result<CapturedTree, CaptureError> {
    let known = KnownChanges {
        previous: Some(previous),
        dirty: Some(dirty),
        large_files: None,
    };
    capture_changes(root, key, options, known, sink)
}

/// All that a capture knows of a directory's changes. Each missing part makes it read more.
pub struct KnownChanges<'a> {
    /// The index of the last capture. The store must have its chunks.
    pub previous: Option<&'a TreeIndex>,
    /// Every inode dirtied since then.
    pub dirty: Option<&'a [DirtyInode]>,
    /// The large files of the directory's disk, and a source of their recipes.
    pub large_files: Option<(&'a mut LargeFiles, &'a mut dyn ChunkSource)>,
}

/// Captures a directory, with the result of [`capture_tree`] for the same `previous`.
pub fn capture_changes(
    root: &Path,
    key: &DomainKey,
    options: CaptureOptions,
    known: KnownChanges<'_>,
    sink: &mut dyn ChunkSink,
) -> Result<CapturedTree, CaptureError> {
    let fd = open_root(root)?;
    let mut ctx = CaptureContext::new(key, options, sink);
    if let Some((files, source)) = known.large_files {
        files.captured.clear();
        ctx.ranges = Some(KnownRanges {
            files,
            source,
            previous: known.previous,
        });
    }
    let Some((previous, dirty)) = known.previous.zip(known.dirty) else {
        return capture_open_dir(&mut ctx, fd.as_fd(), known.previous);
    };
    match refresh::refresh_index(&mut ctx, fd.as_fd(), previous, dirty) {
        Ok(index) => encode_tree(&mut ctx, index, Some(previous)),
        Err(RefreshError::Doubt(reason)) => {
            ctx.hard_linked.clear();
            ctx.notes.clear();
            let mut captured = capture_open_dir(&mut ctx, fd.as_fd(), Some(previous))?;
            captured.full_walk = Some(reason);
            Ok(captured)
        }
        Err(RefreshError::Capture(error)) => Err(error),
    }
}

fn capture_open_dir(
    ctx: &mut CaptureContext<'_>,
    root: BorrowedFd<'_>,
    previous: Option<&TreeIndex>,
) -> Result<CapturedTree, CaptureError> {
    let index = walk_root(ctx, root)?;
    encode_tree(ctx, index, previous)
}

/// Encodes the nodes of an up-to-date index and names the tree.
pub(crate) fn encode_tree(
    ctx: &mut CaptureContext<'_>,
    mut index: TreeIndex,
    previous: Option<&TreeIndex>,
) -> Result<CapturedTree, CaptureError> {
    encode::encode_index(ctx, &mut index, previous)?;
    Ok(CapturedTree {
        tree: index.tree,
        bytes: index.bytes,
        files: index.files,
        read_bytes: ctx.read_bytes,
        read_files: ctx.read_files,
        full_walk: None,
        notes: std::mem::take(&mut ctx.notes),
        index,
    })
}
