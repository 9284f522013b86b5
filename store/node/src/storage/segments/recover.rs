//! Brings segments and index into agreement at start, for `Segments::open`.
//!
//! Records before a segment's `indexed_until` were promised (reported as stored) and are left
//! alone; reads detect damage there. Later records may have lost their index entries in a crash:
//! whole records are indexed again, and the file is cut at the first torn one.

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::Arc;

use tidepool_proto::ChunkName;

use super::files;
use super::format::{
    RECORD_HEADER, RecordHeader, SEGMENT_HEADER, SegmentRow, check_segment_header,
};
use super::index::{self, IndexBatch};
use super::log::{Append, OpenSegment, SegmentLog, lock};
use crate::error::StoreError;
use crate::storage::bodies::BodyLocation;
use crate::storage::db::DbError;

/// Number of records indexed together.
const BATCH: usize = 4096;
/// Number of quarantined names that are loaded.
const MAX_QUARANTINED: usize = 1 << 16;

fn start_error(e: DbError) -> StoreError {
    match e {
        DbError::Corruption(why) => StoreError::Damaged(why),
        other => StoreError::Stopped(other.to_string()),
    }
}

/// Recovers all segments, and opens the newest one for new records if it is whole.
pub(super) fn recover(log: &SegmentLog) -> Result<(), StoreError> {
    let rows = index::load_rows(&log.db).map_err(start_error)?;
    let quarantined = index::list_quarantined(&log.db, MAX_QUARANTINED).map_err(start_error)?;
    lock(&log.quarantined).extend(quarantined.into_iter().map(|(name, _)| name));
    let found = log
        .files
        .list()
        .map_err(|e| StoreError::io(log.db.path(), e))?;
    *lock(&log.rows) = drop_removed_segments(log, rows, &found).map_err(start_error)?;
    let mut newest = None;
    for segment in found {
        match recover_segment(log, segment)? {
            Recovered::Removed => {}
            Recovered::Closed => newest = None,
            Recovered::Appendable(open) => newest = Some(open),
        }
    }
    seal_all_but(log, newest.as_ref().map(|s| s.segment)).map_err(start_error)?;
    *lock(&log.open) = newest;
    Ok(())
}

enum Recovered {
    /// The segment held nothing that was promised.
    Removed,
    /// The segment is sealed, full or damaged.
    Closed,
    Appendable(OpenSegment),
}

fn recover_segment(log: &SegmentLog, segment: u32) -> Result<Recovered, StoreError> {
    let io = |e| StoreError::io(log.files.path(segment), e);
    let file = log.files.get(segment).map_err(io)?;
    let len = file.metadata().map_err(io)?.len();
    let row = lock(&log.rows).get(&segment).copied();
    let header = check_header(&file, segment).map_err(io)?;
    if let (None, Err(why)) = (row, header) {
        // A crash tore its first batch, so nothing in it was promised.
        tracing::warn!(segment, why, bytes = len, "removed a torn segment");
        log.files.remove(segment).map_err(io)?;
        return Ok(Recovered::Removed);
    }
    if let Err(why) = header {
        tracing::error!(segment, why, "segment is damaged");
    }
    let row = row.unwrap_or(SegmentRow::NEW);
    if len < row.indexed_until {
        let bytes = row.indexed_until - len;
        tracing::error!(
            segment,
            bytes,
            "segment is too short: stored bodies are lost"
        );
    }
    let is_whole = len >= row.indexed_until && header.is_ok();
    let mut end = row.indexed_until;
    if is_whole && len > row.indexed_until {
        end = index_tail(log, &file, segment, row.indexed_until, len)?;
        if end < len {
            tracing::warn!(segment, bytes = len - end, "cut a torn tail");
            file.set_len(end)
                .and_then(|()| file.sync_all())
                .map_err(io)?;
        }
    }
    if !is_whole || row.sealed || end >= log.options.segment_bytes {
        return Ok(Recovered::Closed);
    }
    Ok(Recovered::Appendable(OpenSegment {
        segment,
        file,
        len: end,
        unsealed: None,
    }))
}

