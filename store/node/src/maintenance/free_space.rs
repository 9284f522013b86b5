//! Watches the free disk space, and decides whether a node may still write.
//!
//! The API asks before it accepts a write; the driver asks at each tick whether the node may lead.
//! The thresholds are explained in `docs/design/24-full-disk.md`.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The free space of the file system that holds the data directory.
#[derive(Debug)]
pub(crate) struct FreeSpace {
    dir: PathBuf,
    /// Bytes that must stay free.
    reserve_bytes: u64,
    /// Bytes of accepted bodies that are not on disk yet.
    pending_bytes: AtomicU64,
    /// Size of the largest request refused since the node last had enough space.
    largest_refused: AtomicU64,
}

/// Space promised to bodies that are not on disk yet. Dropping it ends the promise.
#[derive(Debug)]
pub(crate) struct Reservation<'a> {
    space: &'a FreeSpace,
    bytes: u64,
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.space.pending_bytes.fetch_sub(self.bytes, Relaxed);
    }
}

impl FreeSpace {
    pub(crate) fn new(dir: &Path, reserve_bytes: u64) -> Self {
        Self {
            dir: dir.to_owned(),
            reserve_bytes,
            pending_bytes: AtomicU64::new(0),
            largest_refused: AtomicU64::new(0),
        }
    }

    /// Returns the bytes that an unprivileged writer can still use, or 0 if they are unknown.
    pub(crate) fn free_bytes(&self) -> u64 {
        match rustix::fs::statvfs(&self.dir) {
            Ok(s) => s.f_bavail.saturating_mul(s.f_frsize),
            Err(e) => {
                tracing::error!(
                    dir = %self.dir.display(), error = %e,
                    "cannot read the free space"
                );
                0
            }
        }
    }

    fn unpromised_bytes(&self) -> u64 {
        self.free_bytes()
            .saturating_sub(self.pending_bytes.load(Relaxed))
    }

    /// Whether writes are refused.
    pub(crate) fn is_full(&self) -> bool {
        self.unpromised_bytes() < self.reserve_bytes
    }

    /// Reserves space for bodies, or returns `None` if there is too little.
    pub(crate) fn reserve(&self, bytes: u64) -> Option<Reservation<'_>> {
        let pending = self
            .pending_bytes
            .fetch_add(bytes, Relaxed)
            .saturating_add(bytes);
        let reservation = Reservation { space: self, bytes };
        let fits = self.free_bytes() >= pending.saturating_add(self.reserve_bytes);
        if !fits {
            self.largest_refused.fetch_max(bytes, Relaxed);
        }
        fits.then_some(reservation)
    }

    /// Whether this node may lead groups. `may_lead_now` is the previous answer: regaining
    /// leadership takes more space than keeping it, so that it does not flap.
    ///
    /// After `reserve` has refused a request, the higher threshold applies in both cases, plus the
    /// size of that request. Returning `true` forgets the refusal.
    pub(crate) fn may_lead(&self, may_lead_now: bool) -> bool {
        let left = self.unpromised_bytes();
        let refused = self.largest_refused.load(Relaxed);
        if may_lead_now && refused == 0 {
            return left >= self.reserve_bytes;
        }
        let needed = (self.reserve_bytes + self.reserve_bytes / 4).saturating_add(refused);
        let is_enough = left >= needed;
        if is_enough {
            self.largest_refused.store(0, Relaxed);
        }
        is_enough
    }

    /// Whether a command that frees space may still write its small log entry.
    pub(crate) fn may_delete(&self) -> bool {
        self.free_bytes() >= self.reserve_bytes / 2
    }
}
