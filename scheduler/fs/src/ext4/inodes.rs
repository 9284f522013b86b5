//! Encodes inodes with their trees of extents, for `layout.rs`, and finds those that have changed
//! on a mounted disk.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};

use tidepool_proto::tree::Meta;

use super::attributes::{list_attributes, write_attributes};
use super::blocks::{BLOCK, BLOCK_BYTES, Run, Runs, get32, put, put16, put32};
use super::groups::{EXTRA_INODE_BYTES, Geometry, INODE_BYTES, UsedInode};
use crate::capture::DirtyInode;
use crate::overlay_flags::{XATTR_FLAGS, encode_flags};
use crate::sys::KEPT_FLAGS;

/// The generation of every computed inode. The kernel draws those of new ones.
pub(super) const GENERATION: u32 = 1;
pub(super) const MAX_LINKS: usize = 65_000;
/// An unwritten extent adds this number to its length, so it holds one block less.
const MAX_EXTENT_BLOCKS: u64 = 32_768;
const MAX_ATTRIBUTE_REFERENCES: u32 = 1024;
/// The bytes of an extent, of a pointer to a node, and of a node's header.
const RECORD: usize = 12;
const HAS_HASH_TREE: u32 = 0x1000;
const HAS_EXTENTS: u32 = 0x8_0000;

// Positions in `struct ext4_inode`. A time has two fields.
const BODY: std::ops::Range<usize> = 40..100;
const GENERATION_FIELD: usize = 100;
const ATIME: [usize; 2] = [8, 140];
const CTIME: [usize; 2] = [12, 132];
const MTIME: [usize; 2] = [16, 136];
const BIRTH_TIME: [usize; 2] = [144, 148];

/// Blocks that follow each other in their file and on the disk.
#[derive(Clone, Copy)]
pub(super) struct Extent {
    pub(super) in_file: u64,
    pub(super) on_disk: u64,
    pub(super) blocks: u64,
    /// The blocks are only reserved: the kernel gives zeros for them, and does not read the disk.
    pub(super) is_unwritten: bool,
}

pub(super) struct Inode<'a> {
    pub(super) number: u32,
    pub(super) meta: &'a Meta,
    /// The bits `S_IFMT` of its mode.
    pub(super) file_type: u32,
    pub(super) links: usize,
    pub(super) body: Body<'a>,
}

pub(super) enum Body<'a> {
    File {
        len: u64,
        extents: &'a [Extent],
    },
    Dir {
        blocks: &'a [u8],
        is_impure: bool,
    },
    Symlink(&'a [u8]),
    /// Both numbers are 0 for a fifo or socket.
    Special {
        major: u32,
        minor: u32,
    },
}

pub(super) struct InodeWriter {
    pub(super) tables: Runs,
    /// The blocks of directories, long links, attributes and trees of extents.
    pub(super) blocks: Run,
    pub(super) used: Vec<UsedInode>,
    pub(super) stamps: InodeStamps,
    /// Equal blocks of attributes are shared, as on the disk from which the tree came.
    attribute_blocks: HashMap<Vec<u8>, usize>,
    /// Those blocks with their counts of references. They replace the ones among `blocks`.
    pub(super) attributes: Vec<Run>,
    now: (i64, u32),
    /// Memory for the extents of one inode after the other.
    records: Vec<[u8; RECORD]>,
}

impl InodeWriter {
    pub(super) fn new(geometry: Geometry, first_block: u64, now: (i64, u32)) -> Self {
        let ctimes = Vec::new();
        Self {
            tables: Runs::default(),
            blocks: Run::new(first_block),
            used: Vec::new(),
            stamps: InodeStamps { geometry, ctimes },
            attribute_blocks: HashMap::new(),
            attributes: Vec::new(),
            now,
            records: Vec::new(),
        }
    }

