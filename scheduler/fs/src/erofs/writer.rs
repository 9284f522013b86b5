//! Encodes an image in the format of the kernel's `fs/erofs/erofs_fs.h`, at the places that
//! `layout.rs` chose. It uses no feature that Linux 5.15 lacks.

use std::fs::File;
use std::io::{self, BufWriter, Read, Write};
use std::ops::Range;

use super::contents::{ContentTarget, map_contents, write_contents};
use super::inodes::{Body, ImageTree, Inode, TRUSTED, push_xattr};
use super::layout::{
    BLOCK, DIR_ENTRY_BYTES, FIRST_INODE, HOLE_BYTES, Layout, Place, XATTR_HEADER_BYTES,
    split_into_blocks,
};
use crate::chunks::ChunkSource;
use crate::ext4::BaseFile;
use crate::restore::RestoreError;

const MAGIC: u32 = 0xE0F5_E1E2;
const SUPERBLOCK_OFFSET: usize = 1024;
const FEATURE_CHUNKED_FILES: u32 = 4;
/// The block address of a hole.
const NO_BLOCK: u32 = u32::MAX;

/// The place of an inode's data.
#[derive(Clone, Copy)]
enum DataLayout {
    Blocks = 0,
    BehindInode = 2,
    Chunks = 4,
}

/// Writes an image without the contents of its larger files. `file` must be empty.
pub fn write_metadata(tree: &ImageTree, file: &File) -> Result<(), RestoreError> {
    let layout = Layout::plan(tree);
    let encoder = Encoder {
        tree,
        layout: &layout,
        content_blocks: None,
    };
    encoder.write(file, layout.blocks)
}

/// Writes an image with all contents. `file` must be empty.
pub fn write_whole(
    tree: &ImageTree,
    file: &File,
    source: &mut dyn ChunkSource,
) -> Result<(), RestoreError> {
    let offsets = write_frame(tree, file)?.0;
    let targets = tree.contents().iter().zip(offsets);
    let targets = targets.map(|(content, offset)| ContentTarget {
        content,
        file,
        offset,
    });
    write_contents(tree, &Vec::from_iter(targets), source)
}

/// Writes the whole form as a base, whose contents can arrive later. `file` must be empty.
pub fn write_base(
    tree: &ImageTree,
    file: File,
    source: &mut dyn ChunkSource,
) -> Result<BaseFile, RestoreError> {
    let (offsets, contents) = write_frame(tree, &file)?;
    let map = map_contents(tree, &offsets, source)?;
    BaseFile::create_for_image(file, contents, &map).map_err(fail_to_write)
}

/// Writes the metadata of the whole form. Returns the offset of each content, and the bytes of all.
fn write_frame(tree: &ImageTree, file: &File) -> Result<(Vec<u64>, Range<u64>), RestoreError> {
    let layout = Layout::plan(tree);
    let (mut blocks, mut content_blocks) = (layout.blocks, Vec::new());
    for content in tree.contents() {
        content_blocks.push(blocks);
        blocks += content.content.len().div_ceil(BLOCK);
    }
    let encoder = Encoder {
        tree,
        layout: &layout,
        content_blocks: Some(&content_blocks),
    };
    encoder.write(file, blocks)?;
    let offsets = content_blocks.iter().map(|block| block * BLOCK).collect();
    Ok((offsets, layout.blocks * BLOCK..blocks * BLOCK))
}

fn fail_to_write(source: io::Error) -> RestoreError {
    let (op, path) = ("write".into(), "the image".into());
    RestoreError::Io { op, path, source }
}

struct Encoder<'a> {
    tree: &'a ImageTree,
    layout: &'a Layout,
    /// The first block of each content, if contents are inside.
    content_blocks: Option<&'a [u64]>,
}

