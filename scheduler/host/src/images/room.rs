//! Decides whether unused images have to leave this host's disk. `local.rs` asks before each fetch
//! and after each eviction, and the daemon asks every second.

use std::collections::HashSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use tidepool_fs::erofs::ImageTree;

use crate::disks::free_space::DiskSpace;
use crate::images::dirs::ImageForm;

/// On a file system of their own, images leave this part free, but no more than so many bytes.
const FREE_PART: u64 = 3;
const MAX_FREE_BYTES: u64 = 32 << 30;
/// Images leave this part of the inodes of any file system to sandboxes and to the store.
const FREE_INODE_PART: u64 = 8;
/// An image's directory has at most so many entries beside its contents.
const OWN_INODES: u64 = 16;

/// An amount of a file system.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Space {
    pub(super) bytes: u64,
    pub(super) inodes: u64,
}

impl Space {
    /// Returns what an image takes at once. On demand, its contents make their room as they come.
    pub(super) fn of_image(tree: &ImageTree, form: ImageForm, is_on_demand: bool) -> Self {
        let files = match form {
            ImageForm::Whole | ImageForm::Served => 0,
            _ => tree.contents().len() as u64,
        };
        let bytes = tree.count_content_bytes();
        Self {
            bytes: if is_on_demand { 0 } else { bytes },
            inodes: OWN_INODES + if is_on_demand { 0 } else { files },
        }
    }
}

pub(super) struct ImageRoom {
    pub(super) images: PathBuf,
    /// The disk that images share with sandboxes, even if they have a file system of their own.
    pub(super) disk: Arc<DiskSpace>,
    pub(super) has_own_volume: bool,
    /// The space of the images that are being made.
    pub(super) coming: Mutex<Space>,
}

/// Counts an image as coming until it is dropped.
pub(super) struct Coming<'a>(&'a ImageRoom, Space);

impl Drop for Coming<'_> {
    fn drop(&mut self) {
        let mut coming = self.0.coming.lock();
        coming.bytes -= self.1.bytes;
        coming.inodes -= self.1.inodes;
    }
}

impl ImageRoom {
    pub(super) fn announce(&self, image: Space) -> Coming<'_> {
        let mut coming = self.coming.lock();
        coming.bytes += image.bytes;
        coming.inodes += image.inodes;
        Coming(self, image)
    }

    /// Returns whether the coming images, sandboxes or the store lack space or inodes.
    pub(super) fn is_crowded(&self) -> bool {
        let coming = *self.coming.lock();
        let is_full = rustix::fs::statvfs(&self.images).is_ok_and(|disk| {
            let size = Space {
                bytes: disk.f_blocks * disk.f_frsize,
                inodes: disk.f_files,
            };
            let free = Space {
                bytes: disk.f_bavail * disk.f_frsize,
                inodes: disk.f_favail,
            };
            lacks_space(size, free, coming, self.has_own_volume)
        });
        is_full || self.disk.lacks_room_beside(coming.bytes)
    }
}

/// Adds up the space below a directory, without other mounts. Files may vanish meanwhile.
pub(super) fn measure_dir(root: &Path) -> Space {
    let device = fs::metadata(root).map_or(0, |meta| meta.dev());
    let (mut space, mut linked, mut dirs) =
        (Space::default(), HashSet::new(), vec![root.to_owned()]);
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            let Some(meta) = entry.metadata().ok().filter(|meta| meta.dev() == device) else {
                continue;
            };
            if meta.is_dir() {
                dirs.push(entry.path());
            } else if meta.nlink() > 1 && !linked.insert(meta.ino()) {
                continue;
            }
            space.bytes += meta.blocks() * 512;
            space.inodes += 1;
        }
    }
    space
}

fn lacks_space(size: Space, free: Space, coming: Space, is_own_volume: bool) -> bool {
    let spare_bytes = (size.bytes / FREE_PART).min(MAX_FREE_BYTES);
    // A file system without a fixed number of inodes reports none.
    let lacks_inodes =
        size.inodes > 0 && free.inodes < coming.inodes + size.inodes / FREE_INODE_PART;
    lacks_inodes || (is_own_volume && free.bytes < coming.bytes + spare_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn coming_images_count_by_their_inodes_and_on_an_own_volume_by_their_bytes() {
        let space = |bytes, inodes| Space { bytes, inodes };
        let (size, free) = (space(900, 800), space(400, 200));
        assert!(!lacks_space(size, free, space(100, 100), true));
        assert!(lacks_space(size, free, space(0, 101), false));
        assert!(lacks_space(size, free, space(101, 0), true));
        assert!(!lacks_space(size, free, space(101, 0), false));
        assert!(!lacks_space(
            space(900, 0),
            space(400, 0),
            space(0, 5),
            false
        ));
    }
}
