//! Restores a tree as a directory, and verifies the result.
//!
//! The host uses it for dumps and for images. [`restore_tree`] creates each entry in an open
//! directory, by a name without `/`, so that a hostile tree cannot write outside its destination.
//! It fetches contents in batches and never writes holes. A directory gets its metadata when
//! everything in it exists, so that its mtime stays; immutable and append-only flags come last of
//! all.
//!
//! [`apply_edits`] uses the same code to change single entries in a sandbox's mounted root.
//!
//! A failed restore leaves its files behind; [`remove_tree`] removes them, whatever flags they
//! have.

mod content_writer;
mod edits;
mod error;
mod host_ids;
pub(crate) mod metadata;
mod remove;

use std::collections::HashMap;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

use rustix::fs::{AtFlags, FileType, Mode, OFlags};
use rustix::io::Errno;
use tidepool_proto::recipe::{BlobRef, Recipe};
use tidepool_proto::tree::{Content, Entry, Kind, Meta, TreeNode};
use tidepool_proto::{DomainKey, TreeId};

use crate::capture::{self, CaptureOptions, CapturedTree, TreeKind, display_path};
use crate::chunks::{ChunkSource, LoadedChunks, NullSink, load_node, load_recipe, load_root};
use crate::dir_stack::DirStack;
use crate::index::join;
use crate::sys;

use content_writer::{ContentWriter, PendingFile};
pub use edits::{apply_edits, fetch_contents};
pub use error::RestoreError;
use error::{dest_error, io_error, source_error};
pub(crate) use remove::remove_contents;
pub use remove::remove_tree;

/// So many bytes of a directory's recipes are fetched together. The others come one by one.
const RECIPE_BATCH_BYTES: u64 = 1 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RestoreOptions {
    /// The role of the tree. It decides which of the overlay's own extended attributes are allowed.
    pub kind: TreeKind,
    /// Allows devices. Whiteouts are always allowed.
    pub devices: bool,
    /// Writes everything to disk before returning.
    pub sync: bool,
}

impl Default for RestoreOptions {
    /// An upper directory, with devices, not synced.
    fn default() -> Self {
        Self {
            kind: TreeKind::Upper,
            devices: true,
            sync: false,
        }
    }
}

/// Totals of a restore.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Restored {
    /// Logical bytes of the restored files, each inode once.
    pub bytes: u64,
    /// Restored names, directories left out.
    pub files: u64,
    /// Plaintext bytes of fetched file chunks, without tree nodes and recipes.
    pub fetched_bytes: u64,
}

/// Makes `dest` the directory that `tree` describes. `dest` must be empty or not exist.
pub fn restore_tree(
    tree: TreeId,
    dest: &Path,
    source: &mut dyn ChunkSource,
    options: RestoreOptions,
) -> Result<Restored, RestoreError> {
    let root = open_empty_dir(dest, Mode::RWXU)?;
    let node = load_root(source, tree).map_err(source_error(b""))?;
    clear_inherited(root.as_fd()).map_err(|e| dest_error("clear flags and ACLs of", dest, e))?;
    let dup = rustix::io::fcntl_dupfd_cloexec(&root, sys::MIN_FD)
        .map_err(|e| dest_error("open", dest, e))?;
    let mut restore = TreeRestore {
        root: root.as_fd(),
        stack: DirStack::new(dup).map_err(|e| dest_error("stat", dest, e))?,
        contents: ContentWriter::new(source, options.kind),
        options,
        first_paths: HashMap::new(),
        pending_flags: Vec::new(),
        totals: Restored::default(),
    };
    restore.restore_entries(node)?;
    let totals = Restored {
        fetched_bytes: restore.contents.fetched,
        ..restore.totals
    };
    // Last: an immutable directory accepts no new entries.
    for flags in restore.pending_flags.iter() {
        flags.set(root.as_fd())?;
    }
    if options.sync {
        rustix::fs::syncfs(&root).map_err(|e| dest_error("sync", dest, e))?;
    }
    Ok(totals)
}

