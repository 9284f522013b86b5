//! Promises space to images, and decides whether unused images have to leave this host's disk.
//! `space.rs` asks before an image writes, and `local.rs` before each eviction.
//!
//! See `docs/design/117-space-for-images.md`.

use std::collections::HashMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tidepool_proto::ErrorReason;
use tokio::sync::Notify;

use crate::disks::free_space::{DiskSpace, ImagePromise};
use crate::error::{Context, HostError, Result};

/// On a file system of their own, unused images leave this part free, up to so many bytes.
const FREE_PART: u64 = 3;
const MAX_FREE_BYTES: u64 = 32 << 30;
/// No promise takes the last bytes of that file system, which its directories need.
const LEAST_FREE_BYTES: u64 = 4 << 20;
/// Unused images leave this part of the inodes of any file system to sandboxes and to the store.
const FREE_INODE_PART: u64 = 8;
/// No promise takes this part of the inodes.
const LEAST_INODE_PART: u64 = 32;
/// A refused demand waits at most so long for evictions.
const DEMAND_TIME: Duration = Duration::from_secs(30);
/// The space of an evicted image is awaited for so long. Other writers may hide its return.
const RETURN_TIME: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(20);

/// An amount of a file system.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Space {
    pub(super) bytes: u64,
    pub(super) inodes: u64,
}

impl Space {
    pub(super) fn of_bytes(bytes: u64) -> Self {
        Self { bytes, inodes: 0 }
    }

    fn combine(self, other: Self, join: fn(u64, u64) -> u64) -> Self {
        Self {
            bytes: join(self.bytes, other.bytes),
            inodes: join(self.inodes, other.inodes),
        }
    }

    pub(super) fn plus(self, other: Self) -> Self {
        self.combine(other, u64::saturating_add)
    }

    pub(super) fn minus(self, other: Self) -> Self {
        self.combine(other, u64::saturating_sub)
    }

    pub(super) fn max(self, other: Self) -> Self {
        self.combine(other, u64::max)
    }

    pub(super) fn is_empty(self) -> bool {
        self == Self::default()
    }
}

/// The free space that counts for images.
#[derive(Debug, Clone, Copy)]
pub(super) struct Reading {
    /// The size and the free part of the file system of the images.
    size: Space,
    free: Space,
    /// The free bytes of the host's disk.
    disk: u64,
}

impl Reading {
    /// Returns the reading that follows once an evicted image has given its space back.
    pub(super) fn add_freed(self, freed: Space) -> Self {
        Self {
            free: self.free.plus(freed),
            disk: self.disk + freed.bytes,
            ..self
        }
    }

    /// Returns the lack of the images' file system, if images are to leave `spare` of it.
    fn count_lack(self, wanted: Space, spare: Space, is_own_volume: bool) -> Space {
        let lack = wanted.plus(spare).minus(self.free);
        Space {
            bytes: if is_own_volume { lack.bytes } else { 0 },
            // A file system without a fixed number of inodes reports none.
            inodes: if self.size.inodes > 0 { lack.inodes } else { 0 },
        }
    }

    fn choose_ample_spare(self) -> Space {
        Space {
            bytes: (self.size.bytes / FREE_PART).min(MAX_FREE_BYTES),
            inodes: self.size.inodes / FREE_INODE_PART,
        }
    }

    fn choose_least_spare(self) -> Space {
        Space {
            bytes: LEAST_FREE_BYTES,
            inodes: self.size.inodes / LEAST_INODE_PART,
        }
    }
}

pub(super) struct ImageRoom {
    pub(super) images: PathBuf,
    /// The disk that images share with sandboxes, even if they have a file system of their own.
    pub(super) disk: Arc<DiskSpace>,
    has_own_volume: bool,
    promised: Mutex<Space>,
    /// The refused promises that wait for evictions.
    demands: Mutex<Vec<Space>>,
    pub(super) has_demand: Notify,
    /// The number of searches that have found no image to evict. It is 0 until evictions begin.
    vain_searches: AtomicU64,
}

/// Space that an image may write.
pub(super) struct RoomPromise {
    counted: CountedSpace,
    disk: ImagePromise,
}

