//! Puts a disk together: the fixed parts, the reserved space of files, their contents, and then all
//! other blocks.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::sync::mpsc::sync_channel;

use tidepool_proto::ChunkName;
use tidepool_proto::recipe::BlobRef;
use tidepool_proto::tree::{Content, Kind, Meta};

use super::attributes::find_origin;
use super::blocks::{BLOCK_BYTES, Run};
use super::contents::{ContentMap, assemble};
use super::directories::{DirEntry, encode_dir};
use super::groups::{Geometry, LOST_AND_FOUND, ROOT, UsedInode};
use super::inodes::{Body, Extent, Inode, InodeStamps, InodeWriter};
use super::nodes::refuse_size;
use crate::block_set::BlockSet;
use crate::capture::display_path;
use crate::chunks::{ChunkSource, LoadedChunks, load_recipe};
use crate::index::{Child, Dir, Leaf, TreeIndex};
use crate::restore::RestoreError;

/// The name of the tree in the root of its disk.
const UPPER: &[u8] = b"upper";
/// Larger files come last, so that a fetch in the order of the disk brings the many small first.
const LARGE_FILE_BYTES: u64 = 4 << 20;
const MAX_FILE_BYTES: u64 = u32::MAX as u64 * BLOCK_BYTES;
/// Stored recipes are fetched for this many files at once.
const BATCH_FILES: usize = 4096;
const QUEUED_RUNS: usize = 32;

/// A whole disk but for the bytes of its chunks. All other bytes are zeros.
pub struct Layout {
    metadata: Vec<Run>,
    pub(super) map: ContentMap,
    pub(super) used_bytes: u64,
    pub stamps: Arc<InodeStamps>,
}

/// An inode of the tree that is no directory.
struct PlacedLeaf<'a> {
    leaf: &'a Leaf,
    /// Copies from the leaf, since each visit to one misses the CPU's caches.
    ino: u64,
    len: u64,
    stored_recipe: Option<&'a BlobRef>,
    links: usize,
    extents: Vec<Extent>,
}

enum Member<'a> {
    Dir(&'a Dir),
    Leaf(&'a PlacedLeaf<'a>),
}

/// The places of a tree's contents on its disk: the first step to a [`Layout`].
pub struct Placement<'a> {
    index: &'a TreeIndex,
    geometry: Geometry,
    leaves: Vec<PlacedLeaf<'a>>,
    map: ContentMap,
}

impl<'a> Placement<'a> {
    /// Begins a disk whose directory `upper` is a tree that [`super::load_tree`] has loaded.
    /// Fetches only long recipes.
    pub fn of_tree(
        index: &'a TreeIndex,
        geometry: Geometry,
        source: &mut dyn ChunkSource,
    ) -> Result<Self, RestoreError> {
        let mut map = ContentMap::new(geometry.find_first_free_block());
        let mut leaves = list_leaves(index);
        map.slices.reserve(leaves.len());
        let mut reserves_any = false;
        for batch in leaves.chunks_mut(BATCH_FILES) {
            let recipes = batch.iter().filter_map(|placed| placed.stored_recipe);
            let names = recipes.flat_map(|recipe| &recipe.chunks);
            let recipes = LoadedChunks::load(source, names.copied().collect());
            let path = "the large files".into();
            let recipes = recipes.map_err(|source| RestoreError::Source { path, source })?;
            for placed in batch {
                placed.len = placed.leaf.len();
                placed.extents = place_content(index, placed.leaf, &mut map, &recipes)?;
                require_blocks(geometry, map.blocks.end)?;
                reserves_any |= !placed.leaf.meta.reserved().is_empty();
            }
        }
        if reserves_any {
            insert_reserved(&mut leaves, &mut map);
            require_blocks(geometry, map.blocks.end)?;
        }
        Ok(Self {
            index,
            geometry,
            leaves,
            map,
        })
    }

    /// Returns the bytes of the disk that the contents of files take.
    pub fn count_contents(&self) -> u64 {
        (self.map.blocks.end - self.map.blocks.start) * BLOCK_BYTES
    }

    /// Lists the chunks of those contents, with repetitions.
    pub fn chunks(&self) -> impl Iterator<Item = &ChunkName> {
        self.map.slices.iter().flat_map(|slice| &slice.chunk)
    }

    /// Returns the bytes of the disk that files have reserved besides their contents.
    pub fn count_reserved(&self) -> u64 {
        (self.map.blocks.start - self.geometry.find_first_free_block()) * BLOCK_BYTES
    }

