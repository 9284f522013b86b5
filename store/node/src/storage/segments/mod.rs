//! Chunk bodies in append-only segment files, with an index in the database.
//!
//! A batch of bodies is one write to the newest segment, one sync of it, and one unsynced write of
//! the index. The segments are the truth: after a crash, [`recover`] restores lost index entries
//! from them. [`reclaim`] frees the space of deleted bodies.
//!
//! Invariants, explained in `docs/design/20-segment-files.md`:
//! - the index points to durable records only;
//! - records before a segment's `indexed_until` were *promised* (reported as stored), so damage
//!   there is an error; later ones were not, so a torn record there is cut off;
//! - an index entry is durably gone before its record is punched out or its segment removed;
//! - a failed sync or write stops the node, unless an append only found the disk full.

mod direct;
mod files;
mod format;
mod index;
mod log;
mod reclaim;
mod recover;
#[cfg(test)]
mod tests;

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use tidepool_proto::ChunkName;

use crate::error::StoreError;
use crate::storage::bodies::{BodyLocation, BodyStore, Page};
use crate::storage::db::{Db, DbError};
use log::{SegmentLog, Verify, lock};
use reclaim::Reclaimer;

/// Settings of the segment files.
#[derive(Clone)]
pub struct SegmentOptions {
    /// Size at which a segment is closed, in bytes. At most 1 GiB.
    pub segment_bytes: u64,
    /// Number of files that are open at a time.
    pub max_open: usize,
    /// Speed at which segments with much unused space are rewritten, in bytes per second.
    pub rewrite_bytes_per_s: u64,
    /// Test hook, called with a name between any two steps that a crash may separate.
    /// If it returns false, everything stops there, as in a crash.
    pub crash_point: Option<Arc<dyn Fn(&'static str) -> bool + Send + Sync>>,
}

impl Default for SegmentOptions {
    fn default() -> Self {
        Self {
            segment_bytes: 256 << 20,
            max_open: 256,
            rewrite_bytes_per_s: 64 << 20,
            crash_point: None,
        }
    }
}

impl SegmentOptions {
    /// Chooses smaller segments for a small disk. Deleted bodies leave about a quarter of their
    /// space allocated until their segment is closed.
    pub(crate) fn for_disk(disk_bytes: u64) -> Self {
        let defaults = Self::default();
        Self {
            segment_bytes: (disk_bytes / 32).clamp(8 << 20, defaults.segment_bytes),
            ..defaults
        }
    }
}

/// A [`BodyStore`] in segment files. Concurrent writes take turns.
pub struct Segments {
    log: Arc<SegmentLog>,
    reclaimer: Reclaimer,
}

impl Segments {
    /// Opens the segments in `dir`, whose index is in `db`, and recovers from a crash.
    pub fn open(db: Db, dir: &Path, options: SegmentOptions) -> Result<Self, StoreError> {
        let log = Arc::new(SegmentLog::new(db, dir, options)?);
        recover::recover(&log)?;
        let reclaimer = Reclaimer::start(log.clone()).map_err(|e| StoreError::io("thread", e))?;
        Ok(Self { log, reclaimer })
    }

    /// Returns the disk space of the segments and the part of it that stored bodies use, in bytes.
    pub fn usage(&self) -> (u64, u64) {
        let rows = lock(&self.log.rows).clone();
        let allocated = |segment: &u32| self.log.files.allocated(*segment).unwrap_or(0);
        let live = rows.values().map(|row| row.live_bytes).sum();
        (rows.keys().map(allocated).sum(), live)
    }

    /// Waits until the reclaimer has handled all earlier deletes. Some space may stay allocated.
    pub fn reclaim_now(&self) -> Result<(), DbError> {
        self.reclaimer.drain();
        self.log.check_alive()
    }
}

impl BodyStore for Segments {
    fn put(&self, bodies: &[(ChunkName, Bytes)]) -> Result<(), DbError> {
        self.log.put(bodies)
    }

    fn get(&self, name: &ChunkName) -> Result<Option<Bytes>, DbError> {
        self.log.get(name, Verify::All)
    }

    fn get_unverified(&self, name: &ChunkName) -> Result<Option<Bytes>, DbError> {
        self.log.get(name, Verify::Record)
    }

    fn has(&self, names: &[ChunkName]) -> Result<Vec<bool>, DbError> {
        let locations = index::locate_all(&self.log.db, names)?;
        locations.into_iter().map(|l| Ok(l?.is_some())).collect()
    }

    fn delete(&self, names: &[ChunkName]) -> Result<(), DbError> {
        let freed = self.log.delete(names)?;
        self.reclaimer.free(freed);
        Ok(())
    }

    fn locate(&self, name: &ChunkName) -> Result<Option<BodyLocation>, DbError> {
        match index::locate(&self.log.db, name) {
            Err(DbError::Corruption(_)) => Ok(None),
            other => other,
        }
    }

    fn page(&self, after: Option<&ChunkName>, max: usize) -> Result<Page, DbError> {
        index::list_page(&self.log.db, after, max)
    }

    fn quarantine(&self, name: &ChunkName, why: &str) -> Result<(), DbError> {
        self.log.quarantine(name, why)
    }

    fn quarantined(&self, max: usize) -> Result<Vec<(ChunkName, String)>, DbError> {
        index::list_quarantined(&self.log.db, max)
    }
}
