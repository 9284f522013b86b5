//! The mounts of a mount table, in a form that can be compared between readings. They become
//! `Environment::mounts`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use tidepool_scheduler_core::mountinfo::{self, Mount, unescape};

use super::entries::{MAX_ENTRIES, shorten};

/// Parses a `mountinfo` table. Drops the numbers that differ between readings, and also the
/// propagation tags and superblock options.
pub(super) fn parse_mounts(table: &[u8]) -> io::Result<BTreeSet<String>> {
    let mut counts = BTreeMap::new();
    for mount in mountinfo::parse(table).map(describe_mount).map(shorten) {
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

fn describe_mount(mount: Mount<'_>) -> String {
    let fields = [
        mount.point,
        mount.root,
        mount.kind,
        mount.source,
        mount.options,
    ];
    let [point, root, kind, source, options] =
        fields.map(|field| String::from_utf8_lossy(&unescape(field)).into_owned());
    format!("{point} ({root} of {kind} {source}, {options})")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_is_parsed_without_its_numbers() {
        let parse_mount = |line: &[u8]| mountinfo::parse(line).next().map(describe_mount);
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
