//! Parses the mount table in `/proc/PID/mountinfo`. It takes bytes, because any user of a machine
//! may have a mount point whose name is not UTF-8.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

/// One line of the table. Its fields still have the kernel's escapes.
#[derive(Debug, Clone, Copy)]
pub struct Mount<'a> {
    pub id: &'a [u8],
    /// The id of the mount on which this one lies.
    pub parent: &'a [u8],
    /// `MAJOR:MINOR`.
    pub device: &'a [u8],
    /// The directory of the file system that is mounted.
    pub root: &'a [u8],
    pub point: &'a [u8],
    pub options: &'a [u8],
    /// The tags of its propagation, such as `shared:1`, with spaces between them.
    tags: &'a [u8],
    /// The type of the file system.
    pub kind: &'a [u8],
    pub source: &'a [u8],
    /// The options of the file system, with commas between them.
    pub super_options: &'a [u8],
}

/// Yields the mounts of a table, oldest first. Skips lines of another form.
pub fn parse(table: &[u8]) -> impl Iterator<Item = Mount<'_>> {
    table.split(|byte| *byte == b'\n').filter_map(parse_line)
}

fn parse_line(line: &[u8]) -> Option<Mount<'_>> {
    // No field before the dash is a dash, or has a space.
    let dash = line.windows(3).position(|bytes| bytes == b" - ")?;
    let mut left = line[..dash].splitn(7, |byte| *byte == b' ');
    let mut right = line[dash + 3..].splitn(3, |byte| *byte == b' ');
    Some(Mount {
        id: left.next()?,
        parent: left.next()?,
        device: left.next()?,
        root: left.next()?,
        point: left.next()?,
        options: left.next()?,
        tags: left.next().unwrap_or_default(),
        kind: right.next()?,
        source: right.next()?,
        super_options: right.next().unwrap_or_default(),
    })
}

impl<'a> Mount<'a> {
    /// Returns the mount point.
    pub fn path(&self) -> PathBuf {
        OsString::from_vec(unescape(self.point)).into()
    }

    /// Returns the tag that it has in common with all mounts that share its changes.
    pub fn peer_group(&self) -> Option<&'a [u8]> {
        let mut tags = self.tags.split(|byte| *byte == b' ');
        tags.find(|tag| tag.starts_with(b"shared:"))
    }
}

/// Decodes the kernel's octal escapes (`\040` for a space).
pub fn unescape(field: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(field.len());
    let mut rest = field;
    while let Some((&b, tail)) = rest.split_first() {
        let digits = tail
            .get(..3)
            .filter(|d| b == b'\\' && d.iter().all(|c| (b'0'..=b'7').contains(c)));
        match digits {
            Some(d) => {
                let value = d.iter().fold(0u32, |v, c| v * 8 + u32::from(c - b'0'));
                out.push(value as u8);
                rest = &tail[3..];
            }
            None => {
                out.push(b);
                rest = tail;
            }
        }
    }
    out
}
