//! The promises of disk space to images. `images/room.rs` and the images of microVMs ask here.
//!
//! Unlike a restore, an image stays and may be large, so it leaves the kept space and some room for
//! the sandboxes. See `docs/design/117-space-for-images.md`.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use tidepool_proto::ErrorReason;

use super::DiskSpace;
use crate::error::{HostError, Result};

/// Images leave so much to each sandbox and to the next one, but at most half of the kept space.
const SANDBOX_BYTES: u64 = 256 << 20;
/// That bound is never lower than this.
const LEAST_SANDBOX_BYTES: u64 = 32 << 20;
/// The part of the kept space that all images together may borrow: an eighth.
const BORROWED_SHARE: u64 = 8;

/// The figures of a disk that decide about a promise.
#[derive(Debug, Clone, Copy)]
struct Figures {
    /// The free bytes that are neither promised nor about to be written.
    unclaimed: u64,
    kept: u64,
    /// The kept bytes, and those that are left to sandboxes.
    floor: u64,
    borrowed: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Source {
    Spare,
    /// From below the floor, so that a host that is nearly full can still take small images.
    Borrowed,
}

impl Figures {
    fn count_spare(self) -> u64 {
        self.unclaimed.saturating_sub(self.floor)
    }

    fn count_lendable(self) -> u64 {
        let allowed = (self.kept / BORROWED_SHARE).saturating_sub(self.borrowed);
        allowed.min(self.unclaimed.saturating_sub(self.kept / 2))
    }

    fn choose_source(self, bytes: u64) -> Option<Source> {
        if bytes <= self.count_spare() {
            Some(Source::Spare)
        } else {
            (bytes <= self.count_lendable()).then_some(Source::Borrowed)
        }
    }
}

fn choose_floor(kept: u64, disks: u64) -> u64 {
    kept + ((disks + 1) * SANDBOX_BYTES).min((kept / 2).max(LEAST_SANDBOX_BYTES))
}

/// Space that is set aside for an image until it is written, or until this is dropped.
#[derive(Debug)]
pub(crate) struct ImagePromise {
    space: Arc<DiskSpace>,
    bytes: u64,
    source: Source,
}

impl ImagePromise {
    /// Moves at most so many bytes into a promise of their own.
    pub(crate) fn split_off(&mut self, bytes: u64) -> Self {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        Self {
            space: self.space.clone(),
            bytes,
            source: self.source,
        }
    }

    pub(crate) fn join(&mut self, mut other: Self) {
        self.bytes += std::mem::take(&mut other.bytes);
    }

    /// Returns false if others have taken the space, so that the `next` bytes must not be written.
    pub(crate) fn holds(&self, next: u64) -> bool {
        let space = &self.space;
        let free = space.read_free_bytes().unwrap_or(0);
        let free = free.saturating_sub(space.count_unwritten());
        free >= space.kept / 2 + self.bytes
            && (self.source == Source::Borrowed || free >= space.find_image_floor() + next)
    }

    /// Ends the promise, since the disk has the bytes. Borrowed bytes stay borrowed.
    pub(crate) fn note_written(mut self) {
        self.source = Source::Spare;
    }
}

impl Drop for ImagePromise {
    fn drop(&mut self) {
        let mut promised = self.space.promised.lock();
        promised.images -= self.bytes;
        if self.source == Source::Borrowed {
            promised.borrowed = promised.borrowed.saturating_sub(self.bytes);
        }
    }
}

impl DiskSpace {
    fn find_image_floor(&self) -> u64 {
        choose_floor(self.kept, self.disks.load(Relaxed))
    }

    /// Returns the free bytes with which an image gets so many more without borrowing.
    pub(crate) fn count_needed_for_image(&self, bytes: u64) -> u64 {
        let claimed = self.promised.lock().total() + self.count_unwritten();
        (self.find_image_floor() + claimed).saturating_add(bytes)
    }

    /// Sets space aside for an image.
    ///
    /// # Errors
    /// The reason is `NoRoom`.
    pub(crate) fn promise_image(self: &Arc<Self>, bytes: u64) -> Result<ImagePromise> {
        // Under the lock, or a promise could be written and end between the two readings.
        let mut promised = self.promised.lock();
        let free = self.read_free_bytes()?;
        let figures = Figures {
            unclaimed: free.saturating_sub(promised.total() + self.count_unwritten()),
            kept: self.kept,
            floor: self.find_image_floor(),
            borrowed: promised.borrowed,
        };
        let Some(source) = figures.choose_source(bytes) else {
            return Err(self.describe_image_refusal(bytes, figures));
        };
        promised.images += bytes;
        if source == Source::Borrowed {
            promised.borrowed += bytes;
        } else if figures.count_spare() > self.kept / BORROWED_SHARE {
            promised.borrowed = 0;
        }
        let space = self.clone();
        Ok(ImagePromise {
            space,
            bytes,
            source,
        })
    }

    /// Notes that an image with so many bytes is gone, and ends the present division, so that the
    /// next one hands the freed space to the disks.
    pub(crate) fn note_evicted_image(&self, bytes: u64) {
        *self.term.lock() = None;
        let mut promised = self.promised.lock();
        promised.borrowed = promised.borrowed.saturating_sub(bytes);
    }

    fn describe_image_refusal(&self, bytes: u64, figures: Figures) -> HostError {
        let text = format!(
            "no room for {} MiB of an image: the disk of {} has {} MiB left for images{}, since \
             {} MiB are for the store (keep-disk) and {} MiB for sandboxes; remove sandboxes or \
             add space",
            bytes.div_ceil(1 << 20),
            self.dir.display(),
            figures.count_spare().max(figures.count_lendable()) >> 20,
            self.describe_foreign(),
            figures.kept >> 20,
            (figures.floor - figures.kept) >> 20,
        );
        HostError::unavailable(ErrorReason::NoRoom, text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    fn describe_large_disk(unclaimed: u64, disks: u64, borrowed: u64) -> Figures {
        let kept = 16 * GIB;
        Figures {
            unclaimed,
            kept,
            floor: choose_floor(kept, disks),
            borrowed,
        }
    }

    #[test]
    fn image_leaves_the_kept_space_and_a_bounded_part_for_sandboxes() {
        let spare = |disks| describe_large_disk(30 * GIB, disks, 0).count_spare();
        assert_eq!([3, 15, 1000].map(spare), [13 * GIB, 10 * GIB, 6 * GIB]);
        let figures = describe_large_disk(30 * GIB, 3, 0);
        assert_eq!(figures.choose_source(13 * GIB), Some(Source::Spare));
        assert_eq!(figures.choose_source(13 * GIB + 1), None);
        assert_eq!(choose_floor(0, 5), LEAST_SANDBOX_BYTES);
    }

    #[test]
    fn images_on_a_nearly_full_disk_borrow_an_eighth_and_never_the_last_half() {
        let choose = |free, borrowed| describe_large_disk(free, 0, borrowed).choose_source(GIB);
        assert_eq!(choose(12 * GIB, GIB), Some(Source::Borrowed));
        assert_eq!(choose(12 * GIB, GIB + 1), None);
        assert_eq!(choose(9 * GIB - 1, 0), None);
    }
}