/// Captures `dest` again and checks that it is the tree `expected`.
///
/// The returned capture has the index for the next one.
pub fn verify_tree(
    dest: &Path,
    key: &DomainKey,
    kind: TreeKind,
    expected: TreeId,
) -> Result<CapturedTree, RestoreError> {
    let identities = false;
    let options = CaptureOptions { kind, identities };
    let captured = capture::capture_tree(dest, key, options, None, &mut NullSink)?;
    match captured.tree == expected {
        true => Ok(captured),
        false => Err(RestoreError::Mismatch {
            expected,
            found: captured.tree,
        }),
    }
}

/// Opens `dest` and makes it if it does not exist. It must be empty.
pub(crate) fn open_empty_dir(dest: &Path, mode: Mode) -> Result<OwnedFd, RestoreError> {
    match rustix::fs::mkdir(dest, mode) {
        Ok(()) | Err(Errno::EXIST) => {}
        Err(e) => return Err(dest_error("make", dest, e)),
    }
    let root = sys::open_root(dest).map_err(|e| dest_error("open", dest, e))?;
    match sys::list_names(root.as_fd(), &mut Vec::new()) {
        Ok(names) if names.is_empty() => Ok(root),
        Ok(_) => Err(RestoreError::NotEmpty {
            path: dest.display().to_string(),
        }),
        Err(e) => Err(dest_error("list", dest, e)),
    }
}

/// Clears flags and ACLs of the destination, which new entries would inherit.
fn clear_inherited(root: BorrowedFd<'_>) -> Result<(), Errno> {
    sys::set_flags(root, 0)?;
    sys::remove_xattr(root, b"system.posix_acl_default")?;
    sys::remove_xattr(root, b"system.posix_acl_access")
}

/// A directory whose entries are being restored.
struct Level {
    path: Vec<u8>,
    meta: Meta,
    entries: std::vec::IntoIter<Entry>,
}

/// Inode flags to set at the end of a restore.
struct PendingFlags {
    path: Vec<u8>,
    is_dir: bool,
    flags: u32,
}

/// State of one running restore.
struct TreeRestore<'a> {
    root: BorrowedFd<'a>,
    stack: DirStack,
    contents: ContentWriter<'a>,
    options: RestoreOptions,
    /// The first restored path of each hard-linked inode, by link group.
    first_paths: HashMap<u64, Vec<u8>>,
    pending_flags: Vec<PendingFlags>,
    totals: Restored,
}