    /// Computes all other blocks in memory. `now` becomes the access time of all files.
    pub fn encode(self, now: (i64, u32)) -> Result<Layout, RestoreError> {
        let mut metadata = Vec::new();
        let layout = self.encode_runs(now, &mut |run| metadata.push(run))?;
        Ok(Layout { metadata, ..layout })
    }

    /// The same, while a second thread writes those blocks into a file that reads as zeros. The
    /// layout lacks them, so it suits only that file.
    pub fn encode_into(self, now: (i64, u32), file: &File) -> Result<Layout, RestoreError> {
        let fail = |source| RestoreError::Io {
            op: "write".into(),
            path: "the tables of a disk".into(),
            source,
        };
        let (sender, runs) = sync_channel(QUEUED_RUNS);
        let write = move || runs.iter().try_for_each(|run| write_run(file, &run));
        std::thread::scope(|scope| {
            let writer = std::thread::Builder::new().spawn_scoped(scope, write);
            let writer = writer.map_err(fail)?;
            // A writer that has failed takes nothing more, and returns its error below.
            let layout = self.encode_runs(now, &mut move |run| drop(sender.send(run)));
            let written = writer.join().unwrap_or_else(|panic| resume_unwind(panic));
            written.map_err(fail).and(layout)
        })
    }

    fn encode_runs(
        self,
        now: (i64, u32),
        sink: &mut dyn FnMut(Run),
    ) -> Result<Layout, RestoreError> {
        let Self {
            index,
            geometry,
            leaves,
            map,
        } = self;
        let mut members = Vec::with_capacity(leaves.len() + index.directories() as usize);
        members.extend(leaves.iter().map(|p| (p.ino, Member::Leaf(p))));
        members.extend(index.dirs.values().map(|dir| (dir.ino, Member::Dir(dir))));
        members.sort_by_key(|(number, _)| *number);
        let mut writer = InodeWriter::new(geometry, map.blocks.end, now);
        add_top_dirs(&mut writer, index).map_err(|why| refuse(index, ROOT.into(), why))?;
        for (number, member) in members {
            let added = match member {
                Member::Dir(dir) => add_tree_dir(&mut writer, index, dir),
                Member::Leaf(placed) => add_leaf(&mut writer, placed),
            };
            added.map_err(|why| refuse(index, number, why))?;
            require_blocks(geometry, writer.blocks.end())?;
            writer.pass_finished(sink);
        }
        let own = (1..LOST_AND_FOUND).map(|number| UsedInode {
            number,
            is_dir: number == ROOT,
        });
        let used = Vec::from_iter(own.chain(writer.used.into_iter().filter(|i| i.number != ROOT)));
        let used_blocks = writer.blocks.end();
        let mut rest = geometry.encode(used_blocks, &used);
        rest.extend(writer.tables.0.into_iter().chain([writer.blocks]));
        rest.into_iter().chain(writer.attributes).for_each(sink);
        Ok(Layout {
            metadata: Vec::new(),
            map,
            used_bytes: used_blocks * BLOCK_BYTES,
            stamps: Arc::new(writer.stamps),
        })
    }
}

impl Layout {
    /// Computes a disk without files.
    pub fn empty(geometry: Geometry) -> Result<Self, RestoreError> {
        let map = ContentMap::new(geometry.find_first_free_block());
        let (index, leaves) = (&TreeIndex::new(0), Vec::new());
        Placement {
            index,
            geometry,
            leaves,
            map,
        }
        .encode((0, 0))
    }

    /// Returns the bytes of the disk that hold the contents of files.
    pub fn contents(&self) -> Range<u64> {
        self.map.blocks.start * BLOCK_BYTES..self.map.blocks.end * BLOCK_BYTES
    }

    /// Lists the chunks of those contents, with repetitions.
    pub fn chunks(&self) -> impl Iterator<Item = &ChunkName> {
        self.map.slices.iter().flat_map(|slice| &slice.chunk)
    }

    /// Writes all but the contents into a file that reads as zeros.
    pub fn write_metadata(&self, file: &File) -> io::Result<()> {
        self.metadata
            .iter()
            .try_for_each(|run| write_run(file, run))
    }