/// Counts as promised until it is dropped.
struct CountedSpace(Arc<ImageRoom>, Space);

impl Drop for CountedSpace {
    fn drop(&mut self) {
        let mut promised = self.0.promised.lock();
        *promised = promised.minus(self.1);
    }
}

impl RoomPromise {
    pub(super) fn space(&self) -> Space {
        self.counted.1
    }

    /// Moves at most so much into a promise of its own.
    pub(super) fn split_off(&mut self, part: Space) -> Self {
        let CountedSpace(room, own) = &mut self.counted;
        let part = part.combine(*own, u64::min);
        *own = own.minus(part);
        Self {
            counted: CountedSpace(room.clone(), part),
            disk: self.disk.split_off(part.bytes),
        }
    }

    pub(super) fn join(&mut self, mut other: Self) {
        self.counted.1 = self.counted.1.plus(std::mem::take(&mut other.counted.1));
        self.disk.join(other.disk);
    }

    /// Returns false if others have taken the space, so that the `next` bytes must not be written.
    pub(super) fn holds(&self, next: u64) -> bool {
        self.disk.holds(next)
    }

    pub(super) fn note_written(self) {
        self.disk.note_written();
    }
}

impl ImageRoom {
    pub(super) fn new(images: PathBuf, disk: Arc<DiskSpace>, has_own_volume: bool) -> Arc<Self> {
        Arc::new(Self {
            images,
            disk,
            has_own_volume,
            promised: Mutex::default(),
            demands: Mutex::default(),
            has_demand: Notify::new(),
            vain_searches: AtomicU64::new(0),
        })
    }

    pub(super) fn read_free(&self) -> Result<Reading> {
        let own = rustix::fs::statvfs(&self.images).context("reading the space of images")?;
        Ok(Reading {
            size: Space {
                bytes: own.f_blocks * own.f_frsize,
                inodes: own.f_files,
            },
            free: Space {
                bytes: own.f_bavail * own.f_frsize,
                inodes: own.f_favail,
            },
            disk: self.disk.read_free_bytes()?,
        })
    }

    /// Sets space aside, and waits for the eviction of unused images if that is needed. Blocks.
    ///
    /// # Errors
    /// The reason is `NoRoom`.
    pub(super) fn promise(self: &Arc<Self>, wanted: Space) -> Result<RoomPromise> {
        let (mut promise, began) = (self.try_promise(wanted), Instant::now());
        if promise.is_ok() || self.vain_searches.load(SeqCst) == 0 {
            return promise;
        }
        self.demands.lock().push(wanted);
        // The search under way may not know of this demand.
        let last_search = self.vain_searches.load(SeqCst) + 2;
        let mut is_last_try = false;
        while promise.is_err() && !is_last_try {
            self.has_demand.notify_one();
            std::thread::sleep(POLL);
            is_last_try =
                self.vain_searches.load(SeqCst) >= last_search || began.elapsed() > DEMAND_TIME;
            promise = self.try_promise(wanted);
        }
        let mut demands = self.demands.lock();
        if let Some(position) = demands.iter().position(|own| *own == wanted) {
            demands.swap_remove(position);
        }
        promise
    }

    fn try_promise(self: &Arc<Self>, wanted: Space) -> Result<RoomPromise> {
        let mut promised = self.promised.lock();
        let (free, all) = (self.read_free()?, promised.plus(wanted));
        let lack = free.count_lack(all, free.choose_least_spare(), self.has_own_volume);
        let place = self.images.display();
        if lack.bytes > 0 {
            let mib = lack.bytes.div_ceil(1 << 20);
            let text = format!(
                "no room for an image: the file system of {place} lacks {mib} MiB; remove \
                 sandboxes or raise image-gib"
            );
            return Err(HostError::unavailable(ErrorReason::NoRoom, text));
        }
        if lack.inodes > 0 && wanted.inodes > 0 {
            let text = format!(
                "no room for an image: the file system of {place} lacks {} inodes; remove \
                 sandboxes or add space",
                lack.inodes
            );
            return Err(HostError::unavailable(ErrorReason::NoRoom, text));
        }
        let disk = self.disk.promise_image(wanted.bytes)?;
        *promised = all;
        let counted = CountedSpace(self.clone(), wanted);
        Ok(RoomPromise { counted, disk })
    }