impl Encoder<'_> {
    /// Writes all metadata, and gives the file its size.
    fn write(&self, file: &File, blocks: u64) -> Result<(), RestoreError> {
        let Ok(count) = u32::try_from(blocks) else {
            return Err(RestoreError::Unsupported {
                path: "the image".into(),
                why: "it is larger than 16 TiB".into(),
            });
        };
        let written = self.write_parts(file, count);
        let written = written.and_then(|()| file.set_len(blocks * BLOCK));
        written.map_err(fail_to_write)
    }

    fn write_parts(&self, file: &File, blocks: u32) -> io::Result<()> {
        let mut out = BufWriter::with_capacity(1 << 20, file);
        let mut end = 0;
        let mut put = |offset: u64, bytes: &[u8]| {
            let gap = offset.checked_sub(end).expect("the layout has no overlap");
            io::copy(&mut io::repeat(0).take(gap), &mut out)?;
            end = offset + bytes.len() as u64;
            out.write_all(bytes)
        };
        put(0, &self.encode_superblock(blocks))?;
        let placed = || self.tree.inodes.iter().zip(&self.layout.places);
        for (inode, place) in placed() {
            put(place.offset, &self.encode_inode(inode, place))?;
        }
        for (inode, place) in placed() {
            if let Some(block) = place.block {
                put(block * BLOCK, &self.encode_data(inode))?;
            }
        }
        out.flush()
    }

    fn encode_superblock(&self, blocks: u32) -> Vec<u8> {
        let mut bytes = vec![0; FIRST_INODE as usize];
        let mut set = |offset: usize, value: &[u8]| {
            bytes[SUPERBLOCK_OFFSET + offset..][..value.len()].copy_from_slice(value);
        };
        set(0, &MAGIC.to_le_bytes());
        set(12, &[BLOCK.ilog2() as u8]);
        set(14, &(self.layout.places[0].number() as u16).to_le_bytes());
        set(16, &(self.tree.inodes.len() as u64).to_le_bytes());
        set(36, &blocks.to_le_bytes());
        // An overlay notes this UUID in each file that it copies up.
        let uuid = blake3::derive_key("tidepool v1 UUID of an image", &self.tree.id.0);
        set(48, &uuid[..16]);
        set(80, &FEATURE_CHUNKED_FILES.to_le_bytes());
        bytes
    }

    /// Encodes an inode of the extended kind, followed by its attributes and small data.
    fn encode_inode(&self, inode: &Inode, place: &Place) -> Vec<u8> {
        let mut xattrs = inode.xattrs.clone();
        let (data_layout, address, tail) = match (&inode.body, self.content_blocks, place.block) {
            (Body::Content(index), Some(blocks), _) => {
                (DataLayout::Blocks, blocks[*index] as u32, Vec::new())
            }
            (Body::Content(index), None, _) => {
                let redirect = format!("/{}", self.tree.contents()[*index].name);
                push_xattr(&mut xattrs, TRUSTED, b"overlay.metacopy", b"");
                push_xattr(
                    &mut xattrs,
                    TRUSTED,
                    b"overlay.redirect",
                    redirect.as_bytes(),
                );
                let holes = place.size.div_ceil(HOLE_BYTES) as usize;
                let tail = NO_BLOCK.to_le_bytes().repeat(holes);
                (DataLayout::Chunks, (HOLE_BYTES / BLOCK).ilog2(), tail)
            }
            (Body::Special(device), ..) => (DataLayout::Blocks, *device, Vec::new()),
            _ if place.size == 0 => (DataLayout::Blocks, 0, Vec::new()),
            (.., Some(block)) => (DataLayout::Blocks, block as u32, Vec::new()),
            (.., None) => (DataLayout::BehindInode, NO_BLOCK, self.encode_data(inode)),
        };
        // The header counts as one unit, and each further 4 bytes as another.
        let xattr_units = xattrs.len() / 4 + usize::from(!xattrs.is_empty());
        let meta = &inode.meta;
        let mut bytes = Vec::with_capacity(128 + xattrs.len() + tail.len());
        bytes.extend((1 | (data_layout as u16) << 1).to_le_bytes());
        bytes.extend((xattr_units as u16).to_le_bytes());
        bytes.extend(meta.mode.to_le_bytes());
        bytes.extend(place.size.to_le_bytes());
        for field in [address, place.number() as u32, meta.uid, meta.gid] {
            bytes.extend(field.to_le_bytes());
        }
        bytes.extend(meta.mtime_s.to_le_bytes());
        bytes.extend(meta.mtime_ns.to_le_bytes());
        bytes.extend(inode.links.to_le_bytes());
        bytes.extend([0; 16]);
        if !xattrs.is_empty() {
            bytes.extend([0; XATTR_HEADER_BYTES]);
        }
        bytes.extend_from_slice(&xattrs);
        bytes.extend_from_slice(&tail);
        bytes
    }

    fn encode_data(&self, inode: &Inode) -> Vec<u8> {
        match &inode.body {
            Body::Dir(names) => self.encode_dir(names),
            Body::Bytes(bytes) => bytes.clone(),
            Body::Content(_) | Body::Special(_) => Vec::new(),
        }
    }

    /// Each block of a directory has its entries first, and then their names.
    fn encode_dir(&self, names: &[(Vec<u8>, usize)]) -> Vec<u8> {
        let mut bytes = Vec::new();
        for block in split_into_blocks(names) {
            bytes.resize(bytes.len().next_multiple_of(BLOCK as usize), 0);
            let names = &names[block];
            let mut name_offset = names.len() * DIR_ENTRY_BYTES;
            for (name, inode) in names {
                bytes.extend(self.layout.places[*inode].number().to_le_bytes());
                bytes.extend((name_offset as u16).to_le_bytes());
                bytes.extend([encode_file_type(self.tree.inodes[*inode].meta.mode), 0]);
                name_offset += name.len();
            }
            for (name, _) in names {
                bytes.extend_from_slice(name);
            }
        }
        bytes
    }
}

/// Returns the kernel's number for a type of file in a directory entry.
fn encode_file_type(mode: u32) -> u8 {
    match mode & libc::S_IFMT {
        libc::S_IFREG => 1,
        libc::S_IFDIR => 2,
        libc::S_IFCHR => 3,
        libc::S_IFBLK => 4,
        libc::S_IFIFO => 5,
        libc::S_IFSOCK => 6,
        libc::S_IFLNK => 7,
        _ => 0,
    }
}
