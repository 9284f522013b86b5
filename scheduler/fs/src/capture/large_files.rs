//! Remembers where the large files of a disk lie, and which of their blocks were written since.
//! The host keeps this between turns, and `content` reads by it.
//!
//! See `docs/design/06-changed-ranges.md`.

use std::collections::HashMap;
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;
use std::sync::Arc;

use tidepool_proto::tree::{Content, Kind};
use tidepool_scheduler_core::rechunking::{BlockMap, StoredRecipe};

use crate::chunks::ChunkSource;
use crate::fiemap::sync_and_map;
use crate::index::{Child, Leaf, TreeIndex};
use crate::sys;

/// A smaller file is read whole in about the time that its sync would take.
pub const LARGE_FILE_BYTES: u64 = 2 << 20;
/// A restore waits for the places of this many files, the largest ones.
const MAX_ADOPTED: usize = 64;

/// The writes to the disk of a captured directory.
pub trait DiskWrites: Send {
    /// Takes the writes that ended since the last take, as sorted, separate ranges of bytes.
    /// `None` if they are not all known.
    fn take_writes(&mut self) -> Option<Vec<Range<u64>>>;

    /// Tells whether no write is under way.
    fn is_idle(&self) -> bool;
}

/// A large file as a capture has found it.
pub(super) struct FileVersion {
    pub(super) content: Content,
    pub(super) blocks: BlockMap,
    /// Loaded at the first change, since most large files never have one.
    pub(super) recipe: Option<Arc<StoredRecipe>>,
}

/// The large files of one disk, by inode.
pub struct LargeFiles {
    pub(super) disk: Box<dyn DiskWrites>,
    /// As of the last accepted capture.
    pub(super) accepted: HashMap<u64, FileVersion>,
    /// Read by the latest capture, which may still be thrown away.
    pub(super) captured: HashMap<u64, FileVersion>,
}

/// Returns the content of a file that is worth remembering.
fn find_large_content(leaf: &Leaf) -> Option<&Content> {
    match &leaf.kind {
        Kind::File {
            content: content @ Content::Stored { len, .. },
            ..
        } if *len >= LARGE_FILE_BYTES => Some(content),
        _ => None,
    }
}

impl LargeFiles {
    pub fn new(disk: Box<dyn DiskWrites>) -> Self {
        Self {
            disk,
            accepted: HashMap::new(),
            captured: HashMap::new(),
        }
    }

    /// Learns the large files of a restored directory, without reading them. They must have the
    /// contents of `index`, and nothing may change them meanwhile.
    pub fn adopt_files(&mut self, root: &Path, index: &TreeIndex) {
        let Ok(root) = sys::open_root(root) else {
            return;
        };
        let dirs = index.dirs.values();
        let dirs = dirs.filter(|dir| !dir.has_only_plain_files || dir.bytes >= LARGE_FILE_BYTES);
        let children = dirs.flat_map(|dir| dir.children.values());
        let large = children.filter_map(|child| match child {
            Child::Leaf(leaf) => Some((leaf.ino, find_large_content(leaf)?)),
            Child::Dir(_) => None,
        });
        let mut large: Vec<(u64, &Content)> = large.collect();
        large.sort_unstable_by_key(|(ino, content)| (content.len(), *ino));
        large.dedup_by_key(|(ino, _)| *ino);
        let largest = large.into_iter().rev().take(MAX_ADOPTED);
        let versions = largest.filter_map(|(ino, content)| {
            let version = FileVersion {
                blocks: map_indexed_file(root.as_fd(), index, ino, content.len())?,
                content: content.clone(),
                recipe: None,
            };
            Some((ino, version))
        });
        let versions = versions.collect();
        // The writes so far have made these versions.
        self.note_writes();
        self.accepted = versions;
    }

    /// Makes the latest capture, whose index this is, the base of the next ones. Nothing may have
    /// changed the files during that capture.
    pub fn accept_capture(&mut self, index: &TreeIndex) {
        self.accepted.extend(self.captured.drain());
        let is_large = |ino| index.find_leaf(ino).and_then(find_large_content).is_some();
        self.accepted.retain(|ino, _| is_large(*ino));
    }

    /// Tells all versions of the disk's latest writes.
    pub(super) fn note_writes(&mut self) {
        let Some(writes) = self.disk.take_writes() else {
            tracing::debug!("lost writes of a disk, reading its changed large files whole");
            self.accepted.clear();
            self.captured.clear();
            return;
        };
        for version in self.accepted.values_mut().chain(self.captured.values_mut()) {
            version.blocks.note_writes(&writes);
        }
    }

    /// Returns the recipe of a file's accepted version, if `previous` has that version. Only then
    /// are its chunks known to be in the store.
    pub(super) fn load_recipe(
        &mut self,
        ino: u64,
        previous: &TreeIndex,
        source: &mut dyn ChunkSource,
    ) -> Option<Arc<StoredRecipe>> {
        let indexed = find_large_content(previous.find_leaf(ino)?)?;
        let version = (self.accepted.get_mut(&ino)).filter(|v| v.content == *indexed)?;
        if let (None, Content::Stored { recipe: blob, .. }) = (&version.recipe, indexed) {
            match source.get(&blob.chunks) {
                Ok(plain) => version.recipe = StoredRecipe::decode(blob, &plain).map(Arc::new),
                Err(error) => tracing::debug!(%error, "cannot load a recipe, reading its file"),
            }
        }
        version.recipe.clone()
    }
}

fn map_indexed_file(
    root: BorrowedFd<'_>,
    index: &TreeIndex,
    ino: u64,
    size: u64,
) -> Option<BlockMap> {
    let (dir, name) = index.places.list(ino).next()?;
    let dir = sys::open_beneath(root, &index.path(*dir)?).ok()?;
    let file = sys::open_file(dir.as_fd(), name).ok()?;
    let stat = sys::stat_fd(file.as_fd()).ok()?;
    sync_and_map(file.as_fd(), size).filter(|_| (stat.ino, stat.size) == (ino, size))
}