/// Drops the rows of removed segments. A row with live bytes but without a file is a loss.
fn drop_removed_segments(
    log: &SegmentLog,
    mut rows: BTreeMap<u32, SegmentRow>,
    found: &[u32],
) -> Result<BTreeMap<u32, SegmentRow>, DbError> {
    let mut batch = IndexBatch::new(&log.db);
    let mut result = Ok(());
    rows.retain(|segment, row| {
        if found.binary_search(segment).is_ok() {
            return true;
        }
        if row.live_bytes > 0 {
            // Keep the row: its number is not reused, and reads of its names report damage.
            tracing::error!(
                segment,
                bytes = row.live_bytes,
                "segment with bodies is missing"
            );
            return true;
        }
        result = result.clone().and(batch.delete_row(*segment));
        false
    });
    result?;
    batch.write(false)?;
    Ok(rows)
}

/// Marks every segment as sealed except the one that receives new records.
fn seal_all_but(log: &SegmentLog, open: Option<u32>) -> Result<(), DbError> {
    let mut rows = lock(&log.rows);
    let mut batch = IndexBatch::new(&log.db);
    for (segment, row) in rows.iter_mut() {
        if Some(*segment) != open && !row.sealed {
            row.sealed = true;
            batch.put_row(*segment, row)?;
        }
    }
    batch.write(true)
}

/// The outer error is a failed read, the inner one the reason why the header is invalid.
fn check_header(file: &File, segment: u32) -> std::io::Result<Result<(), &'static str>> {
    Ok(match files::read_at(file, 0, SEGMENT_HEADER)? {
        Some(bytes) => check_segment_header(segment, &bytes),
        None => Err("its header is incomplete"),
    })
}

/// Indexes the records in `from..len` up to the first torn one. Returns its offset, or `len`.
fn index_tail(
    log: &SegmentLog,
    file: &Arc<File>,
    segment: u32,
    from: u64,
    len: u64,
) -> Result<u64, StoreError> {
    let io = |e| StoreError::io(log.files.path(segment), e);
    // These records may never have been synced, and the index may only name durable ones.
    file.sync_all().map_err(io)?;
    let mut at = from;
    let mut found: Vec<(ChunkName, BodyLocation)> = Vec::new();
    let mut total = 0;
    loop {
        let next = read_whole_record(file, segment, at, len).map_err(io)?;
        if let Some((name, location)) = next {
            at = location.end();
            total += 1;
            found.push((name, location));
        }
        if !found.is_empty() && (next.is_none() || found.len() == BATCH) {
            // Of two records with the same name, the later one is newer.
            let unique: BTreeMap<ChunkName, BodyLocation> = found.drain(..).collect();
            let (names, locations): (Vec<_>, Vec<_>) = unique.into_iter().unzip();
            log.index_records(&names, &locations, &Append::New, None)
                .map_err(start_error)?;
        }
        if next.is_none() {
            break;
        }
    }
    if total > 0 {
        tracing::info!(
            segment,
            records = total,
            "indexed records that a crash left out"
        );
    }
    Ok(at)
}

/// Reads the record at offset `at` of a file of `len` bytes. `None`: there is none, or it is torn.
fn read_whole_record(
    file: &File,
    segment: u32,
    at: u64,
    len: u64,
) -> std::io::Result<Option<(ChunkName, BodyLocation)>> {
    if at + RECORD_HEADER as u64 > len {
        return Ok(None);
    }
    let header = files::read_at(file, at, RECORD_HEADER)?;
    let Some(header) = header.as_deref().and_then(RecordHeader::decode) else {
        return Ok(None);
    };
    let Ok(offset) = u32::try_from(at) else {
        return Ok(None);
    };
    let location = BodyLocation {
        segment,
        offset,
        len: header.len,
    };
    if location.end() > len {
        return Ok(None);
    }
    let body = files::read_at(file, at + RECORD_HEADER as u64, header.len as usize)?;
    let is_whole = body.is_some_and(|body| header.verify(segment, offset, &body).is_ok());
    Ok(is_whole.then_some((header.name, location)))
}
