//! The log of bodies: appends records to the newest segment, and keeps the index in step.
//!
//! `Segments` forwards its reads and writes here. `recover` and `reclaim` work on the same state.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fs::File;
use std::io::IoSlice;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use bytes::Bytes;
use tidepool_proto::ChunkName;
use tidepool_proto::body::MAX_BODY_LEN;
use tidepool_store_client::buffers;

use super::SegmentOptions;
use super::direct::{DirectWriter, bypasses_cache};
use super::files::{self, SegmentFiles};
use super::format::{RECORD_HEADER, RecordHeader, SEGMENT_HEADER, SegmentRow};
use super::index::{self, IndexBatch};
use crate::error::StoreError;
use crate::storage::bodies::BodyLocation;
use crate::storage::db::{Db, DbError};

/// Average body size below which a batch is copied into one buffer. Many small pieces cost more.
const COPY_BELOW: usize = 2 << 10;
/// Attempts of a read whose body is being moved.
const READ_ATTEMPTS: usize = 4;
/// Limit of `segment_bytes`. Offsets have 32 bits, and the last batch may go beyond the limit.
const MAX_SEGMENT_BYTES: u64 = 1 << 30;

pub(super) struct SegmentLog {
    pub(super) db: Db,
    pub(super) files: SegmentFiles,
    pub(super) options: SegmentOptions,
    /// Locked from writing a batch until it is indexed, and before `rows`.
    /// `None`: recovery found no segment to append to, so the next append creates one.
    pub(super) open: Mutex<Option<OpenSegment>>,
    direct: Mutex<DirectWriter>,
    /// Held while the index changes.
    pub(super) rows: Mutex<BTreeMap<u32, SegmentRow>>,
    pub(super) quarantined: Mutex<HashSet<ChunkName>>,
    /// The highest removed segment. Its number must not return: queued holes may still name it.
    pub(super) last_removed: Mutex<Option<u32>>,
    /// Set by the first failure. Nothing is written afterwards.
    failure: OnceLock<DbError>,
}

/// The segment that receives new records.
pub(super) struct OpenSegment {
    pub(super) segment: u32,
    pub(super) file: Arc<File>,
    pub(super) len: u64,
    /// The previous segment, until its row says that it is sealed.
    pub(super) unsealed: Option<u32>,
}

/// The reason for an append.
pub(super) enum Append<'a> {
    /// New bodies.
    New,
    /// Bodies moved from these locations. One that was replaced or deleted meanwhile is not
    /// indexed.
    Moved(&'a [BodyLocation]),
}

/// The checks of a read.
#[derive(Clone, Copy)]
pub(super) enum Verify {
    /// Every byte.
    All,
    /// The record's header and the last bytes of its body, which is enough to identify the record.
    Record,
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn is_disk_full(e: &std::io::Error) -> bool {
    e.raw_os_error() == Some(rustix::io::Errno::NOSPC.raw_os_error())
}

impl SegmentLog {
    pub(super) fn new(db: Db, dir: &Path, options: SegmentOptions) -> Result<Self, StoreError> {
        let files = SegmentFiles::new(dir, options.max_open).map_err(|e| StoreError::io(dir, e))?;
        Ok(Self {
            db,
            files,
            options: SegmentOptions {
                segment_bytes: options.segment_bytes.min(MAX_SEGMENT_BYTES),
                ..options
            },
            open: Mutex::new(None),
            direct: Mutex::default(),
            rows: Mutex::default(),
            quarantined: Mutex::default(),
            last_removed: Mutex::default(),
            failure: OnceLock::new(),
        })
    }

    /// Returns the failure that stopped the log, if any.
    pub(super) fn check_alive(&self) -> Result<(), DbError> {
        match self.failure.get() {
            Some(why) => Err(why.clone()),
            None => Ok(()),
        }
    }

    /// Stops the log for good.
    pub(super) fn fail(&self, why: DbError) -> DbError {
        let _ = self.failure.set(why.clone());
        why
    }