    /// Adds an inode whose number is higher than all before.
    pub(super) fn add(&mut self, inode: &Inode<'_>) -> Result<(), String> {
        let Inode { number, meta, .. } = *inode;
        let is_dir = inode.file_type == libc::S_IFDIR;
        let links = match inode.links {
            links @ ..=MAX_LINKS => links as u16,
            _ if is_dir => 1,
            _ => return Err(format!("more than {MAX_LINKS} hard links")),
        };
        if meta.uid == u32::MAX || meta.gid == u32::MAX {
            return Err("an invalid owner".into());
        }
        let mut raw = [0; INODE_BYTES];
        let (len, mut blocks, flags) = self.write_body(&inode.body, &mut raw[BODY])?;
        let is_impure = matches!(
            inode.body,
            Body::Dir {
                is_impure: true,
                ..
            }
        );
        let tail = &mut raw[128 + usize::from(EXTRA_INODE_BYTES)..];
        let has_flags = is_dir || inode.file_type == libc::S_IFREG;
        let kept_flags = if has_flags {
            meta.flags & KEPT_FLAGS.bits()
        } else {
            0
        };
        // `chattr -i` fails through an overlay if the inode itself has the flag.
        let mut write = |is_impure, in_xattr: u32| {
            tail.fill(0);
            let value = encode_flags(kept_flags & in_xattr);
            let block = write_attributes(&list_attributes(meta, is_impure, &value)?, tail);
            block.map(|block| (block, kept_flags & !in_xattr))
        };
        // If those marks do not fit, the original disk had no space for them either.
        let (block, own_flags) = write(is_impure, XATTR_FLAGS)
            .or_else(|_| write(false, XATTR_FLAGS))
            .or_else(|_| write(false, 0))?;
        if let Some(block) = block {
            put32(&mut raw, 104, self.share_attributes(block) as u32);
            blocks += 1;
        }
        let sectors = blocks * (BLOCK_BYTES / 512);
        put16(&mut raw, 0, (inode.file_type | meta.mode) as u16);
        for (low, high, id) in [(2, 120, meta.uid), (24, 122, meta.gid)] {
            put16(&mut raw, low, id as u16);
            put16(&mut raw, high, (id >> 16) as u16);
        }
        put32(&mut raw, 4, len as u32);
        put32(&mut raw, 108, (len >> 32) as u32);
        put16(&mut raw, 26, links);
        put32(&mut raw, 28, sectors as u32);
        put16(&mut raw, 116, (sectors >> 32) as u16);
        put32(&mut raw, 32, flags | own_flags);
        put32(&mut raw, GENERATION_FIELD, GENERATION);
        put16(&mut raw, 128, EXTRA_INODE_BYTES);
        let (mtime, times) = ((meta.mtime_s, meta.mtime_ns), meta.times());
        put_time(&mut raw, ATIME, self.now);
        put_time(&mut raw, MTIME, mtime);
        put_time(&mut raw, CTIME, times.map_or(mtime, |times| times.changed));
        put_time(
            &mut raw,
            BIRTH_TIME,
            times.map_or(mtime, |times| times.born),
        );

        let at = self.stamps.geometry.find_inode(number);
        put(
            self.tables.edit_block(at / BLOCK_BYTES),
            (at % BLOCK_BYTES) as usize,
            &raw,
        );
        self.stamps
            .ctimes
            .push((number, CTIME.map(|field| get32(&raw, field))));
        self.used.push(UsedInode { number, is_dir });
        Ok(())
    }

    /// Passes on blocks that no later inode changes.
    pub(super) fn pass_finished(&mut self, sink: &mut dyn FnMut(Run)) {
        let tables = &mut self.tables.0;
        tables
            .drain(..tables.len().saturating_sub(1))
            .for_each(&mut *sink);
        let open = tables.iter_mut().chain([&mut self.blocks]);
        open.filter_map(Run::take_finished).for_each(sink);
    }

    /// Returns the inode's length, its count of blocks and its flags.
    fn write_body(&mut self, body: &Body<'_>, field: &mut [u8]) -> Result<(u64, u64, u32), String> {
        match *body {
            Body::File { len, extents } => {
                Ok((len, self.write_extents(extents, field), HAS_EXTENTS))
            }
            Body::Symlink(target) if target.len() < field.len() => {
                put(field, 0, target);
                Ok((target.len() as u64, 0, 0))
            }
            Body::Symlink(target) if target.len() >= BLOCK => {
                Err("a link target is too long".into())
            }
            Body::Symlink(bytes) | Body::Dir { blocks: bytes, .. } => {
                let extent = Extent {
                    in_file: 0,
                    on_disk: self.blocks.append(bytes),
                    blocks: bytes.len().div_ceil(BLOCK) as u64,
                    is_unwritten: false,
                };
                let tree = if extent.blocks > 1 { HAS_HASH_TREE } else { 0 };
                let blocks = self.write_extents(&[extent], field);
                Ok((bytes.len() as u64, blocks, HAS_EXTENTS | tree))
            }
            Body::Special { major, minor } if major < 1 << 12 && minor < 1 << 20 => {
                let at = if major < 256 && minor < 256 { 0 } else { 4 };
                put32(field, at, rustix::fs::makedev(major, minor) as u32);
                Ok((0, 0, 0))
            }
            Body::Special { major, minor } => Err(format!("the device number {major}:{minor}")),
        }
    }

