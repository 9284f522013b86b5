//! Encodes extended attributes, for `inodes.rs`: at the end of their inode, and in one block.

use std::borrow::Cow;

use tidepool_proto::tree::Meta;

use super::blocks::{BLOCK, get32, put, put16, put32};
use crate::capture::{ORIGIN_XATTR, TreeKind, keeps_xattr};
use crate::overlay_flags::FLAGS_XATTR;

const MAGIC: u32 = 0xea02_0000;
const BLOCK_HEADER: usize = 32;
/// A list of entries ends with so many zeros.
const END_MARK: usize = 4;
/// The prefixes of names, with ext4's numbers for them.
const PREFIXES: [(&[u8], u8); 6] = [
    (b"user.", 1),
    (b"system.posix_acl_access", ACLS[0]),
    (b"system.posix_acl_default", ACLS[1]),
    (b"trusted.", 4),
    (b"security.", 6),
    (b"gnu.", 10),
];
const ACLS: [u8; 2] = [2, 3];
/// Makes the overlay list the entries of a directory with the numbers of their originals.
const IMPURE_XATTR: &[u8] = b"trusted.overlay.impure";

pub(super) struct Attribute<'a> {
    prefix: u8,
    name: &'a [u8],
    value: Cow<'a, [u8]>,
}

impl<'a> Attribute<'a> {
    fn new(name: &'a [u8], value: &'a [u8]) -> Option<Self> {
        let split = |(text, prefix): &(&[u8], u8)| Some((*prefix, name.strip_prefix(*text)?));
        let (prefix, name) = PREFIXES.iter().find_map(split)?;
        let is_acl = ACLS.contains(&prefix);
        let value = if is_acl {
            shorten_acl(value)?.into()
        } else {
            value.into()
        };
        (name.is_empty() == is_acl).then_some(Self {
            prefix,
            name,
            value,
        })
    }

    fn entry_len(&self) -> usize {
        16 + self.name.len().next_multiple_of(4)
    }

    fn len(&self) -> usize {
        self.entry_len() + self.value.len().next_multiple_of(4)
    }
}

/// Returns the overlay's mark of an entry that it has copied from the image.
pub(super) fn find_origin(meta: &Meta) -> Option<&[u8]> {
    let origin = &meta.identity.as_ref()?.origin;
    (!origin.is_empty() || meta.times()?.is_copied_dir).then_some(origin)
}

/// Lists an inode's attributes, with those of the overlay. A directory is *impure* if one of its
/// entries has an origin. `flags` is the value of the overlay's attribute for flags, or empty.
pub(super) fn list_attributes<'a>(
    meta: &'a Meta,
    is_impure: bool,
    flags: &'a [u8],
) -> Result<Vec<Attribute<'a>>, String> {
    let mut all = Vec::new();
    for (name, value) in &meta.xattrs {
        // A file with `metacopy` has its data in a lower layer.
        let is_allowed = keeps_xattr(TreeKind::Upper, name) && name != b"trusted.overlay.metacopy";
        let refuse = || format!("the extended attribute {}", String::from_utf8_lossy(name));
        all.push(
            Attribute::new(name, value)
                .filter(|_| is_allowed)
                .ok_or_else(refuse)?,
        );
    }
    all.extend(find_origin(meta).and_then(|origin| Attribute::new(ORIGIN_XATTR, origin)));
    if is_impure {
        all.extend(Attribute::new(IMPURE_XATTR, b"y"));
    }
    if !flags.is_empty() {
        all.extend(Attribute::new(FLAGS_XATTR, flags));
    }
    all.sort_by_key(|attribute| (attribute.prefix, attribute.name.len(), attribute.name));
    Ok(all)
}

/// Converts an ACL to its form on disk, in which only entries for a named user or group have an id.
fn shorten_acl(acl: &[u8]) -> Option<Vec<u8>> {
    let (entries, rest) = acl.strip_prefix(&[2, 0, 0, 0])?.as_chunks::<8>();
    let mut short = vec![1, 0, 0, 0];
    for entry in entries {
        match u16::from_le_bytes([entry[0], entry[1]]) {
            0x02 | 0x08 => short.extend(entry),
            0x01 | 0x04 | 0x10 | 0x20 => short.extend(&entry[..4]),
            _ => return None,
        }
    }
    rest.is_empty().then_some(short)
}

/// Writes attributes into the `tail` of an inode. Returns a block with those that do not fit,
/// whose count of references is 0.
pub(super) fn write_attributes(
    all: &[Attribute<'_>],
    tail: &mut [u8],
) -> Result<Option<Vec<u8>>, String> {
    if all.is_empty() {
        return Ok(None);
    }
    let (magic, area) = tail.split_at_mut(4);
    let inside = choose_fullest(all, area.len() - END_MARK);
    put32(magic, 0, MAGIC);
    write_entries(area, 0, inside.iter().map(|at| &all[*at]));
    let outside = (0..all.len()).filter(|at| !inside.contains(at));
    let outside = outside.map(|at| &all[at]);
    match outside.clone().map(Attribute::len).sum::<usize>() {
        0 => Ok(None),
        len if BLOCK_HEADER + len + END_MARK > BLOCK => Err(format!(
            "{len} bytes of extended attributes do not fit one block"
        )),
        _ => {
            let mut block = vec![0; BLOCK];
            let hash = write_entries(&mut block, BLOCK_HEADER, outside);
            put32(&mut block, 0, MAGIC);
            put32(&mut block, 8, 1); // h_blocks
            put32(&mut block, 12, hash);
            Ok(Some(block))
        }
    }
}

/// Chooses the attributes that fill `room` best. So the rest fits its block if it ever did.
fn choose_fullest(all: &[Attribute<'_>], room: usize) -> Vec<usize> {
    let mut by_len = vec![None; room + 1];
    by_len[0] = Some(Vec::new());
    for (at, attribute) in all.iter().enumerate() {
        for len in (attribute.len()..=room).rev() {
            if let (None, Some(others)) = (&by_len[len], &by_len[len - attribute.len()]) {
                by_len[len] = Some([others.as_slice(), &[at]].concat());
            }
        }
    }
    by_len.into_iter().flatten().next_back().unwrap_or_default()
}

/// Writes entries from `at` on, and their values from the end back. Returns the hash of all.
fn write_entries<'a>(
    area: &mut [u8],
    mut at: usize,
    attributes: impl Iterator<Item = &'a Attribute<'a>>,
) -> u32 {
    let (mut end, mut total) = (area.len(), 0u32);
    for attribute in attributes {
        let Attribute {
            prefix,
            name,
            value,
        } = attribute;
        let start = end - value.len().next_multiple_of(4);
        put(area, start, value);
        let hash = name
            .iter()
            .fold(0u32, |hash, byte| hash.rotate_left(5) ^ u32::from(*byte));
        let words = (start..end).step_by(4).map(|word| get32(area, word));
        let hash = words.fold(hash, |hash, word| hash.rotate_left(16) ^ word);
        put(area, at, &[name.len() as u8, *prefix]);
        put16(
            area,
            at + 2,
            if value.is_empty() { 0 } else { start as u16 },
        );
        put32(area, at + 8, value.len() as u32);
        put32(area, at + 12, hash);
        put(area, at + 16, name);
        (at, end, total) = (
            at + attribute.entry_len(),
            start,
            total.rotate_left(16) ^ hash,
        );
    }
    total
}
