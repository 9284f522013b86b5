//! The fixed parts of a disk: superblock, group descriptors and bitmaps. `layout.rs` encodes them
//! last. The names in comments are those of the kernel's `fs/ext4/ext4.h`.
//!
//! They lie at the start in that order, and the inode tables of all groups follow. So the rest of
//! the disk is one range.

use super::blocks::{BLOCK, BLOCK_BYTES, Run, Runs, put, put16, put32};
use super::directories::{HALF_MD4, HASH_SEED};

pub(super) const INODE_BYTES: usize = 256;
/// The bytes of an inode's fields beyond the first 128.
pub(super) const EXTRA_INODE_BYTES: u16 = 32;
pub(super) const ROOT: u32 = 2;
/// Lower numbers belong to ext4 itself.
pub(super) const LOST_AND_FOUND: u32 = 11;
const INODES_PER_BLOCK: u64 = (BLOCK / INODE_BYTES) as u64;
const GROUP_BLOCKS: u64 = 8 * BLOCK_BYTES;
const DESCRIPTOR_BYTES: usize = 32;
const BYTES_PER_INODE: u64 = 8192;
/// Block numbers have 32 bits.
const SIZES: std::ops::RangeInclusive<u64> = 1 << 20..=15 << 40;
const UUID: &[u8; 16] = b"tidepool sandbox";

/// `ext_attr`, `dir_index`, and `sparse_super2` for a disk without copies of its superblock.
const COMPATIBLE_FEATURES: u32 = 0x8 | 0x20 | 0x200;
/// `filetype`, `extent`, `flex_bg`.
const INCOMPATIBLE_FEATURES: u32 = 0x2 | 0x40 | 0x200;
/// `sparse_super`, `large_file`, `huge_file`, `uninit_bg`, `dir_nlink`, `extra_isize`.
const READ_ONLY_FEATURES: u32 = 0x1 | 0x2 | 0x8 | 0x10 | 0x20 | 0x40;

// The flags of a group.
const NO_INODE_BITMAP: u16 = 1;
const NO_BLOCK_BITMAP: u16 = 2;
const ZEROED_TABLE: u16 = 4;

/// The division of a disk into groups.
#[derive(Debug, Clone, Copy)]
pub struct Geometry {
    pub(super) blocks: u64,
    groups: u64,
    inodes_per_group: u64,
}

/// An inode in use.
#[derive(Clone, Copy)]
pub(super) struct UsedInode {
    pub(super) number: u32,
    pub(super) is_dir: bool,
}

impl Geometry {
    /// Divides a disk of `size` bytes. Returns `None` unless that is 1 MiB to 15 TiB.
    ///
    /// It has the inodes that `mkfs.ext4` gave the disks of earlier releases, so all numbers fit.
    pub fn new(size: u64) -> Option<Self> {
        if !SIZES.contains(&size) {
            return None;
        }
        let spare = size.div_ceil(GROUP_BLOCKS * BLOCK_BYTES).max(8) * INODES_PER_BLOCK;
        let inodes = size / BYTES_PER_INODE + spare;
        let divide = |blocks: u64| {
            let groups = blocks.div_ceil(GROUP_BLOCKS);
            let inodes_per_group = inodes.div_ceil(groups).next_multiple_of(INODES_PER_BLOCK);
            Self {
                blocks,
                groups,
                inodes_per_group,
            }
        };
        let whole = divide(size / BLOCK_BYTES);
        // `mkfs.ext4` drops a last group with less than 50 blocks beyond its bitmaps and table.
        let rest = whole.blocks % GROUP_BLOCKS;
        let is_dropped = rest < whole.inodes_per_group / INODES_PER_BLOCK + 52;
        Some(divide(whole.blocks - if is_dropped { rest } else { 0 }))
    }

    pub fn count_inodes(&self) -> u64 {
        self.groups * self.inodes_per_group
    }

    fn find_block_bitmap(&self, group: u64) -> u64 {
        1 + (self.groups * DESCRIPTOR_BYTES as u64).div_ceil(BLOCK_BYTES) + group
    }

    fn find_inode_bitmap(&self, group: u64) -> u64 {
        self.find_block_bitmap(self.groups) + group
    }

    fn find_table(&self, group: u64) -> u64 {
        self.find_inode_bitmap(self.groups) + group * self.inodes_per_group / INODES_PER_BLOCK
    }

    pub(super) fn find_first_free_block(&self) -> u64 {
        self.find_table(self.groups)
    }

    /// Returns the position of an inode, in bytes.
    pub(super) fn find_inode(&self, number: u32) -> u64 {
        self.find_table(0) * BLOCK_BYTES + u64::from(number - 1) * INODE_BYTES as u64
    }

