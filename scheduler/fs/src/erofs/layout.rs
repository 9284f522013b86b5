//! Decides where each inode lies in an EROFS. The kernel derives the inode number from that place.
//!
//! Checkpoints hold these numbers, so no rule and no constant in this file may ever change. Both
//! forms of an image share one layout: a file has room for whichever form needs more.

use std::ops::Range;

use super::inodes::{Body, ImageTree, Inode};

pub(super) const BLOCK: u64 = 4096;
/// Inodes lie at multiples of this, and are numbered by them.
const SLOT: u64 = 32;
/// The superblock ends here.
pub(super) const FIRST_INODE: u64 = 1152;
const INODE_BYTES: u64 = 64;
pub(super) const XATTR_HEADER_BYTES: usize = 12;
/// Room for the two attributes that send an overlay to a file's content.
const REDIRECT_BYTES: u64 = 84;
/// A file without its content is a row of holes of this size, which take 4 bytes each.
pub(super) const HOLE_BYTES: u64 = 1 << 31;
/// The bytes of a directory entry without its name.
pub(super) const DIR_ENTRY_BYTES: usize = 12;

/// The place of one inode.
#[derive(Debug, Clone, Copy)]
pub(super) struct Place {
    pub(super) offset: u64,
    /// The size that `stat` shows.
    pub(super) size: u64,
    /// The first block of a directory or link that does not fit behind its inode.
    pub(super) block: Option<u64>,
}

impl Place {
    pub(super) fn number(&self) -> u64 {
        self.offset / SLOT
    }
}

pub(super) struct Layout {
    /// In the order of the inodes.
    pub(super) places: Vec<Place>,
    /// The blocks of all metadata. Contents may follow.
    pub(super) blocks: u64,
}

impl Layout {
    pub(super) fn plan(tree: &ImageTree) -> Self {
        let mut places = Vec::with_capacity(tree.inodes.len());
        let (mut end, mut own_blocks) = (FIRST_INODE, 0);
        for inode in &tree.inodes {
            let size = measure_size(tree, inode);
            let (mut room, mut block) = (measure_head(inode), None);
            match inode.body {
                Body::Content(_) => room += REDIRECT_BYTES + 4 * size.div_ceil(HOLE_BYTES),
                _ if room + size <= BLOCK => room += size,
                _ => {
                    block = Some(own_blocks);
                    own_blocks += size.div_ceil(BLOCK);
                }
            }
            // The kernel refuses bytes behind an inode that cross into the next block.
            let mut offset = end.next_multiple_of(SLOT);
            if offset % BLOCK + room > BLOCK {
                offset = offset.next_multiple_of(BLOCK);
            }
            end = offset + room;
            places.push(Place {
                offset,
                size,
                block,
            });
        }
        let inode_blocks = end.div_ceil(BLOCK);
        for block in places.iter_mut().filter_map(|place| place.block.as_mut()) {
            *block += inode_blocks;
        }
        Self {
            places,
            blocks: inode_blocks + own_blocks,
        }
    }
}

/// Returns the bytes of an EROFS without its contents.
pub fn measure_metadata(tree: &ImageTree) -> u64 {
    Layout::plan(tree).blocks * BLOCK
}

/// Returns the bytes of an inode with its own attributes.
fn measure_head(inode: &Inode) -> u64 {
    if inode.xattrs.is_empty() && !matches!(inode.body, Body::Content(_)) {
        return INODE_BYTES;
    }
    INODE_BYTES + (XATTR_HEADER_BYTES + inode.xattrs.len()) as u64
}

fn measure_size(tree: &ImageTree, inode: &Inode) -> u64 {
    match &inode.body {
        Body::Dir(names) => {
            let blocks = split_into_blocks(names);
            let last = blocks.last().cloned().unwrap_or_default();
            let last: u64 = names[last].iter().map(|(n, _)| measure_entry(n)).sum();
            (blocks.len() as u64 - 1) * BLOCK + last
        }
        Body::Bytes(bytes) => bytes.len() as u64,
        Body::Content(index) => tree.contents()[*index].content.len(),
        Body::Special(_) => 0,
    }
}

fn measure_entry(name: &[u8]) -> u64 {
    (DIR_ENTRY_BYTES + name.len()) as u64
}

/// Returns which entries of a directory lie in each of its blocks.
pub(super) fn split_into_blocks(names: &[(Vec<u8>, usize)]) -> Vec<Range<usize>> {
    let (mut blocks, mut first, mut used) = (Vec::new(), 0, 0);
    for (index, (name, _)) in names.iter().enumerate() {
        if used + measure_entry(name) > BLOCK {
            blocks.push(first..index);
            (first, used) = (index, 0);
        }
        used += measure_entry(name);
    }
    blocks.push(first..names.len());
    blocks
}