    /// Fetches a part of [`Self::contents`]. The index gives errors their path.
    pub fn fetch_contents(
        &self,
        range: Range<u64>,
        index: &TreeIndex,
        source: &mut dyn ChunkSource,
    ) -> Result<Vec<u8>, RestoreError> {
        let slices = &self.map.slices[..self.map.slices.partition_point(|s| s.at < range.end)];
        let slices = &slices[slices.partition_point(|s| s.end() <= range.start)..];
        assemble(range, slices, &self.map.inline, source).map_err(|source| {
            let needy = slices.iter().find(|s| s.chunk == Some(source.chunk()));
            let path = find_path(index, needy.map_or(0, |slice| slice.inode.into()));
            RestoreError::Source { path, source }
        })
    }
}

fn write_run(file: &File, run: &Run) -> io::Result<()> {
    file.write_all_at(&run.bytes, run.first * BLOCK_BYTES)
}

/// Lists each inode once, in the order of a walk, so that neighbours are fetched together.
fn list_leaves(index: &TreeIndex) -> Vec<PlacedLeaf<'_>> {
    let mut leaves: Vec<PlacedLeaf<'_>> = Vec::with_capacity(index.files as usize);
    let (mut shared, mut stack) = (HashMap::new(), vec![index.root]);
    while let Some(dir) = stack.pop().and_then(|id| index.dirs.get(&id)) {
        let below = stack.len();
        for child in dir.children.values() {
            match child {
                Child::Dir(id) => stack.push(*id),
                Child::Leaf(leaf) => {
                    let mut at = leaves.len();
                    if !matches!(
                        leaf.kind,
                        Kind::File {
                            link_group: None,
                            ..
                        }
                    ) {
                        at = *shared.entry(leaf.ino).or_insert(at);
                    }
                    match leaves.get_mut(at) {
                        Some(known) => known.links += 1,
                        None => leaves.push(PlacedLeaf {
                            leaf,
                            ino: leaf.ino,
                            len: 0,
                            stored_recipe: match leaf.content() {
                                Some(Content::Stored { recipe, .. }) => Some(recipe),
                                _ => None,
                            },
                            links: 1,
                            extents: Vec::new(),
                        }),
                    }
                }
            }
        }
        stack[below..].reverse();
    }
    let is_large = |placed: &mut PlacedLeaf<'_>| {
        placed.stored_recipe.is_some() && placed.leaf.len() > LARGE_FILE_BYTES
    };
    let large = Vec::from_iter(leaves.extract_if(.., is_large));
    leaves.extend(large);
    leaves
}

fn place_content(
    index: &TreeIndex,
    leaf: &Leaf,
    map: &mut ContentMap,
    mut recipes: &LoadedChunks,
) -> Result<Vec<Extent>, RestoreError> {
    if leaf.len() > MAX_FILE_BYTES {
        let why = format!("a file of more than {MAX_FILE_BYTES} bytes");
        return Err(refuse(index, leaf.ino, why));
    }
    let number = leaf.ino as u32;
    Ok(match leaf.content() {
        None => Vec::new(),
        Some(Content::Inline(bytes)) => map.place_bytes(number, bytes),
        Some(Content::Recipe(recipe)) => map.place_recipe(number, recipe),
        Some(Content::Stored { len, recipe }) => {
            let recipe = load_recipe(&mut recipes, recipe, *len).map_err(|source| {
                let path = find_path(index, leaf.ino);
                RestoreError::Source { path, source }
            });
            map.place_recipe(number, &recipe?)
        }
    })
}