    /// Writes a tree of extents with its root in `field`. Counts its blocks and those of the data.
    fn write_extents(&mut self, extents: &[Extent], field: &mut [u8]) -> u64 {
        let (mut records, before) = (std::mem::take(&mut self.records), self.blocks.end());
        records.clear();
        for extent in extents {
            let (most, mark) = if extent.is_unwritten {
                (MAX_EXTENT_BLOCKS - 1, MAX_EXTENT_BLOCKS)
            } else {
                (MAX_EXTENT_BLOCKS, 0)
            };
            for done in (0..extent.blocks).step_by(most as usize) {
                let mut record = [0; RECORD];
                put32(&mut record, 0, (extent.in_file + done) as u32);
                put16(
                    &mut record,
                    4,
                    (mark + (extent.blocks - done).min(most)) as u16,
                );
                put32(&mut record, 8, (extent.on_disk + done) as u32);
                records.push(record);
            }
        }
        let mut depth = 0;
        while records.len() >= field.len() / RECORD {
            let append_node = |below: &[[u8; RECORD]]| {
                let (mut node, mut pointer) = ([0; BLOCK], [0; RECORD]);
                write_node(&mut node, depth, below);
                put(&mut pointer, 0, &below[0][..4]);
                put32(&mut pointer, 4, self.blocks.append(&node) as u32);
                pointer
            };
            records = Vec::from_iter(records.chunks(BLOCK / RECORD - 1).map(append_node));
            depth += 1;
        }
        write_node(field, depth, &records);
        self.records = records;
        self.blocks.end() - before + extents.iter().map(|extent| extent.blocks).sum::<u64>()
    }

    fn share_attributes(&mut self, bytes: Vec<u8>) -> u64 {
        let known = self.attribute_blocks.remove(&bytes);
        let place = known.unwrap_or_else(|| {
            let mut run = Run::new(self.blocks.append(&bytes));
            run.append(&bytes);
            self.attributes.push(run);
            self.attributes.len() - 1
        });
        let number = self.attributes[place].first;
        let block = &mut self.attributes[place].bytes;
        let references = get32(block, 4) + 1;
        put32(block, 4, references);
        if references < MAX_ATTRIBUTE_REFERENCES {
            self.attribute_blocks.insert(bytes, place);
        }
        number
    }
}

fn write_node(node: &mut [u8], depth: u16, records: &[[u8; RECORD]]) {
    let capacity = node.len() / RECORD - 1;
    put16(node, 0, 0xf30a); // eh_magic
    put16(node, 2, records.len() as u16);
    put16(node, 4, capacity as u16);
    put16(node, 6, depth);
    put(node, RECORD, records.as_flattened());
}

/// The first field has signed seconds. The second has two more bits of them, and the nanoseconds.
fn put_time(raw: &mut [u8], [low, extra]: [usize; 2], (seconds, nanos): (i64, u32)) {
    let earliest = i64::from(i32::MIN);
    let seconds = seconds.clamp(earliest, earliest + (1 << 34) - 1);
    put32(raw, low, seconds as u32);
    put32(raw, extra, nanos << 2 | ((seconds - earliest) >> 32) as u32);
}

/// The change time with which each inode of a disk began.
pub struct InodeStamps {
    geometry: Geometry,
    /// Sorted by number.
    ctimes: Vec<(u32, [u32; 2])>,
}

impl InodeStamps {
    /// Finds the computed inodes that have changed, by the tables on the disk's block device. That
    /// needs no sync: a mounted ext4 keeps them in the device's own cache.
    pub fn find_changed(&self, device: &File) -> io::Result<Vec<DirtyInode>> {
        const MAX_GAP: u32 = 64;
        const INODES_PER_READ: u32 = 4096;
        // Reading ahead could wait for contents.
        rustix::fs::fadvise(device, 0, None, rustix::fs::Advice::Random)?;
        let (dev, mut changed, mut table) = (device.metadata()?.rdev(), Vec::new(), Vec::new());
        let is_near =
            |a: u32, b: u32| b - a < MAX_GAP && a / INODES_PER_READ == b / INODES_PER_READ;
        for part in self.ctimes.chunk_by(|a, b| is_near(a.0, b.0)) {
            let (first, last) = (part[0].0, part[part.len() - 1].0);
            table.resize((last - first + 1) as usize * INODE_BYTES, 0);
            device.read_exact_at(&mut table, self.geometry.find_inode(first))?;
            for (number, ctime) in part {
                let raw = &table[(number - first) as usize * INODE_BYTES..];
                if CTIME.map(|field| get32(raw, field)) != *ctime {
                    let (ino, generation) = (u64::from(*number), get32(raw, GENERATION_FIELD));
                    changed.push(DirtyInode {
                        ino,
                        dev,
                        generation,
                    });
                }
            }
        }
        Ok(changed)
    }
}