impl TreeRestore<'_> {
    fn restore_entries(&mut self, root: TreeNode) -> Result<(), RestoreError> {
        // A root node has one entry: the root directory itself.
        let Some(root) = root.entries.into_iter().next() else {
            return Ok(());
        };
        let Kind::Dir { children } = root.kind else {
            return Err(RestoreError::Unsupported {
                path: String::new(),
                why: "a root that is no directory".into(),
            });
        };
        let mut levels = vec![self.load_level(Vec::new(), root.meta, children)?];
        while let Some(mut level) = levels.pop() {
            let Some(Entry { name, meta, kind }) = level.entries.next() else {
                self.finish_dir(level, levels.is_empty())?;
                continue;
            };
            let path = join(&level.path, &name);
            levels.push(level);
            match kind {
                Kind::Dir { children } => {
                    self.enter_new_dir(&path)?;
                    levels.push(self.load_level(path, meta, children)?);
                }
                Kind::File {
                    content,
                    link_group,
                } => self.restore_file(path, meta, content, link_group)?,
                special => self.restore_special(&path, &meta, &special)?,
            }
        }
        self.contents.finish_files()
    }

    fn enter_new_dir(&mut self, path: &[u8]) -> Result<(), RestoreError> {
        let up = self.stack.top().map_err(|e| io_error("open", path, e))?;
        let (_, name) = sys::split_path(path);
        rustix::fs::mkdirat(up, name, Mode::RWXU)
            .map_err(|e| io_error("make directory", path, e))?;
        let fd = sys::open_dir(up, name).map_err(|e| io_error("open", path, e))?;
        self.stack.push(fd).map_err(|e| io_error("open", path, e))
    }

    fn load_level(
        &mut self,
        path: Vec<u8>,
        meta: Meta,
        children: Option<BlobRef>,
    ) -> Result<Level, RestoreError> {
        let mut entries = match children {
            Some(blob) => {
                let node = load_node(self.contents.source, &blob);
                node.map_err(source_error(&path))?.entries
            }
            None => Vec::new(),
        };
        load_recipes(self.contents.source, &path, &mut entries)?;
        Ok(Level {
            path,
            meta,
            entries: entries.into_iter(),
        })
    }

    /// Sets a directory's metadata, now that everything in it exists, and leaves it.
    fn finish_dir(&mut self, level: Level, is_root: bool) -> Result<(), RestoreError> {
        let Level { path, meta, .. } = level;
        let top = self.stack.top().map_err(|e| io_error("open", &path, e))?;
        metadata::set_open(top, &meta, self.options.kind, &path)?;
        if !is_root {
            self.stack.pop().map_err(|e| io_error("leave", &path, e))?;
        }
        self.queue_flags(path, true, meta.flags);
        Ok(())
    }

    fn queue_flags(&mut self, path: Vec<u8>, is_dir: bool, flags: u32) {
        if flags != 0 {
            self.pending_flags.push(PendingFlags {
                path,
                is_dir,
                flags,
            });
        }
    }

    /// Restores a symbolic link, device, fifo or socket.
    fn restore_special(
        &mut self,
        path: &[u8],
        meta: &Meta,
        kind: &Kind,
    ) -> Result<(), RestoreError> {
        self.totals.files += 1;
        // A whiteout of the overlay is allowed even without devices.
        let is_device = matches!(kind, Kind::CharDevice { .. } | Kind::BlockDevice { .. })
            && *kind != Kind::CharDevice { major: 0, minor: 0 };
        if is_device && !self.options.devices {
            return Err(RestoreError::Unsupported {
                path: display_path(path),
                why: "a device".into(),
            });
        }
        let up = self.stack.top().map_err(|e| io_error("open", path, e))?;
        let (_, name) = sys::split_path(path);
        create_special(up, name, kind, path)?;
        let at = metadata::UnopenedEntry {
            dir: up,
            name,
            is_link: matches!(kind, Kind::Symlink { .. }),
            path,
        };
        metadata::set_entry(at, meta, self.options.kind)
    }

    fn restore_file(
        &mut self,
        path: Vec<u8>,
        meta: Meta,
        content: Content,
        link_group: Option<u64>,
    ) -> Result<(), RestoreError> {
        self.totals.files += 1;
        if let Some(group) = link_group {
            if let Some(first) = self.first_paths.get(&group) {
                return self
                    .make_hard_link(first, &path)
                    .map_err(|e| io_error("make hard link", &path, e));
            }
            self.first_paths.insert(group, path.clone());
        }
        self.totals.bytes += content.len();
        let up = self.stack.top().map_err(|e| io_error("open", &path, e))?;
        let fd = create_file(up, sys::split_path(&path).1);
        let fd = fd.map_err(|e| io_error("make", &path, e))?;
        self.queue_flags(path.clone(), false, meta.flags);
        let recipe = match content {
            Content::Inline(bytes) => {
                sys::write_all_at(fd.as_fd(), &bytes, 0)
                    .map_err(|e| io_error("write", &path, e))?;
                return metadata::set_open(fd.as_fd(), &meta, self.options.kind, &path);
            }
            Content::Recipe(recipe) => recipe,
            Content::Stored { len, recipe } => {
                load_recipe(self.contents.source, &recipe, len).map_err(source_error(&path))?
            }
        };
        self.queue_content(PendingFile { fd, meta, path }, recipe)
    }

    fn make_hard_link(&self, first_path: &[u8], path: &[u8]) -> Result<(), Errno> {
        let (first_dir, first_name) = sys::split_path(first_path);
        let from = sys::open_beneath(self.root, first_dir)?;
        let (to, name) = (self.stack.top()?, sys::split_path(path).1);
        rustix::fs::linkat(&from, first_name, to, name, AtFlags::empty())
    }

    /// Sizes a file, which makes its holes, and queues its data.
    fn queue_content(&mut self, file: PendingFile, recipe: Recipe) -> Result<(), RestoreError> {
        rustix::fs::ftruncate(&file.fd, recipe.len())
            .map_err(|e| io_error("size", &file.path, e))?;
        self.contents.add(file, recipe)
    }
}

