//! The map from ranges of a disk to the contents of files. `layout.rs` builds it, and
//! `base_file.rs` keeps it.

use std::ops::Range;

use tidepool_proto::ChunkName;
use tidepool_proto::recipe::{Recipe, Segment};

use super::blocks::{BLOCK_BYTES, put};
use super::inodes::Extent;
use crate::chunks::{ChunkSource, LoadedChunks, SourceError};

/// Consecutive bytes of one file.
#[derive(Clone, Copy)]
pub(super) struct Slice {
    /// Their position on the disk.
    pub(super) at: u64,
    pub(super) len: u32,
    pub(super) inode: u32,
    /// `None` for a file that lay inside its tree node.
    pub(super) chunk: Option<ChunkName>,
    /// Their position in the chunk, or among the bytes of all such files.
    pub(super) offset: u64,
}

impl Slice {
    pub(super) fn end(&self) -> u64 {
        self.at + u64::from(self.len)
    }
}

pub(crate) struct ContentMap {
    /// The blocks that contents take.
    pub(super) blocks: Range<u64>,
    /// Sorted by their position.
    pub(super) slices: Vec<Slice>,
    pub(super) inline: Vec<u8>,
}

impl ContentMap {
    pub(crate) fn new(first_block: u64) -> Self {
        Self {
            blocks: first_block..first_block,
            slices: Vec::new(),
            inline: Vec::new(),
        }
    }

    pub(super) fn place_bytes(&mut self, inode: u32, bytes: &[u8]) -> Vec<Extent> {
        let (mut extents, len) = (Vec::new(), bytes.len() as u32);
        if len > 0 {
            let (at, offset) = (
                self.allocate(&mut extents, 0, len),
                self.inline.len() as u64,
            );
            self.slices.push(Slice {
                at,
                len,
                inode,
                chunk: None,
                offset,
            });
            self.inline.extend_from_slice(bytes);
        }
        extents
    }

    pub(super) fn place_recipe(&mut self, inode: u32, recipe: &Recipe) -> Vec<Extent> {
        let (mut extents, mut position) = (Vec::with_capacity(1), 0);
        for segment in &recipe.segments {
            if let Segment::Data { chunk, offset, len } = *segment {
                let at = self.allocate(&mut extents, position, len);
                self.slices.push(Slice {
                    at,
                    len,
                    inode,
                    chunk: Some(chunk),
                    offset: offset.into(),
                });
            }
            position += segment.len();
        }
        extents
    }

    /// Adds a file of an image, which lies at `at` with its holes. Files come in their order.
    pub(crate) fn add_recipe(&mut self, mut at: u64, recipe: &Recipe) {
        for segment in &recipe.segments {
            if let Segment::Data { chunk, offset, len } = *segment {
                self.add_slice(at, len, Some(chunk), offset.into());
            }
            at += segment.len();
        }
    }

    /// As [`Self::add_recipe`], for a file that lay inside its tree node.
    pub(crate) fn add_bytes(&mut self, at: u64, bytes: &[u8]) {
        self.add_slice(at, bytes.len() as u32, None, self.inline.len() as u64);
        self.inline.extend_from_slice(bytes);
    }

    fn add_slice(&mut self, at: u64, len: u32, chunk: Option<ChunkName>, offset: u64) {
        self.slices.push(Slice {
            at,
            len,
            inode: 0,
            chunk,
            offset,
        });
    }

    /// Extends a file's extents over its next bytes. Returns their position on the disk.
    fn allocate(&mut self, extents: &mut Vec<Extent>, position: u64, len: u32) -> u64 {
        let (in_file, on_disk) = (position / BLOCK_BYTES, self.blocks.end);
        let adjacent = extents.pop_if(|last| last.in_file + last.blocks >= in_file);
        let mut extent = adjacent.unwrap_or(Extent {
            in_file,
            on_disk,
            blocks: 0,
            is_unwritten: false,
        });
        extent.blocks = (position + u64::from(len)).div_ceil(BLOCK_BYTES) - extent.in_file;
        self.blocks.end = extent.on_disk + extent.blocks;
        extents.push(extent);
        extent.on_disk * BLOCK_BYTES + (position - extent.in_file * BLOCK_BYTES)
    }
}

/// Fetches the bytes of a range of the disk, given the slices that overlap it.
pub(super) fn assemble(
    range: Range<u64>,
    slices: &[Slice],
    inline: &[u8],
    source: &mut dyn ChunkSource,
) -> Result<Vec<u8>, SourceError> {
    let chunks = LoadedChunks::load(source, slices.iter().filter_map(|s| s.chunk).collect())?;
    join_slices(range, slices, inline, &chunks)
}

/// As [`assemble`], with chunks that are here already.
pub(super) fn join_slices(
    range: Range<u64>,
    slices: &[Slice],
    inline: &[u8],
    chunks: &LoadedChunks,
) -> Result<Vec<u8>, SourceError> {
    let mut bytes = vec![0; (range.end - range.start) as usize];
    for slice in slices {
        let part = slice.offset as usize..slice.offset as usize + slice.len as usize;
        let whole = match slice.chunk {
            None => &inline[part],
            Some(name) => {
                let found = chunks.find(&name).and_then(|plain| plain.get(part));
                found.ok_or_else(|| SourceError::Damaged {
                    name,
                    reason: "it is shorter than a recipe says".into(),
                })?
            }
        };
        let (start, end) = (slice.at.max(range.start), slice.end().min(range.end));
        let inside = &whole[(start - slice.at) as usize..(end - slice.at) as usize];
        put(&mut bytes, (start - range.start) as usize, inside);
    }
    Ok(bytes)
}
