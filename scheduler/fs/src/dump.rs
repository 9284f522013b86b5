//! Captures a directory of CRIU image files. The host daemon calls it after a dump.
//!
//! Memory pages (`pages-*.img`) go through the page packer, with an index that the dumps of a
//! sandbox share. The other files, small protobufs, are captured as usual. The result is
//! a tree that [`restore_dump`] turns back into a directory.
//!
//! A dump is not verified by capturing it again: its tree id depends on the contents of the page
//! index. Each chunk is verified against its name when it is fetched.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;
use std::sync::Arc;

use tidepool_proto::recipe::{MAX_SEGMENTS, Recipe, Segment};
use tidepool_proto::tree::{Kind, Meta, TreeNode};
use tidepool_proto::{ChunkName, DomainKey, TreeId};
use tidepool_scheduler_core::chunking::{Chunker, ChunkingError, build_content};
use tidepool_scheduler_core::pages::{PackContents, PackStats, PageIndex, PagePacker};
use tidepool_scheduler_core::slicing::SlicedRecipe;

use crate::capture::{
    CaptureContext, CaptureError, CaptureOptions, chunking_error, display_path, emitter,
    encode_tree, io_error, open_root, walk_root,
};
use crate::chunks::{ChunkSink, ChunkSource, SinkError, SourceError};
use crate::file_parts::{FilePart, ReadError, read_parts};
use crate::index::{Leaf, Name, TreeIndex};
use crate::restore::{RestoreError, RestoreOptions, restore_tree};
use crate::sys;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CapturedDump {
    pub tree: TreeId,
    /// The node that `tree` names.
    pub root: TreeNode,
    /// Logical bytes of all image files.
    pub bytes: u64,
    pub files: u64,
    pub read_bytes: u64,
    pub pages: PackStats,
    /// All packs that the images refer to. The store must have them all, reused ones too.
    pub packs: BTreeSet<ChunkName>,
    /// The recipes of the page images, by their file names.
    pub recipes: BTreeMap<Vec<u8>, Recipe>,
}

/// A part of a page image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImagePart {
    /// The next bytes of the image's file.
    InFile { len: u64 },
    /// Pages that the file lacks, because they are stored already.
    Stored(Segment),
}

/// An image whose file is not whole.
pub struct PartialImage<'a> {
    pub parts: Vec<ImagePart>,
    /// Stands for the contents of the file.
    pub contents: Option<&'a [u8]>,
}

/// The images whose files are not whole, by their file names.
pub type PartialImages<'a> = BTreeMap<Vec<u8>, PartialImage<'a>>;

/// Captures the image files in `dir`.
///
/// If this fails, or the store lacks packs afterwards, name the missing packs to
/// [`PageIndex::forget_packs`].
pub fn capture_dump(
    dir: &Path,
    key: &DomainKey,
    pages: &mut PageIndex,
    sink: &mut dyn ChunkSink,
) -> Result<CapturedDump, CaptureError> {
    capture_partial_dump(dir, &PartialImages::new(), key, pages, sink)
}

/// As [`capture_dump`], for files that lack stored pages. The tree has the whole images.
pub fn capture_partial_dump(
    dir: &Path,
    partial: &PartialImages<'_>,
    key: &DomainKey,
    pages: &mut PageIndex,
    sink: &mut dyn ChunkSink,
) -> Result<CapturedDump, CaptureError> {
    let root = open_root(dir)?;
    let mut ctx = CaptureContext::new(key, CaptureOptions::default(), sink);
    ctx.page_images = Some(Vec::new());
    ctx.partial_files = partial.keys().cloned().collect();
    let mut index = walk_root(&mut ctx, root.as_fd())?;
    let (stats, recipes) = pack_page_images(&mut ctx, &mut index, root.as_fd(), partial, pages)?;
    let captured = encode_tree(&mut ctx, index, None)?;
    Ok(CapturedDump {
        tree: captured.tree,
        root: captured.index.root_node(),
        bytes: captured.bytes,
        files: captured.files,
        read_bytes: captured.read_bytes,
        pages: stats,
        packs: recipes.values().flat_map(Recipe::chunks).collect(),
        recipes,
    })
}

/// Chunks a file that is the same in many dumps. Their [`PartialImages`] can name its segments.
pub fn capture_shared_file(
    fd: BorrowedFd<'_>,
    name: &[u8],
    key: &DomainKey,
    sink: &mut dyn ChunkSink,
) -> Result<Recipe, CaptureError> {
    let stat = sys::stat_fd(fd).map_err(|e| io_error("stat", name, e))?;
    let (mut chunker, mut emit) = (Chunker::new(key), emitter(sink));
    read_parts(fd, &stat, &mut Vec::new(), |part| match part {
        FilePart::Hole { len } => chunker.push_hole(len, &mut emit),
        FilePart::Data { bytes, .. } => chunker.push(bytes, &mut emit),
    })
    .map_err(|e| convert_read_error(name, e))?;
    let recipe = chunker.finish(&mut emit);
    recipe.map_err(|e| chunking_error(name, e))
}

fn convert_read_error(name: &[u8], error: ReadError<ChunkingError<SinkError>>) -> CaptureError {
    match error {
        ReadError::Io(e) => io_error("read", name, e),
        ReadError::Consumer(e) => chunking_error(name, e),
        ReadError::Truncated => CaptureError::Changed {
            path: display_path(name),
        },
    }
}

