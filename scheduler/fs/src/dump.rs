//! Captures a directory of CRIU image files. The host daemon calls it after a dump.
//!
//! Memory pages (`pages-*.img`) go through the page packer, with an index that all dumps of a
//! domain on this host share. The other files, small protobufs, are captured as usual. The result
//! is a tree that [`restore_dump`] turns back into a directory.
//!
//! A dump is not verified by capturing it again: its tree id depends on the contents of the page
//! index. Each chunk is verified against its name when it is fetched.

use std::collections::BTreeSet;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;
use std::sync::Arc;

use tidepool_proto::tree::{Kind, Meta};
use tidepool_proto::{ChunkName, DomainKey, TreeId};
use tidepool_scheduler_core::chunking::build_content;
use tidepool_scheduler_core::pages::{PackContents, PackStats, PageIndex, PagePacker};

use crate::capture::{
    CaptureContext, CaptureError, CaptureOptions, chunking_error, display_path, emitter,
    encode_tree, io_error, open_root, walk_root,
};
use crate::chunks::{ChunkSink, ChunkSource, SourceError};
use crate::file_parts::{FilePart, ReadError, read_parts};
use crate::index::{Leaf, Name, TreeIndex};
use crate::restore::{RestoreError, RestoreOptions, restore_tree};
use crate::sys;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CapturedDump {
    pub tree: TreeId,
    /// Logical bytes of all image files.
    pub bytes: u64,
    pub files: u64,
    pub read_bytes: u64,
    pub pages: PackStats,
    /// All packs that the images refer to. The store must have them all, reused ones too.
    pub packs: BTreeSet<ChunkName>,
}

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
    let root = open_root(dir)?;
    let mut ctx = CaptureContext::new(key, CaptureOptions::default(), sink);
    ctx.page_images = Some(Vec::new());
    let mut index = walk_root(&mut ctx, root.as_fd())?;
    let (stats, packs) = pack_page_images(&mut ctx, &mut index, root.as_fd(), pages)?;
    let captured = encode_tree(&mut ctx, index, None)?;
    Ok(CapturedDump {
        tree: captured.tree,
        bytes: captured.bytes,
        files: captured.files,
        read_bytes: captured.read_bytes,
        pages: stats,
        packs,
    })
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
    pages: &mut PageIndex,
) -> Result<(PackStats, BTreeSet<ChunkName>), CaptureError> {
    let mut packer = PagePacker::new(ctx.key, pages);
    let mut images = Vec::new();
    for name in ctx.page_images.take().unwrap_or_default() {
        images.push(pack_page_image(ctx, &mut packer, root, name)?);
    }
    let mut emit = emitter(ctx.sink);
    let (recipes, stats) = packer
        .finish(&mut emit)
        .map_err(|e| chunking_error(b"", e))?;
    let packs = recipes.iter().flat_map(|r| r.chunks()).collect();
    for (image, recipe) in images.into_iter().zip(recipes) {
        let PackedImage { name, ino, meta } = image;
        let content =
            build_content(ctx.key, recipe, &mut emit).map_err(|e| chunking_error(&name, e))?;
        let kind = Kind::File {
            content,
            link_group: None,
        };
        let leaf = Arc::new(Leaf { ino, meta, kind });
        index.put_leaf(index.root, Name::from(name), leaf);
    }
    Ok((stats, packs))
}

fn pack_page_image(
    ctx: &mut CaptureContext<'_>,
    packer: &mut PagePacker<'_>,
    root: BorrowedFd<'_>,
    name: Vec<u8>,
) -> Result<PackedImage, CaptureError> {
    let fd = sys::open_file(root, &name).map_err(|e| io_error("open", &name, e))?;
    let stat = sys::stat_fd(fd.as_fd()).map_err(|e| io_error("stat", &name, e))?;
    let meta = ctx.read_meta(fd.as_fd(), &stat, &name)?;
    let mut emit = emitter(ctx.sink);
    packer
        .begin_image(&mut emit)
        .map_err(|e| chunking_error(&name, e))?;
    read_parts(fd.as_fd(), &stat, &mut ctx.read_buf, |part| match part {
        FilePart::Hole { len } => packer.push_hole(len, &mut emit),
        FilePart::Data { bytes, .. } => packer.push(bytes, &mut emit),
    })
    .map_err(|e| match e {
        ReadError::Io(e) => io_error("read", &name, e),
        ReadError::Consumer(e) => chunking_error(&name, e),
        ReadError::Truncated => CaptureError::Changed {
            path: display_path(&name),
        },
    })?;
    ctx.read_bytes += stat.size;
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
