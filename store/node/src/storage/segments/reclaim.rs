//! Frees the space of deleted bodies, on a thread of its own that `Segments::open` starts.
//!
//! Deleted names leave the index first. Once that is durable, this thread punches out their blocks
//! and removes empty segments. Small bodies leave no whole blocks, so it also rewrites *sparse*
//! segments, in which over a fifth of the disk space is unused. Every start checks all segments.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tidepool_proto::ChunkName;

use super::files;
use super::format::{RECORD_HEADER, RecordHeader, SEGMENT_HEADER};
use super::index::{self, IndexBatch};
use super::log::{Append, SegmentLog, Verify, lock};
use crate::storage::bodies::BodyLocation;
use crate::storage::db::DbError;

/// Bytes of bodies that are moved together.
const MOVE_BYTES: usize = 4 << 20;
/// Time to collect deletes that share a sync.
const GATHER_TIME: Duration = Duration::from_millis(50);
/// Time until a segment that could not be rewritten (disk full, damage) is tried again.
const RETRY_AFTER: Duration = Duration::from_secs(60);

enum Order {
    Free(Vec<BodyLocation>),
    /// Answered when everything ordered before is done.
    Drain(Sender<()>),
    Stop,
}

/// Sends orders to the thread. Dropping it stops the thread.
pub(super) struct Reclaimer {
    orders: Sender<Order>,
    thread: Option<JoinHandle<()>>,
}

impl Reclaimer {
    pub(super) fn start(log: Arc<SegmentLog>) -> std::io::Result<Self> {
        let (orders, queue) = channel();
        let thread = std::thread::Builder::new()
            .name("store-reclaim".into())
            .spawn(move || {
                let mut worker = Worker {
                    log: &log,
                    orders: &queue,
                    to_check: lock(&log.rows).keys().copied().collect(),
                    drains: Vec::new(),
                    retry_at: Instant::now() + RETRY_AFTER,
                    to_retry: BTreeSet::new(),
                    stopping: false,
                };
                if let Err(e) = worker.run() {
                    tracing::error!(error = %e, "cannot free the space of deleted bodies");
                    // The next put fails too, and stops the node. `Full` would only refuse it.
                    log.fail(match e {
                        DbError::Full(why) => DbError::Failed(why),
                        e => e,
                    });
                }
            })?;
        Ok(Self {
            orders,
            thread: Some(thread),
        })
    }

    /// Frees the space of records that left the index.
    pub(super) fn free(&self, locations: Vec<BodyLocation>) {
        if !locations.is_empty() {
            let _ = self.orders.send(Order::Free(locations));
        }
    }

    /// Waits until all earlier orders are done.
    pub(super) fn drain(&self) {
        let (done, wait) = channel();
        let _ = self.orders.send(Order::Drain(done));
        let _ = wait.recv();
    }
}

impl Drop for Reclaimer {
    fn drop(&mut self) {
        let _ = self.orders.send(Order::Stop);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

struct Worker<'a> {
    log: &'a SegmentLog,
    orders: &'a Receiver<Order>,
    /// Segments that changed since the last check.
    to_check: BTreeSet<u32>,
    /// Callers of [`Reclaimer::drain`] that wait for an answer.
    drains: Vec<Sender<()>>,
    retry_at: Instant,
    /// Segments to check again at `retry_at`.
    to_retry: BTreeSet<u32>,
    stopping: bool,
}

impl Worker<'_> {
    fn run(&mut self) -> Result<(), DbError> {
        loop {
            let Some(freed) = self.receive_orders() else {
                return Ok(());
            };
            if !freed.is_empty() {
                self.punch_holes(freed)?;
            }
            if Instant::now() >= self.retry_at {
                self.to_check.append(&mut self.to_retry);
                self.retry_at = Instant::now() + RETRY_AFTER;
            }
            if let Some(segment) = self.to_check.pop_first() {
                self.check_segment(segment)?;
            }
            if self.to_check.is_empty() {
                for done in self.drains.drain(..) {
                    let _ = done.send(());
                }
            }
        }
    }

    /// Returns freed locations, gathered for a moment. `None`: it is time to stop.
    fn receive_orders(&mut self) -> Option<Vec<BodyLocation>> {
        let mut freed = Vec::new();
        let wait = if self.to_check.is_empty() && self.drains.is_empty() {
            RETRY_AFTER
        } else {
            Duration::ZERO
        };
        match self.orders.recv_timeout(wait) {
            Ok(order) => self.accept(order, &mut freed),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return None,
        }
        let end = Instant::now() + GATHER_TIME;
        while !freed.is_empty() && !self.stopping && self.drains.is_empty() {
            let left = end.saturating_duration_since(Instant::now());
            match self.orders.recv_timeout(left) {
                Ok(order) => self.accept(order, &mut freed),
                Err(_) => break,
            }
        }
        (!self.stopping).then_some(freed)
    }

    fn accept(&mut self, order: Order, freed: &mut Vec<BodyLocation>) {
        match order {
            Order::Free(mut locations) => freed.append(&mut locations),
            Order::Drain(done) => {
                self.to_check.append(&mut self.to_retry);
                self.drains.push(done);
            }
            Order::Stop => self.stopping = true,
        }
    }