    /// Encodes the fixed parts of a disk that uses its first blocks, and these sorted inodes.
    pub(super) fn encode(&self, used_blocks: u64, inodes: &[UsedInode]) -> Vec<Run> {
        let (mut block_bitmaps, mut inode_bitmaps) = (Runs::default(), Runs::default());
        let mut descriptors = vec![0; self.groups as usize * DESCRIPTOR_BYTES];
        let mut rest = inodes;
        for (group, descriptor) in (0..).zip(descriptors.as_chunks_mut::<DESCRIPTOR_BYTES>().0) {
            let first = group * self.inodes_per_group + 1;
            let place = |inode: &UsedInode| u64::from(inode.number) - first;
            let own;
            (own, rest) = rest.split_at(rest.partition_point(|i| place(i) < self.inodes_per_group));
            let blocks = (self.blocks - group * GROUP_BLOCKS).min(GROUP_BLOCKS);
            let used = used_blocks.saturating_sub(group * GROUP_BLOCKS).min(blocks);
            let mut flags = ZEROED_TABLE;
            if used == 0 && group + 1 < self.groups {
                flags |= NO_BLOCK_BITMAP;
            } else {
                let bitmap = block_bitmaps.edit_block(self.find_block_bitmap(group));
                set_bits(bitmap, 0, used);
                set_bits(bitmap, blocks, GROUP_BLOCKS);
            }
            if own.is_empty() {
                flags |= NO_INODE_BITMAP;
            } else {
                let bitmap = inode_bitmaps.edit_block(self.find_inode_bitmap(group));
                own.iter()
                    .map(place)
                    .for_each(|bit| set_bits(bitmap, bit, bit + 1));
                set_bits(bitmap, self.inodes_per_group, GROUP_BLOCKS);
            }
            let dirs = own.iter().filter(|inode| inode.is_dir).count();
            let free_inodes = self.inodes_per_group - own.len() as u64;
            let never_used = self.inodes_per_group - own.last().map_or(0, |last| place(last) + 1);
            put32(descriptor, 0, self.find_block_bitmap(group) as u32);
            put32(descriptor, 4, self.find_inode_bitmap(group) as u32);
            put32(descriptor, 8, self.find_table(group) as u32);
            put16(descriptor, 12, (blocks - used) as u16);
            put16(descriptor, 14, free_inodes as u16);
            put16(descriptor, 16, dirs as u16);
            put16(descriptor, 18, flags);
            put16(descriptor, 28, never_used as u16);
            let checksum = crc16(&[UUID, &(group as u32).to_le_bytes(), &descriptor[..30]]);
            put16(descriptor, 30, checksum);
        }
        let mut head = Run::new(0);
        head.append(&self.encode_first_block(used_blocks, inodes.len() as u64));
        head.append(&descriptors);
        Vec::from_iter(
            [head]
                .into_iter()
                .chain(block_bitmaps.0)
                .chain(inode_bitmaps.0),
        )
    }

    fn encode_first_block(&self, used_blocks: u64, used_inodes: u64) -> [u8; BLOCK] {
        let mut block = [0; BLOCK];
        let superblock = &mut block[1024..];
        for (at, value) in [
            (0, self.count_inodes()),
            (4, self.blocks),
            (12, self.blocks - used_blocks),
            (16, self.count_inodes() - used_inodes),
            (24, 2), // s_log_block_size
            (28, 2), // s_log_cluster_size
            (32, GROUP_BLOCKS),
            (36, GROUP_BLOCKS),
            (40, self.inodes_per_group),
            (76, 1), // s_rev_level
            (84, LOST_AND_FOUND.into()),
            (92, COMPATIBLE_FEATURES.into()),
            (96, INCOMPATIBLE_FEATURES.into()),
            (100, READ_ONLY_FEATURES.into()),
            (252, HALF_MD4.into()),
            (256, 0xc), // s_default_mount_opts: user_xattr, acl
            (352, 2),   // s_flags: names are hashed as unsigned bytes
            (372, 4),   // s_log_groups_per_flex
            (584, self.find_first_free_block()),
        ] {
            put32(superblock, at, value as u32);
        }
        for (at, value) in [
            (54, u16::MAX), // s_max_mnt_count
            (56, 0xef53),   // s_magic
            (58, 1),        // s_state: clean
            (60, 1),        // s_errors: continue
            (88, INODE_BYTES as u16),
            (348, EXTRA_INODE_BYTES),
            (350, EXTRA_INODE_BYTES),
        ] {
            put16(superblock, at, value);
        }
        put(superblock, 104, UUID);
        put(superblock, 236, HASH_SEED);
        block
    }
}

fn set_bits(bitmap: &mut [u8], mut first: u64, end: u64) {
    while first < end {
        let count = (8 - first % 8).min(end - first);
        bitmap[(first / 8) as usize] |= (u8::MAX >> (8 - count)) << (first % 8);
        first += count;
    }
}

fn crc16(parts: &[&[u8]]) -> u16 {
    let shift = |crc: u16, _| (crc >> 1) ^ ((crc & 1) * 0xa001);
    let add = |crc: u16, byte: &u8| (0..8).fold(crc ^ u16::from(*byte), shift);
    parts.iter().copied().flatten().fold(u16::MAX, add)
}
