//! Encodes the blocks of a directory, for `layout.rs`. One of several blocks gets a hash tree.
//!
//! The kernel lists both kinds in the order of hashes, and a position in a listing is a hash.

use super::blocks::{BLOCK, get32, put, put16, put32};

/// Never change it: saved processes hold positions that depend on it.
pub(super) const HASH_SEED: &[u8; 16] = b"tidepool listing";
pub(super) const HALF_MD4: u8 = 1;
/// The start of the table in the root of a hash tree, and in its other nodes.
const ROOT_TABLE: usize = 32;
const NODE_TABLE: usize = 8;

#[derive(Clone, Copy)]
pub(super) struct DirEntry<'a> {
    pub(super) name: &'a [u8],
    pub(super) inode: u32,
    /// The bits `S_IFMT` of its mode.
    pub(super) file_type: u32,
}

impl<'a> DirEntry<'a> {
    pub(super) fn of_dir(name: &'a [u8], inode: u32) -> Self {
        let file_type = libc::S_IFDIR;
        Self {
            name,
            inode,
            file_type,
        }
    }

    fn len(&self) -> usize {
        8 + self.name.len().next_multiple_of(4)
    }

    fn encode_type(&self) -> u8 {
        match self.file_type {
            libc::S_IFREG => 1,
            libc::S_IFDIR => 2,
            libc::S_IFCHR => 3,
            libc::S_IFBLK => 4,
            libc::S_IFIFO => 5,
            libc::S_IFSOCK => 6,
            _ => 7,
        }
    }
}

/// A block of a hash tree, with the lowest hash below it.
struct Branch {
    hash: u32,
    block: u32,
}

pub(super) fn encode_dir(
    own: u32,
    parent: u32,
    entries: &[DirEntry<'_>],
) -> Result<Vec<u8>, String> {
    let dots = [DirEntry::of_dir(b".", own), DirEntry::of_dir(b"..", parent)];
    let mut bytes = Vec::new();
    if dots.iter().chain(entries).map(DirEntry::len).sum::<usize>() <= BLOCK {
        append_block(&mut bytes, dots.iter().chain(entries));
        return Ok(bytes);
    }
    append_block(&mut bytes, dots.iter());
    let mut branches = append_leaves(&mut bytes, entries);
    let has_nodes = branches.len() > count_slots(ROOT_TABLE);
    if has_nodes {
        let append_node = |below: &[Branch]| {
            let (at, hash) = (bytes.len(), below[0].hash);
            append_block(&mut bytes, [].iter());
            write_table(&mut bytes[at..], NODE_TABLE, below);
            let block = (at / BLOCK) as u32;
            Branch { hash, block }
        };
        branches = Vec::from_iter(branches.chunks(count_slots(NODE_TABLE)).map(append_node));
    }
    if branches.len() > count_slots(ROOT_TABLE) {
        return Err("too many names for one directory".into());
    }
    // `dx_root_info`: the hash function, its own length, and the levels of nodes.
    put(&mut bytes, 28, &[HALF_MD4, 8, has_nodes.into()]);
    write_table(&mut bytes, ROOT_TABLE, &branches);
    Ok(bytes)
}

fn append_leaves(bytes: &mut Vec<u8>, entries: &[DirEntry<'_>]) -> Vec<Branch> {
    let mut hashed = Vec::from_iter(entries.iter().map(|entry| (hash_name(entry.name), entry)));
    hashed.sort_by_key(|(hash, _)| *hash);
    let (mut leaves, mut first) = (Vec::new(), 0);
    while let Some((hash, _)) = hashed.get(first) {
        // The lowest bit sends a lookup on from the block before, which ends with the same hash.
        let continues = first > 0 && hashed[first - 1].0 == *hash;
        leaves.push(Branch {
            hash: hash | u32::from(continues),
            block: (bytes.len() / BLOCK) as u32,
        });
        first += append_block(bytes, hashed[first..].iter().map(|(_, entry)| *entry));
    }
    leaves
}

/// Appends a block with as many entries as fit, and counts them.
fn append_block<'a>(bytes: &mut Vec<u8>, entries: impl Iterator<Item = &'a DirEntry<'a>>) -> usize {
    let (mut block, mut last, mut at, mut count) = ([0; BLOCK], 0, 0, 0);
    for entry in entries {
        if at + entry.len() > BLOCK {
            break;
        }
        put32(&mut block, at, entry.inode);
        put16(&mut block, at + 4, entry.len() as u16);
        put(
            &mut block,
            at + 6,
            &[entry.name.len() as u8, entry.encode_type()],
        );
        put(&mut block, at + 8, entry.name);
        (last, at, count) = (at, at + entry.len(), count + 1);
    }
    // The last entry reaches to the end.
    put16(&mut block, last + 4, (BLOCK - last) as u16);
    bytes.extend_from_slice(&block);
    count
}

fn count_slots(table: usize) -> usize {
    (BLOCK - table) / 8
}

fn write_table(block: &mut [u8], table: usize, branches: &[Branch]) {
    for (slot, branch) in branches.iter().enumerate() {
        put32(block, table + 8 * slot, branch.hash);
        put32(block, table + 8 * slot + 4, branch.block);
    }
    // These take the place of the first hash.
    put16(block, table, count_slots(table) as u16);
    put16(block, table + 2, branches.len() as u16);
}

/// Computes ext4's `half_md4` of a name.
fn hash_name(name: &[u8]) -> u32 {
    let mut state: [u32; 4] = std::array::from_fn(|word| get32(HASH_SEED, 4 * word));
    for start in (0..name.len()).step_by(32) {
        let rest = &name[start..];
        let mut words = [u32::from_le_bytes([rest.len() as u8; 4]); 8];
        for (at, byte) in rest.iter().take(32).enumerate() {
            words[at / 4] = words[at / 4] << 8 | u32::from(*byte);
        }
        mix_words(&mut state, &words);
    }
    // The highest even number means the end of a listing.
    (state[1] & !1).min(0xffff_fffc)
}

/// Runs the three rounds of MD4 over eight words instead of sixteen.
fn mix_words(state: &mut [u32; 4], words: &[u32; 8]) {
    const ROUNDS: [(u32, [usize; 8], [u32; 4]); 3] = [
        (0, [0, 1, 2, 3, 4, 5, 6, 7], [3, 7, 11, 19]),
        (0x5a82_7999, [1, 3, 5, 7, 0, 2, 4, 6], [3, 5, 9, 13]),
        (0x6ed9_eba1, [3, 7, 2, 6, 1, 5, 0, 4], [3, 9, 11, 15]),
    ];
    let [mut a, mut b, mut c, mut d] = *state;
    for (round, (constant, order, shifts)) in ROUNDS.iter().enumerate() {
        for (step, word) in order.iter().enumerate() {
            let mixed = match round {
                0 => (b & c) | (!b & d),
                1 => (b & c) | (b & d) | (c & d),
                _ => b ^ c ^ d,
            };
            let sum = a.wrapping_add(mixed).wrapping_add(words[*word]);
            let new = sum.wrapping_add(*constant).rotate_left(shifts[step % 4]);
            (a, b, c, d) = (d, new, b, c);
        }
    }
    for (word, added) in state.iter_mut().zip([a, b, c, d]) {
        *word = word.wrapping_add(added);
    }
}