/// Replaces the references to stored recipes in a directory by the recipes, with one request.
fn load_recipes(
    source: &mut dyn ChunkSource,
    dir: &[u8],
    entries: &mut [Entry],
) -> Result<(), RestoreError> {
    let (mut files, mut left) = (Vec::new(), RECIPE_BATCH_BYTES);
    for entry in entries {
        if let Kind::File { content, .. } = &mut entry.kind
            && let Content::Stored { recipe, .. } = content
            && recipe.len <= left
        {
            left -= recipe.len;
            files.push((join(dir, &entry.name), recipe.clone(), content));
        }
    }
    let names = files.iter().flat_map(|(_, blob, _)| &blob.chunks).copied();
    let mut chunks = LoadedChunks::load(source, names.collect()).map_err(|e| {
        let needy = files
            .iter()
            .find(|(_, blob, _)| blob.chunks.contains(&e.chunk()));
        source_error(needy.map_or(dir, |(path, ..)| path.as_slice()))(e)
    })?;
    for (path, blob, content) in files {
        let recipe = load_recipe(&mut chunks, &blob, content.len());
        *content = Content::Recipe(recipe.map_err(source_error(&path))?);
    }
    Ok(())
}

fn create_special(
    dir: BorrowedFd<'_>,
    name: &[u8],
    kind: &Kind,
    path: &[u8],
) -> Result<(), RestoreError> {
    let make_node = |kind, major, minor| {
        let dev = rustix::fs::makedev(major, minor);
        rustix::fs::mknodat(dir, name, kind, Mode::RUSR | Mode::WUSR, dev)
            .map_err(|e| io_error("create special file", path, e))
    };
    match kind {
        Kind::Symlink { target } => rustix::fs::symlinkat(target.as_slice(), dir, name)
            .map_err(|e| io_error("create symbolic link", path, e)),
        Kind::CharDevice { major, minor } => make_node(FileType::CharacterDevice, *major, *minor),
        Kind::BlockDevice { major, minor } => make_node(FileType::BlockDevice, *major, *minor),
        Kind::Fifo => make_node(FileType::Fifo, 0, 0),
        Kind::Socket => make_node(FileType::Socket, 0, 0),
        Kind::Dir { .. } | Kind::File { .. } => unreachable!("the walk restores these"),
    }
}

fn create_file(dir: BorrowedFd<'_>, name: &[u8]) -> Result<OwnedFd, Errno> {
    let flags = OFlags::WRONLY
        | OFlags::CREATE
        | OFlags::EXCL
        | OFlags::NOFOLLOW
        | OFlags::CLOEXEC
        | OFlags::NONBLOCK;
    rustix::fs::openat(dir, name, flags, Mode::RUSR | Mode::WUSR)
}

impl PendingFlags {
    fn set(&self, root: BorrowedFd<'_>) -> Result<(), RestoreError> {
        let set = || {
            if self.is_dir {
                return sys::set_flags(sys::open_beneath(root, &self.path)?.as_fd(), self.flags);
            }
            let (dir, name) = sys::split_path(&self.path);
            let dir = sys::open_beneath(root, dir)?;
            sys::set_flags(sys::open_file(dir.as_fd(), name)?.as_fd(), self.flags)
        };
        set().map_err(|e| io_error(format!("set flags {:#x} of", self.flags), &self.path, e))
    }
}
