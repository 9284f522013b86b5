//! Listings that are under way in directories of the image.
//!
//! The overlay numbers the names of such a directory when a listing begins. After a restore it
//! numbers the names that exist then, so the old position would skip or repeat some.

use crate::checkpoint::frozen::sandbox::{Descriptor, FrozenSandbox, own_link};
use rustix::fs::{AtFlags, RawDir, SeekFrom, fstat, seek, statat, tell};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Higher positions are hashes of names, which hold on every disk.
const MAX_NUMBER: u64 = u32::MAX as u64;

/// An open directory of which a process has read a part.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Listing {
    descriptor: Descriptor,
    /// The first unread name that still exists.
    next: Option<Vec<u8>>,
}

/// Finds the listings of a sandbox. The file `note` exists while a position is displaced.
pub(crate) fn find(sandbox: &FrozenSandbox, note: &Path) -> io::Result<Vec<Listing>> {
    let (device, mut found) = (fstat(&sandbox.root)?.st_dev, Vec::new());
    for &descriptor in &sandbox.named_files {
        let link = sandbox.proc_path(descriptor.pid, &format!("fd/{}", descriptor.fd))?;
        if !fs::metadata(link).is_ok_and(|file| file.is_dir() && file.dev() == device) {
            continue;
        }
        // Older kernels give no descriptor of a process whose main thread has ended.
        let Ok(dir) = sandbox.duplicate(descriptor) else {
            continue;
        };
        // A descriptor with `O_PATH` has no position.
        let position = tell(&dir).unwrap_or(0);
        if !(1..=MAX_NUMBER).contains(&position) || has_hashed_positions(&dir)? {
            continue;
        }
        File::create(note)?;
        let exists = |name: &[u8]| statat(&dir, name, AtFlags::SYMLINK_NOFOLLOW).is_ok();
        let next = read_until(&dir, |name, _| exists(name).then(|| name.to_vec()));
        seek(&dir, SeekFrom::Start(position))?;
        fs::remove_file(note)?;
        found.push(Listing {
            descriptor,
            next: next?,
        });
    }
    Ok(found)
}

/// The position of a 32-bit process does not tell, since it gets short hashes.
fn has_hashed_positions(dir: &OwnedFd) -> io::Result<bool> {
    let own = OwnedFd::from(File::open(own_link(dir))?);
    let is_dot = |name: &[u8]| name == b"." || name == b"..";
    let judge = |name: &[u8], after| (after > MAX_NUMBER || !is_dot(name)).then_some(after);
    Ok(read_until(&own, judge)?.is_some_and(|after| after > MAX_NUMBER))
}

/// Reads on until `visit` has a result. It gets each name, and the position after it.
fn read_until<T>(
    dir: &OwnedFd,
    mut visit: impl FnMut(&[u8], u64) -> Option<T>,
) -> io::Result<Option<T>> {
    let mut buffer = [MaybeUninit::uninit(); 4096];
    let mut entries = RawDir::new(dir, &mut buffer);
    while let Some(entry) = entries.next().transpose()? {
        if let Some(result) = visit(entry.file_name().to_bytes(), entry.next_entry_cookie()) {
            return Ok(Some(result));
        }
    }
    Ok(None)
}

impl Listing {
    /// Reads a restored directory up to its next name. That also fixes the numbers of its names.
    pub(crate) fn resume(&self, sandbox: &FrozenSandbox) -> io::Result<()> {
        let dir = sandbox.duplicate(self.descriptor)?;
        let (restored, mut position) = (tell(&dir)?, seek(&dir, SeekFrom::Start(0))?);
        let found = read_until(&dir, |name, after| {
            let before = std::mem::replace(&mut position, after);
            (self.next.as_deref() == Some(name)).then_some(before)
        })?;
        if self.next.is_some() {
            seek(&dir, SeekFrom::Start(found.unwrap_or(restored)))?;
        }
        Ok(())
    }
}