/// A page image whose pages are packed. Its recipe is known only after all images are packed.
struct PackedImage {
    name: Vec<u8>,
    ino: u64,
    meta: Meta,
}

/// Packs the page images that the walk has found, and adds them to the index.
fn pack_page_images(
    ctx: &mut CaptureContext<'_>,
    index: &mut TreeIndex,
    root: BorrowedFd<'_>,
    partial: &PartialImages<'_>,
    pages: &mut PageIndex,
) -> Result<(PackStats, BTreeMap<Vec<u8>, Recipe>), CaptureError> {
    let mut packer = PagePacker::new(ctx.key, pages);
    let mut images = Vec::new();
    for name in ctx.page_images.take().unwrap_or_default() {
        let contents = partial.get(&name).and_then(|image| image.contents);
        images.push(pack_page_image(ctx, &mut packer, root, name, contents)?);
    }
    let mut emit = emitter(ctx.sink);
    let (recipes, stats) = packer
        .finish(&mut emit)
        .map_err(|e| chunking_error(b"", e))?;
    let mut whole = BTreeMap::new();
    for (image, mut recipe) in images.into_iter().zip(recipes) {
        let PackedImage { name, ino, meta } = image;
        if let Some(PartialImage { parts, .. }) = partial.get(&name) {
            recipe = complete_recipe(recipe, parts).ok_or_else(|| CaptureError::Changed {
                path: display_path(&name),
            })?;
        }
        if recipe.segments.len() > MAX_SEGMENTS {
            let error = ChunkingError::TooManySegments(recipe.segments.len());
            return Err(chunking_error(&name, error));
        }
        whole.insert(name.clone(), recipe.clone());
        let content =
            build_content(ctx.key, recipe, &mut emit).map_err(|e| chunking_error(&name, e))?;
        let kind = Kind::File {
            content,
            link_group: None,
        };
        let leaf = Arc::new(Leaf { ino, meta, kind });
        index.put_leaf(index.root, Name::from(name), leaf);
    }
    Ok((stats, whole))
}

/// Puts the stored parts between those of the file. Returns nothing if the file has another length.
fn complete_recipe(of_file: Recipe, parts: &[ImagePart]) -> Option<Recipe> {
    let (of_file, mut at) = (SlicedRecipe::new(of_file), 0);
    let mut whole = Recipe::default();
    for part in parts {
        match *part {
            ImagePart::Stored(segment) => whole.push(segment),
            ImagePart::InFile { len } => {
                of_file
                    .slice(at, len)?
                    .for_each(|segment| whole.push(segment));
                at += len;
            }
        }
    }
    (at == of_file.count_bytes()).then_some(whole)
}

fn pack_page_image(
    ctx: &mut CaptureContext<'_>,
    packer: &mut PagePacker<'_>,
    root: BorrowedFd<'_>,
    name: Vec<u8>,
    contents: Option<&[u8]>,
) -> Result<PackedImage, CaptureError> {
    let fd = sys::open_file(root, &name).map_err(|e| io_error("open", &name, e))?;
    let stat = sys::stat_fd(fd.as_fd()).map_err(|e| io_error("stat", &name, e))?;
    let meta = ctx.read_meta(fd.as_fd(), &stat, &name)?;
    let mut emit = emitter(ctx.sink);
    packer
        .begin_image(&mut emit)
        .map_err(|e| chunking_error(&name, e))?;
    let packed = match contents {
        Some(bytes) => packer.push(bytes, &mut emit).map_err(ReadError::Consumer),
        None => read_parts(fd.as_fd(), &stat, &mut ctx.read_buf, |part| match part {
            FilePart::Hole { len } => packer.push_hole(len, &mut emit),
            FilePart::Data { bytes, .. } => packer.push(bytes, &mut emit),
        }),
    };
    packed.map_err(|e| convert_read_error(&name, e))?;
    ctx.read_bytes += contents.map_or(stat.size, |bytes| bytes.len() as u64);
    ctx.read_files += 1;
    Ok(PackedImage {
        name,
        ino: stat.ino,
        meta,
    })
}

/// Writes the image files of a dump to `dest`. Returns the contents of the fetched packs, except
/// those in `known`, for [`PageIndex::insert_pack`].
pub fn restore_dump(
    tree: TreeId,
    dest: &Path,
    key: &DomainKey,
    source: &mut dyn ChunkSource,
    known: BTreeSet<ChunkName>,
) -> Result<Vec<PackContents>, RestoreError> {
    let mut finder = PackFinder {
        source,
        key,
        known,
        found: Vec::new(),
    };
    restore_tree(tree, dest, &mut finder, RestoreOptions::default())?;
    Ok(finder.found)
}

/// Passes chunks on, and notes the pages of new packs among them.
struct PackFinder<'a> {
    source: &'a mut dyn ChunkSource,
    key: &'a DomainKey,
    known: BTreeSet<ChunkName>,
    found: Vec<PackContents>,
}

impl ChunkSource for PackFinder<'_> {
    fn get(&mut self, names: &[ChunkName]) -> Result<Vec<Vec<u8>>, SourceError> {
        let chunks = self.source.get(names)?;
        for (name, plain) in names.iter().zip(&chunks) {
            if self.known.insert(*name) {
                self.found
                    .extend(PackContents::of_chunk(self.key, *name, plain));
            }
        }
        Ok(chunks)
    }
}