    /// Frees the blocks within records that left the index.
    fn punch_holes(&mut self, mut freed: Vec<BodyLocation>) -> Result<(), DbError> {
        self.log.crash_point("before deletes are synced")?;
        self.log.db.sync_log()?;
        self.log.crash_point("before holes are punched")?;
        freed.sort_unstable();
        for location in &freed {
            let segment = location.segment;
            // The header stays, so that `move_bodies` can still walk the segment.
            let from = u64::from(location.offset) + RECORD_HEADER as u64;
            // A segment that is already removed has nothing left to free.
            if let Err(e) = self.log.files.punch(segment, from, location.end())
                && e.kind() != std::io::ErrorKind::NotFound
            {
                tracing::warn!(segment, error = %e, "cannot punch a hole");
            }
            self.to_check.insert(segment);
        }
        Ok(())
    }

    /// Removes a sealed segment if it is empty, or rewrites it if it is sparse.
    fn check_segment(&mut self, segment: u32) -> Result<(), DbError> {
        let Some(row) = lock(&self.log.rows).get(&segment).copied() else {
            return Ok(());
        };
        if !row.sealed {
            return Ok(());
        }
        if row.live_bytes == 0 {
            return self.remove_segment(segment);
        }
        let Ok(allocated) = self.log.files.allocated(segment) else {
            return Ok(());
        };
        if row.live_bytes.saturating_mul(5) >= allocated.saturating_mul(4) {
            return Ok(());
        }
        match self.move_bodies(segment, row.indexed_until) {
            Ok(true) => self.remove_segment(segment),
            Ok(false) | Err(DbError::Full(_)) => {
                self.to_retry.insert(segment);
                Ok(())
            }
            Err(e) => Err(e),
        }
    }

    fn remove_segment(&mut self, segment: u32) -> Result<(), DbError> {
        let failed = |e| DbError::Failed(format!("cannot remove segment {segment}: {e}"));
        self.log.crash_point("before moves are synced")?;
        self.log.db.sync_log()?;
        self.log.crash_point("before a segment is removed")?;
        self.log.files.remove(segment).map_err(failed)?;
        self.log.crash_point("before a row is removed")?;
        let mut rows = lock(&self.log.rows);
        let mut last_removed = lock(&self.log.last_removed);
        *last_removed = last_removed.max(Some(segment));
        let mut batch = IndexBatch::new(&self.log.db);
        batch.delete_row(segment)?;
        match batch.write(false) {
            Ok(()) => drop(rows.remove(&segment)),
            Err(DbError::Full(_)) => drop(self.to_retry.insert(segment)),
            Err(e) => return Err(e),
        }
        Ok(())
    }

    /// Appends the bodies of a segment to the newest one. Returns whether all of them were moved.
    fn move_bodies(&mut self, segment: u32, end: u64) -> Result<bool, DbError> {
        let log = self.log;
        let keep_damaged = |why: &str| {
            tracing::error!(segment, why, "cannot rewrite a damaged sparse segment");
            Ok(false)
        };
        let file = match log.files.get(segment) {
            Ok(file) => file,
            Err(e) => return keep_damaged(&e.to_string()),
        };
        let mut at = SEGMENT_HEADER as u64;
        let mut bodies: Vec<(ChunkName, Bytes)> = Vec::new();
        let mut locations: Vec<BodyLocation> = Vec::new();
        let mut bytes = 0;
        while at < end {
            let header = match files::read_at(&file, at, RECORD_HEADER) {
                Ok(Some(header)) => header,
                Ok(None) => return keep_damaged("it is too short"),
                Err(e) => return keep_damaged(&e.to_string()),
            };
            let (Some(header), Ok(offset)) = (RecordHeader::decode(&header), u32::try_from(at))
            else {
                return keep_damaged("the header of a record is damaged");
            };
            let location = BodyLocation {
                segment,
                offset,
                len: header.len,
            };
            at = location.end();
            let indexed = match index::locate(&log.db, &header.name) {
                Err(DbError::Corruption(why)) => return keep_damaged(&why),
                indexed => indexed?,
            };
            if indexed == Some(location) {
                match log.read_record(&header.name, location, Verify::All) {
                    Ok(body) => {
                        bytes += body.len();
                        bodies.push((header.name, body));
                        locations.push(location);
                    }
                    Err(why) => return keep_damaged(&format!("chunk {}: {why}", header.name)),
                }
            }
            if bytes >= MOVE_BYTES || (at >= end && !bodies.is_empty()) {
                let borrowed: Vec<_> = bodies.iter().map(|(n, b)| (*n, &**b)).collect();
                log.append(&borrowed, &Append::Moved(&locations))?;
                bodies.clear();
                locations.clear();
                if !self.pause_after(bytes) {
                    return Ok(false);
                }
                bytes = 0;
            }
        }
        let left = lock(&log.rows).get(&segment).map_or(0, |r| r.live_bytes);
        if left > 0 {
            return keep_damaged("the index points to records that it does not have");
        }
        Ok(true)
    }

    /// Waits to limit the rewriting speed, and serves orders that arrive meanwhile.
    /// Returns false if it is time to stop, or if `punch_holes` failed.
    fn pause_after(&mut self, bytes: usize) -> bool {
        let speed = self.log.options.rewrite_bytes_per_s.max(1);
        let end = Instant::now() + Duration::from_secs_f64(bytes as f64 / speed as f64);
        let mut freed = Vec::new();
        while let Some(left) = end.checked_duration_since(Instant::now()) {
            match self.orders.recv_timeout(left) {
                Ok(order) => self.accept(order, &mut freed),
                Err(RecvTimeoutError::Timeout) => break,
                Err(RecvTimeoutError::Disconnected) => return false,
            }
            if self.stopping {
                return false;
            }
        }
        if freed.is_empty() {
            return true;
        }
        self.punch_holes(freed).is_ok()
    }
}
