//! The mounts of a mount table, in a form that can be compared between readings. They become
//! `Environment::mounts`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use super::entries::{MAX_ENTRIES, shorten};
use crate::processes::procfs::unescape_mount_field;

/// Parses a `mountinfo` table. Drops the numbers that differ between readings, and also the
/// propagation tags and superblock options.
pub(super) fn parse_mounts(table: &[u8]) -> io::Result<BTreeSet<String>> {
    let lines = table.split(|b| *b == b'\n').filter(|l| !l.is_empty());
    let mut counts = BTreeMap::new();
    for mount in lines.filter_map(parse_mount).map(shorten) {
        *counts.entry(mount).or_insert(0u32) += 1;
    }
    // Two equal entries are two mounts, one above the other.
    let found: BTreeSet<String> = counts
        .into_iter()
        .map(|(mount, count)| match count {
            1 => mount,
            _ => format!("{mount} {count} times"),
        })
        .collect();
    match found.len() {
        // A process that has ended has an empty table.
        0 => Err(io::Error::from_raw_os_error(libc::ESRCH)),
        n if n > MAX_ENTRIES => Err(io::Error::other(format!(
            "it has {n} mounts, more than {MAX_ENTRIES}"
        ))),
        _ => Ok(found),
    }
}

fn parse_mount(line: &[u8]) -> Option<String> {
    let text = |field: &[u8]| String::from_utf8_lossy(&unescape_mount_field(field)).into_owned();
    let fields: Vec<&[u8]> = line.split(|b| *b == b' ').collect();
    let dash = fields.iter().position(|f| *f == b"-")?;
    let (root, point, options) = (fields.get(3)?, fields.get(4)?, fields.get(5)?);
    let (kind, source) = (fields.get(dash + 1)?, fields.get(dash + 2)?);
    Some(format!(
        "{} ({} of {} {}, {})",
        text(point),
        text(root),
        text(kind),
        text(source),
        text(options)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_is_parsed_without_its_numbers() {
        let line = br"36 35 98:0 /mnt1 /a\040b rw,noatime master:1 - ext3 /dev/root rw";
        let renumbered = br"99 12 98:0 /mnt1 /a\040b rw,noatime - ext3 /dev/root rw";
        assert_eq!(parse_mount(line), parse_mount(renumbered));
        assert_eq!(
            parse_mount(line).as_deref(),
            Some("/a b (/mnt1 of ext3 /dev/root, rw,noatime)")
        );
        assert_eq!(parse_mount(b"36 35 98:0"), None);
    }
}