/// Puts the reserved blocks before the contents, where nothing fetches, writes or shares them.
fn insert_reserved(leaves: &mut [PlacedLeaf<'_>], map: &mut ContentMap) {
    let mut end = map.blocks.start;
    for placed in leaves.iter_mut() {
        place_reserved(placed, &mut end);
    }
    let shift = end - map.blocks.start;
    let extents = leaves.iter_mut().flat_map(|placed| &mut placed.extents);
    for extent in extents.filter(|extent| !extent.is_unwritten) {
        extent.on_disk += shift;
    }
    for slice in &mut map.slices {
        slice.at += shift * BLOCK_BYTES;
    }
    map.blocks = end..map.blocks.end + shift;
}

/// Gives a file unwritten extents for its reserved blocks without data, from block `end` on.
fn place_reserved(placed: &mut PlacedLeaf<'_>, end: &mut u64) {
    let reserved = placed.leaf.meta.reserved();
    if reserved.is_empty() || placed.leaf.content().is_none() {
        return;
    }
    let mut data = BlockSet::default();
    for extent in &placed.extents {
        data.add_bytes(
            extent.in_file * BLOCK_BYTES..(extent.in_file + extent.blocks) * BLOCK_BYTES,
        );
    }
    for range in reserved {
        for gap in data.list_gaps(range.start.into()..range.end.into()) {
            let blocks = gap.end - gap.start;
            placed.extents.push(Extent {
                in_file: gap.start,
                on_disk: *end,
                blocks,
                is_unwritten: true,
            });
            *end += blocks;
        }
    }
    placed.extents.sort_by_key(|extent| extent.in_file);
}

fn add_top_dirs(writer: &mut InodeWriter, index: &TreeIndex) -> Result<(), String> {
    let meta = |mode| Meta {
        mode,
        ..Meta::default()
    };
    let mut entries = vec![DirEntry::of_dir(b"lost+found", LOST_AND_FOUND)];
    let upper = index.dirs.get(&index.root);
    entries.extend(upper.map(|upper| DirEntry::of_dir(UPPER, upper.ino as u32)));
    add_dir(writer, (ROOT, ROOT), &meta(0o755), &entries, false)?;
    add_dir(writer, (LOST_AND_FOUND, ROOT), &meta(0o700), &[], false)
}

fn add_tree_dir(writer: &mut InodeWriter, index: &TreeIndex, dir: &Dir) -> Result<(), String> {
    let (mut entries, mut is_impure) = (Vec::with_capacity(dir.children.len()), false);
    for (name, child) in dir.children.iter() {
        let (ino, meta, file_type) = match child {
            Child::Leaf(leaf) => (leaf.ino, &leaf.meta, find_file_type(&leaf.kind)),
            Child::Dir(id) => {
                let sub = index
                    .dirs
                    .get(id)
                    .ok_or("a directory is not in the index")?;
                (sub.ino, &sub.meta, libc::S_IFDIR)
            }
        };
        is_impure |= find_origin(meta).is_some();
        entries.push(DirEntry {
            name,
            inode: ino as u32,
            file_type,
        });
    }
    let parent = dir.parent.and_then(|id| index.dirs.get(&id));
    let parent = parent.map_or(ROOT, |parent| parent.ino as u32);
    add_dir(
        writer,
        (dir.ino as u32, parent),
        &dir.meta,
        &entries,
        is_impure,
    )
}

fn add_dir(
    writer: &mut InodeWriter,
    (number, parent): (u32, u32),
    meta: &Meta,
    entries: &[DirEntry<'_>],
    is_impure: bool,
) -> Result<(), String> {
    let (blocks, file_type) = (&encode_dir(number, parent, entries)?, libc::S_IFDIR);
    writer.add(&Inode {
        number,
        meta,
        file_type,
        links: 2 + entries.iter().filter(|e| e.file_type == file_type).count(),
        body: Body::Dir { blocks, is_impure },
    })
}

fn add_leaf(writer: &mut InodeWriter, placed: &PlacedLeaf<'_>) -> Result<(), String> {
    let PlacedLeaf { leaf, extents, .. } = placed;
    writer.add(&Inode {
        number: leaf.ino as u32,
        meta: &leaf.meta,
        file_type: find_file_type(&leaf.kind),
        links: placed.links,
        body: match leaf.kind {
            Kind::File { .. } => Body::File {
                len: placed.len,
                extents,
            },
            Kind::Symlink { ref target } => Body::Symlink(target),
            Kind::CharDevice { major, minor } | Kind::BlockDevice { major, minor } => {
                Body::Special { major, minor }
            }
            _ => Body::Special { major: 0, minor: 0 },
        },
    })
}

fn find_file_type(kind: &Kind) -> u32 {
    match kind {
        Kind::File { .. } => libc::S_IFREG,
        Kind::Dir { .. } => libc::S_IFDIR,
        Kind::Symlink { .. } => libc::S_IFLNK,
        Kind::CharDevice { .. } => libc::S_IFCHR,
        Kind::BlockDevice { .. } => libc::S_IFBLK,
        Kind::Fifo => libc::S_IFIFO,
        Kind::Socket => libc::S_IFSOCK,
    }
}

fn require_blocks(geometry: Geometry, blocks: u64) -> Result<(), RestoreError> {
    if blocks > geometry.blocks {
        return Err(refuse_size(format!(
            "{} MiB",
            (geometry.blocks * BLOCK_BYTES) >> 20
        )));
    }
    Ok(())
}

fn find_path(index: &TreeIndex, ino: u64) -> String {
    display_path(&index.paths_of(ino).into_iter().next().unwrap_or_default())
}

fn refuse(index: &TreeIndex, ino: u64, why: String) -> RestoreError {
    let path = find_path(index, ino);
    RestoreError::Unsupported { path, why }
}
