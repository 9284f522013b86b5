//! Reads and changes stored directories in memory, for the host's volumes.
//!
//! Only tree nodes are loaded and written, so no step depends on the size of the files. `mounts`
//! puts directories into the upper of a sandbox and takes them out; `files` reads and changes
//! single entries.

mod editor;
mod files;
mod mounts;

use tidepool_proto::recipe::BlobRef;
use tidepool_proto::tree::{Entry, Kind, Meta, TreeNode};
use tidepool_proto::{DomainKey, TreeId};

use self::editor::{TOP, TreeEditor};
pub use self::files::{Action, EditedTree, FileEdit, edit_file, list_files, split_names};
pub use self::mounts::{MountPoint, build_upper, extract_mount, replace_mount};
use crate::chunks::{ChunkSink, ChunkSource, SourceError, load_root};
use crate::images::{ImageError, store_root};

/// A disk has an inode for so many bytes, and a file's last block takes less.
const BYTES_PER_ENTRY: u64 = 8192;

/// An error of reading or changing a directory. Paths begin at the directory's top.
#[derive(Debug, thiserror::Error)]
pub enum SubtreeError {
    #[error("{0:.300} does not exist")]
    Missing(String),
    #[error("{0:.300} exists already")]
    Exists(String),
    #[error("{path:.300} {why}")]
    Unfit { path: String, why: &'static str },
    #[error(transparent)]
    Source(#[from] SourceError),
    #[error(transparent)]
    Store(#[from] ImageError),
}

type Result<T> = std::result::Result<T, SubtreeError>;

/// The chunks that an edit reads and writes.
pub struct TreeAccess<'a> {
    pub key: &'a DomainKey,
    pub source: &'a mut dyn ChunkSource,
    pub sink: &'a mut dyn ChunkSink,
}

/// A stored directory with everything below it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subtree {
    meta: Meta,
    children: Option<BlobRef>,
}

/// The size of some entries. A file with several names counts for each of them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Totals {
    pub dirs: u64,
    /// All other entries.
    pub files: u64,
    pub bytes: u64,
}

impl Totals {
    fn add(&mut self, entry: &Entry) {
        match &entry.kind {
            Kind::Dir { .. } => self.dirs += 1,
            Kind::File { content, .. } => {
                self.files += 1;
                self.bytes = self.bytes.saturating_add(content.len());
            }
            _ => self.files += 1,
        }
    }

    /// Returns a size of a disk that holds these entries.
    pub fn count_disk_bytes(&self) -> u64 {
        let of_entries = (self.dirs + self.files) * BYTES_PER_ENTRY;
        self.bytes.saturating_add(of_entries)
    }
}

impl Subtree {
    /// Makes an empty directory of root.
    pub fn new(mode: u32, modified_ms: u64) -> Self {
        let mut meta = Meta {
            mode,
            ..Meta::default()
        };
        set_modified(&mut meta, modified_ms);
        let children = None;
        Self { meta, children }
    }

    /// Loads the root directory of a tree.
    pub fn load(source: &mut dyn ChunkSource, tree: TreeId) -> Result<Self> {
        Self::of_root(&load_root(source, tree)?)
    }

    pub fn of_root(root: &TreeNode) -> Result<Self> {
        let top = root.entries.first().and_then(Self::of_entry);
        top.ok_or_else(|| describe_unfit(b"", NO_DIRECTORY))
    }

    pub fn is_empty(&self) -> bool {
        self.children.is_none()
    }

    /// Makes this directory the root of a tree.
    pub fn store(&self, access: &mut TreeAccess<'_>) -> Result<TreeId> {
        let (meta, children) = (self.meta.clone(), self.children.clone());
        Ok(store_root(meta, children, access.key, access.sink)?)
    }

    pub fn measure(&self, source: &mut dyn ChunkSource) -> Result<Totals> {
        let mut editor = TreeEditor::new(source, self);
        let below = editor.walk(&TOP, u32::MAX)?;
        Ok(editor.sum_up(&below))
    }

    fn of_entry(entry: &Entry) -> Option<Self> {
        let Kind::Dir { children } = &entry.kind else {
            return None;
        };
        let (meta, children) = (entry.meta.clone(), children.clone());
        Some(Self { meta, children })
    }

    fn to_kind(&self) -> Kind {
        let children = self.children.clone();
        Kind::Dir { children }
    }
}

const NO_DIRECTORY: &str = "is not a directory";

fn show_path(path: &[u8]) -> String {
    format!("/{}", String::from_utf8_lossy(path))
}

fn describe_unfit(path: &[u8], why: &'static str) -> SubtreeError {
    let path = show_path(path);
    SubtreeError::Unfit { path, why }
}

fn set_modified(meta: &mut Meta, ms: u64) {
    (meta.mtime_s, meta.mtime_ns) = ((ms / 1000) as i64, (ms % 1000) as u32 * 1_000_000);
}
