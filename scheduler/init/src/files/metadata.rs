//! The metadata of a file: names and values in its extended attributes, where E2B keeps them.

use rustix::fs::{XattrFlags, fremovexattr, fsetxattr, getxattr, listxattr};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::Path;

const PREFIX: &str = "user.e2b.";
/// ext4 keeps all attributes of a file in one block of this size.
const MAX_BYTES: usize = 4096;

pub(super) type Metadata = BTreeMap<String, String>;

/// Reads the metadata of a file, or of a link's target. Leaves out entries that cannot be read.
pub(super) fn read_metadata(path: &Path) -> Metadata {
    let (mut names, mut value) = ([0_u8; MAX_BYTES], [0_u8; MAX_BYTES]);
    let len = listxattr(path, &mut names[..]).unwrap_or(0);
    let entries = names[..len].split(|b| *b == 0).filter_map(|name| {
        let name = std::str::from_utf8(name).ok()?;
        let key = name.strip_prefix(PREFIX)?.to_owned();
        let len = getxattr(path, name, &mut value[..]).ok()?;
        Some((key, String::from_utf8_lossy(&value[..len]).into_owned()))
    });
    entries.collect()
}

/// Replaces all metadata of a file that is open at `path`.
pub(super) fn replace_metadata(file: &File, path: &Path, new: &Metadata) -> io::Result<()> {
    for key in read_metadata(path).keys() {
        fremovexattr(file, format!("{PREFIX}{key}"))?;
    }
    for (key, value) in new {
        let name = format!("{PREFIX}{key}");
        fsetxattr(file, name, value.as_bytes(), XattrFlags::empty())?;
    }
    Ok(())
}