    pub(super) fn list_demands(&self) -> Vec<Space> {
        self.demands.lock().clone()
    }

    /// Notes that no eviction can help the demands. The first call lets demands wait.
    pub(super) fn note_vain_search(&self) {
        self.vain_searches.fetch_add(1, SeqCst);
    }

    /// Returns the space that has to become free before a demand gets its promise.
    pub(super) fn count_lack(&self, free: Reading, demand: Space) -> Space {
        let all = self.promised.lock().plus(demand);
        let own = free.count_lack(all, free.choose_least_spare(), self.has_own_volume);
        let needed = self.disk.count_needed_for_image(demand.bytes);
        own.max(Space::of_bytes(needed.saturating_sub(free.disk)))
    }

    /// Returns whether sandboxes, the store or later images lack space, once `more` is taken.
    pub(super) fn is_crowded(&self, free: Reading, more: Space) -> bool {
        let all = self.promised.lock().plus(more);
        let lack = free.count_lack(all, free.choose_ample_spare(), self.has_own_volume);
        !lack.is_empty() || free.disk < self.disk.count_wanted_free().saturating_add(more.bytes)
    }

    /// Waits until the disk shows the space of evicted images, or has enough without it. A loop
    /// device or a server may hold their files for a moment.
    pub(super) async fn wait_for_return(&self, before: Reading, freed: Space) {
        // The measure of an image is not exact.
        let expected = before.add_freed(Space::of_bytes(freed.bytes / 8 * 7));
        let is_back =
            |now: Reading| now.disk >= expected.disk && now.free.bytes >= expected.free.bytes;
        let is_ample =
            |now| !self.is_crowded(now, Space::default()) && self.demands.lock().is_empty();
        let began = Instant::now();
        while !(self.read_free()).is_ok_and(|now| is_back(now) || is_ample(now))
            && began.elapsed() < RETURN_TIME
        {
            tokio::time::sleep(POLL).await;
        }
    }
}

/// Adds up the space below a directory, without other mounts. Files may vanish meanwhile.
pub(super) fn measure_dir(root: &Path) -> Space {
    measure_files(root, u64::MAX)
}

/// Measures the space that the eviction of an image frees. The pool has one link of each content,
/// and any further link is that of another image.
pub(super) fn measure_own_part(image: &Path) -> Space {
    measure_files(image, 1)
}

/// Leaves out the files with more than so many links outside of `root`.
fn measure_files(root: &Path, outer_links: u64) -> Space {
    let device = fs::metadata(root).map_or(0, |meta| meta.dev());
    let (mut space, mut seen_links) = (Space::default(), HashMap::new());
    let mut dirs = vec![root.to_owned()];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            let Some(meta) = entry.metadata().ok().filter(|meta| meta.dev() == device) else {
                continue;
            };
            if meta.is_dir() {
                dirs.push(entry.path());
            } else if meta.nlink() > 1 {
                let seen = seen_links.entry(meta.ino()).or_insert(0);
                *seen += 1;
                if *seen != meta.nlink().saturating_sub(outer_links).max(1) {
                    continue;
                }
            }
            space.bytes += meta.blocks() * 512;
            space.inodes += 1;
        }
    }
    space
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn coming_images_count_by_their_inodes_and_on_an_own_volume_by_their_bytes() {
        let space = |bytes, inodes| Space { bytes, inodes };
        let lacks = |size, free, coming, is_own_volume| {
            let reading = Reading {
                size,
                free,
                disk: 0,
            };
            let lack = reading.count_lack(coming, reading.choose_ample_spare(), is_own_volume);
            !lack.is_empty()
        };
        let (size, free) = (space(900, 800), space(400, 200));
        assert!(!lacks(size, free, space(100, 100), true));
        assert!(lacks(size, free, space(0, 101), false));
        assert!(lacks(size, free, space(101, 0), true));
        assert!(!lacks(size, free, space(101, 0), false));
        assert!(!lacks(space(900, 0), space(400, 0), space(0, 5), false));
    }
}