    /// Stops the log here if a test asks for it.
    pub(super) fn crash_point(&self, name: &'static str) -> Result<(), DbError> {
        match &self.options.crash_point {
            Some(goes_on) if !goes_on(name) => {
                Err(self.fail(DbError::Failed(format!("stopped {name}"))))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn put(&self, bodies: &[(ChunkName, Bytes)]) -> Result<(), DbError> {
        // Two uploads may bring the same chunk in one batch. The first body wins.
        let mut seen = HashSet::with_capacity(bodies.len());
        let bodies: Vec<(ChunkName, &[u8])> = bodies
            .iter()
            .filter(|(name, _)| seen.insert(*name))
            .map(|(name, body)| (*name, &**body))
            .collect();
        self.append(&bodies, &Append::New)
    }

    /// Appends records, syncs them, and then indexes them.
    pub(super) fn append(
        &self,
        bodies: &[(ChunkName, &[u8])],
        reason: &Append<'_>,
    ) -> Result<(), DbError> {
        if bodies.is_empty() {
            return self.check_alive();
        }
        if let Some((name, body)) = bodies.iter().find(|(_, b)| b.len() > MAX_BODY_LEN) {
            let text = format!(
                "the body of chunk {name} has {} bytes, the limit is {MAX_BODY_LEN}",
                body.len()
            );
            return Err(DbError::Failed(text));
        }
        let mut open = lock(&self.open);
        self.check_alive()?;
        let is_full = |o: &OpenSegment| o.len >= self.options.segment_bytes;
        if open.as_ref().is_none_or(is_full) {
            self.start_segment(&mut open)?;
        }
        let Some(open) = open.as_mut() else {
            return Err(DbError::Failed("no segment is open".into()));
        };
        let (locations, end) = place_records(open, bodies);
        self.crash_point("before a batch is written")?;
        let path = self.files.path(open.segment);
        let write = |slices: &mut [IoSlice<'_>]| match bypasses_cache(end - open.len, bodies.len())
        {
            true => lock(&self.direct).write(&open.file, &path, slices, open.len),
            false => files::write_all_at(&open.file, slices, open.len),
        };
        if let Err(e) = write_records(bodies, &locations, write) {
            return Err(self.handle_write_error(open, &e));
        }
        self.crash_point("before a batch is synced")?;
        if let Err(e) = rustix::fs::fdatasync(&*open.file) {
            // The kernel may have dropped pages that count as written from now on.
            let text = format!("cannot sync segment {}: {e}", open.segment);
            return Err(self.fail(DbError::Failed(text)));
        }
        self.crash_point("before a batch is indexed")?;
        let names: Vec<ChunkName> = bodies.iter().map(|(name, _)| *name).collect();
        match self.index_records(&names, &locations, reason, open.unsealed) {
            Ok(()) => {
                open.len = end;
                open.unsealed = None;
                Ok(())
            }
            Err(DbError::Full(why)) => {
                // `Full` promises that nothing is stored, and recovery would index these records.
                self.discard_unindexed(open)?;
                Err(DbError::Full(why))
            }
            Err(e) => Err(self.fail(e)),
        }
    }

    fn start_segment(&self, open: &mut Option<OpenSegment>) -> Result<(), DbError> {
        let last = lock(&self.rows).keys().next_back().copied();
        let last = last.max(open.as_ref().map(|o| o.segment));
        let segment = last.max(*lock(&self.last_removed)).unwrap_or(0) + 1;
        let file = self.files.create(segment).map_err(|e| {
            let text = format!("cannot create segment {segment}: {e}");
            if is_disk_full(&e) {
                DbError::Full(text)
            } else {
                self.fail(DbError::Failed(text))
            }
        })?;
        let unsealed = open.as_ref().map(|o| o.segment);
        *open = Some(OpenSegment {
            segment,
            file,
            len: SEGMENT_HEADER as u64,
            unsealed,
        });
        Ok(())
    }

    /// Undoes a write that found the disk full. Any other error stops the log.
    fn handle_write_error(&self, open: &OpenSegment, e: &std::io::Error) -> DbError {
        let text = format!("cannot write segment {}: {e}", open.segment);
        if !is_disk_full(e) {
            return self.fail(DbError::Failed(text));
        }
        match self.discard_unindexed(open) {
            Ok(()) => DbError::Full(text),
            Err(e) => e,
        }
    }

    /// Cuts off everything after the last indexed batch.
    fn discard_unindexed(&self, open: &OpenSegment) -> Result<(), DbError> {
        open.file.set_len(open.len).map_err(|e| {
            let text = format!("cannot truncate segment {}: {e}", open.segment);
            self.fail(DbError::Failed(text))
        })
    }

    /// Points the index to durable records. Marks the segment `unsealed` as sealed.
    pub(super) fn index_records(
        &self,
        names: &[ChunkName],
        locations: &[BodyLocation],
        reason: &Append<'_>,
        unsealed: Option<u32>,
    ) -> Result<(), DbError> {
        let mut rows = lock(&self.rows);
        let mut changed: HashMap<u32, SegmentRow> = HashMap::new();
        let change =
            |changed: &mut HashMap<u32, SegmentRow>, segment: u32, f: &dyn Fn(&mut SegmentRow)| {
                let old = rows.get(&segment).copied().unwrap_or(SegmentRow::NEW);
                f(changed.entry(segment).or_insert(old));
            };
        let mut batch = IndexBatch::new(&self.db);
        if let Some(segment) = unsealed {
            change(&mut changed, segment, &|r| r.sealed = true);
        }
        let old_locations = index::locate_all(&self.db, names)?;
        for (i, ((name, new), old)) in names.iter().zip(locations).zip(old_locations).enumerate() {
            change(&mut changed, new.segment, &|r| {
                r.indexed_until = r.indexed_until.max(new.end());
            });
            let old = match old {
                Ok(old) => old,
                // The old segment is unknown, so its `live_bytes` stays too high.
                Err(DbError::Corruption(why)) => {
                    tracing::error!(%why, "replaced a damaged index entry");
                    None
                }
                Err(e) => return Err(e),
            };
            if let Append::Moved(from) = reason
                && old != Some(from[i])
            {
                continue;
            }
            if let Some(old) = old {
                change(&mut changed, old.segment, &|r| {
                    r.live_bytes = r.live_bytes.saturating_sub(old.record_len());
                });
            }
            change(&mut changed, new.segment, &|r| {
                r.live_bytes += new.record_len();
            });
            batch.put(name, *new)?;
            if matches!(reason, Append::New) && lock(&self.quarantined).remove(name) {
                batch.end_quarantine(name)?;
            }
        }
        for (segment, row) in &changed {
            batch.put_row(*segment, row)?;
        }
        batch.write(false)?;
        rows.extend(changed);
        Ok(())
    }

    pub(super) fn get(&self, name: &ChunkName, verify: Verify) -> Result<Option<Bytes>, DbError> {
        let mut failed_at = None;
        for _ in 0..READ_ATTEMPTS {
            let Some(location) = index::locate(&self.db, name)? else {
                return Ok(None);
            };
            match self.read_record(name, location, verify) {
                Ok(body) => return Ok(Some(body)),
                // The body may have been moved or deleted. Two failures at one location are damage.
                Err(why) if failed_at == Some(location) => {
                    return Err(DbError::Corruption(format!(
                        "chunk {name} is damaged (segment {}, offset {}): {why}",
                        location.segment, location.offset
                    )));
                }
                Err(_) => failed_at = Some(location),
            }
        }
        Err(DbError::Failed(format!(
            "chunk {name} moved during {READ_ATTEMPTS} reads; try again"
        )))
    }

    /// Reads the body of the record at a location.
    pub(super) fn read_record(
        &self,
        name: &ChunkName,
        location: BodyLocation,
        verify: Verify,
    ) -> Result<Bytes, String> {
        let BodyLocation {
            segment,
            offset,
            len,
        } = location;
        let file = self.files.get(segment).map_err(|e| e.to_string())?;
        let record = files::read_at(&file, u64::from(offset), RECORD_HEADER + len as usize)
            .map_err(|e| e.to_string())?;
        let record = buffers::share(record.ok_or("the segment is too short")?);
        let body = record.slice(RECORD_HEADER..);
        match RecordHeader::decode(&record[..RECORD_HEADER]) {
            Some(header) if header.name == *name && header.len == len => {
                match verify {
                    Verify::All => header.verify(segment, offset, &body)?,
                    Verify::Record => header.verify_record(segment, offset, &body)?,
                }
                Ok(body)
            }
            Some(_) => Err("another record is there".into()),
            None => Err("no record is there".into()),
        }
    }

    /// Removes names from the index, durably with the next sync of the database's log.
    /// Returns the locations that are free then.
    pub(super) fn delete(&self, names: &[ChunkName]) -> Result<Vec<BodyLocation>, DbError> {
        self.check_alive()?;
        let mut rows = lock(&self.rows);
        let mut changed: HashMap<u32, SegmentRow> = HashMap::new();
        let mut batch = IndexBatch::new(&self.db);
        let mut freed = Vec::new();
        let names: BTreeSet<ChunkName> = names.iter().copied().collect();
        let names: Vec<ChunkName> = names.into_iter().collect();
        for (name, location) in names.iter().zip(index::locate_all(&self.db, &names)?) {
            match location {
                Ok(Some(location)) => {
                    let segment = location.segment;
                    let old = rows.get(&segment).copied().unwrap_or(SegmentRow::NEW);
                    let row = changed.entry(segment).or_insert(old);
                    row.live_bytes = row.live_bytes.saturating_sub(location.record_len());
                    freed.push(location);
                }
                Ok(None) => continue,
                Err(DbError::Corruption(why)) => {
                    tracing::error!(%why, "deleted a damaged index entry");
                }
                Err(e) => return Err(e),
            }
            batch.delete(name)?;
            if lock(&self.quarantined).remove(name) {
                batch.end_quarantine(name)?;
            }
        }
        for (segment, row) in &changed {
            batch.put_row(*segment, row)?;
        }
        batch.write(false)?;
        rows.extend(changed);
        Ok(freed)
    }

    pub(super) fn quarantine(&self, name: &ChunkName, why: &str) -> Result<(), DbError> {
        let _rows = lock(&self.rows);
        let mut batch = IndexBatch::new(&self.db);
        batch.quarantine(name, why)?;
        batch.write(true)?;
        lock(&self.quarantined).insert(*name);
        Ok(())
    }
}

/// Assigns locations after the last record. Returns them and the new end of the segment.
fn place_records(open: &OpenSegment, bodies: &[(ChunkName, &[u8])]) -> (Vec<BodyLocation>, u64) {
    let mut end = open.len;
    let mut locations = Vec::with_capacity(bodies.len());
    for (_, body) in bodies {
        let location = BodyLocation {
            segment: open.segment,
            offset: end as u32,
            len: body.len() as u32,
        };
        end = location.end();
        locations.push(location);
    }
    (locations, end)
}

fn write_records(
    bodies: &[(ChunkName, &[u8])],
    locations: &[BodyLocation],
    write: impl FnOnce(&mut [IoSlice<'_>]) -> std::io::Result<()>,
) -> std::io::Result<()> {
    let headers = bodies
        .iter()
        .zip(locations)
        .map(|((name, body), at)| RecordHeader::new(at.segment, at.offset, name, body).encode());
    let bytes: usize = bodies.iter().map(|(_, b)| b.len()).sum();
    if bytes < COPY_BELOW * bodies.len() {
        let mut buffer = Vec::with_capacity(bytes + bodies.len() * RECORD_HEADER);
        for (header, (_, body)) in headers.zip(bodies) {
            buffer.extend_from_slice(&header);
            buffer.extend_from_slice(body);
        }
        return write(&mut [IoSlice::new(&buffer)]);
    }
    let headers: Vec<_> = headers.collect();
    let mut slices: Vec<IoSlice<'_>> = headers
        .iter()
        .zip(bodies)
        .flat_map(|(header, (_, body))| [IoSlice::new(header), IoSlice::new(body)])
        .collect();
    write(&mut slices)
}
