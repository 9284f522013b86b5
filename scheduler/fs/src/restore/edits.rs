//! Applies the edits of a merge to the mounted root of a sandbox, for the host daemon.
//!
//! The sandbox may have put symbolic links anywhere. So every directory is opened beneath the root
//! through real directories only, and nothing may run in the sandbox meanwhile.

use std::collections::HashMap;
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

use rustix::fs::Mode;
use rustix::io::Errno;
use tidepool_proto::ChunkName;
use tidepool_proto::recipe::{Recipe, Segment};
use tidepool_proto::tree::{Content, Kind, Meta};
use tidepool_scheduler_core::merge::{Edit, EditAction, Merge};

use super::content_writer::ContentWriter;
use super::error::{dest_error, io_error, source_error};
use super::host_ids::to_host;
use super::metadata;
use super::remove::remove_entry;
use super::{RestoreError, RestoreOptions, Restored, TreeRestore};
use crate::capture::{TreeKind, keeps_xattr};
use crate::chunks::{ChunkSource, load_recipe};
use crate::dir_stack::DirStack;
use crate::sys::{self, XattrOf};

/// Chunks to ask for at once.
const BATCH_CHUNKS: usize = 128;

/// Fetches the contents of all new files, to fill a caching `source`. Returns their size in bytes,
/// without holes and inline contents.
pub fn fetch_contents(edits: &[Edit], source: &mut dyn ChunkSource) -> Result<u64, RestoreError> {
    let mut chunks: Vec<ChunkName> = Vec::new();
    let mut bytes = 0;
    let mut add = |recipe: &Recipe, chunks: &mut Vec<ChunkName>| {
        let data = recipe.segments.iter();
        let data = data.filter(|segment| matches!(segment, Segment::Data { .. }));
        bytes += data.map(Segment::len).sum::<u64>();
        chunks.extend(recipe.chunks());
    };
    for edit in edits {
        let EditAction::Put {
            kind: Kind::File { content, .. },
            ..
        } = &edit.action
        else {
            continue;
        };
        match content {
            Content::Inline(_) => {}
            Content::Recipe(recipe) => add(recipe, &mut chunks),
            Content::Stored { len, recipe } => {
                let recipe = load_recipe(source, recipe, *len).map_err(source_error(&edit.path))?;
                add(&recipe, &mut chunks);
            }
        }
        while chunks.len() >= BATCH_CHUNKS {
            let batch = chunks.split_off(chunks.len() - BATCH_CHUNKS);
            source.get(&batch).map_err(source_error(&edit.path))?;
        }
    }
    if !chunks.is_empty() {
        source.get(&chunks).map_err(source_error(b""))?;
    }
    Ok(bytes)
}

/// Applies the edits of a merge to the directory `root`, whose files belong to the host's `ids`.
///
/// # Errors
/// After an error, some of the edits may have been applied.
pub fn apply_edits(
    root: &Path,
    ids: &Range<u32>,
    merge: &Merge,
    source: &mut dyn ChunkSource,
) -> Result<(), RestoreError> {
    let fd = sys::open_root(root).map_err(|e| dest_error("open", root, e))?;
    let top = sys::open_root(root).map_err(|e| dest_error("open", root, e))?;
    let options = RestoreOptions {
        // Like an image, the mounted root takes none of the overlay's own extended attributes.
        kind: TreeKind::Image,
        ..RestoreOptions::default()
    };
    let mut restore = TreeRestore {
        root: fd.as_fd(),
        stack: DirStack::new(top).map_err(|e| dest_error("stat", root, e))?,
        contents: ContentWriter::new(source, options.kind),
        options,
        first_paths: HashMap::from_iter(merge.kept_links.clone()),
        pending_flags: Vec::new(),
        totals: Restored::default(),
    };
    for edit in &merge.edits {
        restore.apply_edit(edit, ids)?;
    }
    restore.contents.finish_files()?;
    // Last: an immutable directory accepts no new entries.
    for edit in &merge.edits {
        let Some(meta) = find_own_meta(edit, merge) else {
            continue;
        };
        set_attributes(fd.as_fd(), &edit.path, meta)
            .map_err(|e| io_error("set attributes of", &edit.path, e))?;
    }
    Ok(())
}

/// Returns the metadata of an edited file or directory. `None` for a removal, a special file, or a
/// new hard link to a file that the merge keeps.
fn find_own_meta<'a>(edit: &'a Edit, merge: &Merge) -> Option<&'a Meta> {
    match &edit.action {
        EditAction::SetMeta(meta) => Some(meta),
        EditAction::Put { meta, kind } => match kind {
            Kind::Dir { .. } => Some(meta),
            Kind::File { link_group, .. } => {
                let stays = link_group.is_some_and(|group| merge.kept_links.contains_key(&group));
                (!stays).then_some(meta)
            }
            _ => None,
        },
        EditAction::Remove => None,
    }
}

/// Sets the flags of a file or directory, and removes attributes that it should not have: old ones,
/// and ones that a new entry inherited from its directory.
fn set_attributes(root: BorrowedFd<'_>, path: &[u8], meta: &Meta) -> Result<(), Errno> {
    let fd = open_entry(root, path)?;
    let present = sys::read_xattrs(XattrOf::Open(fd.as_fd()), |name| {
        keeps_xattr(TreeKind::Image, name)
    })?;
    for (name, _) in present {
        if !meta.xattrs.iter().any(|(wanted, _)| *wanted == name) {
            sys::remove_xattr(fd.as_fd(), &name)?;
        }
    }
    sys::set_flags(fd.as_fd(), meta.flags)
}

/// Opens a file or directory.
fn open_entry(root: BorrowedFd<'_>, path: &[u8]) -> Result<OwnedFd, Errno> {
    match sys::split_path(path) {
        (_, b"") => sys::open_beneath(root, b""),
        (dir, name) => sys::open_file(sys::open_beneath(root, dir)?.as_fd(), name),
    }
}

impl TreeRestore<'_> {
    fn apply_edit(&mut self, edit: &Edit, ids: &Range<u32>) -> Result<(), RestoreError> {
        let path = &edit.path;
        let error = |op: &'static str| move |e| io_error(op, path, e);
        let kind = self.options.kind;
        if let EditAction::SetMeta(meta) = &edit.action {
            let fd = open_entry(self.root, path).map_err(error("open"))?;
            // An immutable entry takes no metadata. `set_attributes` sets its flags at the end.
            sys::set_flags(fd.as_fd(), 0).map_err(error("clear the flags of"))?;
            return metadata::set_open(fd.as_fd(), &to_host(meta, ids), kind, path);
        }
        let (dir, name) = sys::split_path(path);
        let dir = sys::open_beneath(self.root, dir).map_err(error("open the directory of"))?;
        remove_entry(dir.as_fd(), name, path)?;
        let EditAction::Put { meta, kind: new } = &edit.action else {
            return Ok(());
        };
        let meta = to_host(meta, ids);
        self.stack = DirStack::new(dir).map_err(error("open the directory of"))?;
        match new {
            Kind::Dir { .. } => {
                let dir = self.stack.top().map_err(error("open the directory of"))?;
                rustix::fs::mkdirat(dir, name, Mode::RWXU).map_err(error("make directory"))?;
                let fd = sys::open_dir(dir, name).map_err(error("open"))?;
                metadata::set_open(fd.as_fd(), &meta, kind, path)
            }
            Kind::File {
                content,
                link_group,
            } => self.restore_file(path.clone(), meta, content.clone(), *link_group),
            special => self.restore_special(path, &meta, special),
        }
    }
}
