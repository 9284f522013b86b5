//! The flags immutable and append-only in an upper. The overlay keeps them in an attribute there,
//! and a tree has them among its flags. Captures and computed disks convert between the two.

use rustix::fs::IFlags;

pub(crate) const FLAGS_XATTR: &[u8] = b"trusted.overlay.protattr";
/// The flags that the attribute stands for.
pub(crate) const XATTR_FLAGS: u32 = IFlags::APPEND.union(IFlags::IMMUTABLE).bits();
const LETTERS: [(u8, IFlags); 2] = [(b'a', IFlags::APPEND), (b'i', IFlags::IMMUTABLE)];

/// Returns the flags that a value of the attribute stands for.
pub(crate) fn decode_flags(value: &[u8]) -> u32 {
    let named = LETTERS.iter().filter(|(letter, _)| value.contains(letter));
    named.map(|(_, flag)| flag.bits()).sum()
}

/// Returns the value of the attribute for an inode with these flags. Empty if it needs none.
pub(crate) fn encode_flags(flags: u32) -> Vec<u8> {
    let set = LETTERS.iter().filter(|(_, flag)| flags & flag.bits() != 0);
    set.map(|(letter, _)| *letter).collect()
}
