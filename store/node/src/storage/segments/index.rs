//! The index in the database: locations of bodies, a row for each segment, and quarantined names.
//!
//! `log`, `recover` and `reclaim` write it. A *quarantined* body is damaged and has no good copy.

use std::collections::BTreeMap;

use rocksdb::{Direction, IteratorMode, ReadOptions, WriteBatch};
use tidepool_proto::ChunkName;

use super::format::SegmentRow;
use crate::storage::bodies::{BodyLocation, Page};
use crate::storage::db::{BODIES, Db, DbError, SEGMENTS, seal, unseal};

// The first byte of a key in the column family `SEGMENTS`.
const ROW: u8 = b's';
const QUARANTINE: u8 = b'q';

fn row_key(segment: u32) -> [u8; 5] {
    let mut key = [ROW; 5];
    key[1..].copy_from_slice(&segment.to_be_bytes());
    key
}

fn quarantine_key(name: &ChunkName) -> [u8; 33] {
    let mut key = [QUARANTINE; 33];
    key[1..].copy_from_slice(&name.0);
    key
}

/// Index changes that become visible together.
pub(super) struct IndexBatch<'a> {
    db: &'a Db,
    writes: WriteBatch,
}

impl<'a> IndexBatch<'a> {
    pub(super) fn new(db: &'a Db) -> Self {
        Self {
            db,
            writes: WriteBatch::default(),
        }
    }

    pub(super) fn put(&mut self, name: &ChunkName, location: BodyLocation) -> Result<(), DbError> {
        let value = seal(&name.0, &location.encode());
        self.writes.put_cf(&self.db.family(BODIES)?, name.0, value);
        Ok(())
    }

    pub(super) fn delete(&mut self, name: &ChunkName) -> Result<(), DbError> {
        self.writes.delete_cf(&self.db.family(BODIES)?, name.0);
        Ok(())
    }

    pub(super) fn put_row(&mut self, segment: u32, row: &SegmentRow) -> Result<(), DbError> {
        let key = row_key(segment);
        let family = self.db.family(SEGMENTS)?;
        self.writes.put_cf(&family, key, seal(&key, &row.encode()));
        Ok(())
    }

    pub(super) fn delete_row(&mut self, segment: u32) -> Result<(), DbError> {
        let family = self.db.family(SEGMENTS)?;
        self.writes.delete_cf(&family, row_key(segment));
        Ok(())
    }

    pub(super) fn quarantine(&mut self, name: &ChunkName, why: &str) -> Result<(), DbError> {
        let key = quarantine_key(name);
        let value = seal(&key, why.as_bytes());
        self.writes.put_cf(&self.db.family(SEGMENTS)?, key, value);
        Ok(())
    }

    pub(super) fn end_quarantine(&mut self, name: &ChunkName) -> Result<(), DbError> {
        let family = self.db.family(SEGMENTS)?;
        self.writes.delete_cf(&family, quarantine_key(name));
        Ok(())
    }

    pub(super) fn write(self, sync: bool) -> Result<(), DbError> {
        self.db.write(self.writes, sync)
    }
}

/// Locates a stored body.
pub(super) fn locate(db: &Db, name: &ChunkName) -> Result<Option<BodyLocation>, DbError> {
    let value = db.rocks.get_pinned_cf(&db.family(BODIES)?, name.0)?;
    value.map(|v| decode_location(name, &v)).transpose()
}

/// Locates many bodies.
pub(super) fn locate_all(
    db: &Db,
    names: &[ChunkName],
) -> Result<Vec<Result<Option<BodyLocation>, DbError>>, DbError> {
    let family = db.family(BODIES)?;
    let keys = names.iter().map(|n| &n.0);
    let values = db.rocks.batched_multi_get_cf(&family, keys, false);
    let decode = |(name, value): (&ChunkName, Result<Option<rocksdb::DBPinnableSlice<'_>>, _>)| {
        value?.map(|v| decode_location(name, &v)).transpose()
    };
    Ok(names.iter().zip(values).map(decode).collect())
}

fn decode_location(name: &ChunkName, value: &[u8]) -> Result<BodyLocation, DbError> {
    let value = unseal(&name.0, value.to_vec())?;
    BodyLocation::decode(&value).ok_or_else(|| {
        DbError::Corruption(format!(
            "the index entry of chunk {name} is unknown to this version"
        ))
    })
}

/// Lists up to `max` names that follow `after`.
pub(super) fn list_page(db: &Db, after: Option<&ChunkName>, max: usize) -> Result<Page, DbError> {
    let family = db.family(BODIES)?;
    let mut options = ReadOptions::default();
    options.fill_cache(false);
    let mode = match after {
        Some(name) => IteratorMode::From(&name.0, Direction::Forward),
        None => IteratorMode::Start,
    };
    let mut out = Vec::new();
    for item in db.rocks.iterator_cf_opt(&family, options, mode) {
        let (key, value) = item?;
        let Ok(name) = <[u8; 32]>::try_from(&*key) else {
            let text = format!("the index has a name of {} bytes instead of 32", key.len());
            return Err(DbError::Corruption(text));
        };
        let name = ChunkName(name);
        if after == Some(&name) {
            continue;
        }
        if out.len() == max {
            break;
        }
        out.push((name, decode_location(&name, &value).ok()));
    }
    Ok(out)
}

/// Loads the rows of all segments.
pub(super) fn load_rows(db: &Db) -> Result<BTreeMap<u32, SegmentRow>, DbError> {
    let family = db.family(SEGMENTS)?;
    let mut out = BTreeMap::new();
    for item in db
        .rocks
        .iterator_cf(&family, IteratorMode::From(&[ROW], Direction::Forward))
    {
        let (key, value) = item?;
        if key.first() != Some(&ROW) {
            break;
        }
        let segment = key.get(1..).and_then(|k| <[u8; 4]>::try_from(k).ok());
        let row = SegmentRow::decode(&unseal(&key, value.into_vec())?);
        let (Some(segment), Some(row)) = (segment, row) else {
            return Err(DbError::Corruption(
                "a segment row is unknown to this version".into(),
            ));
        };
        out.insert(u32::from_be_bytes(segment), row);
    }
    Ok(out)
}

/// Lists up to `max` quarantined names with their reasons.
pub(super) fn list_quarantined(db: &Db, max: usize) -> Result<Vec<(ChunkName, String)>, DbError> {
    let family = db.family(SEGMENTS)?;
    let mut out = Vec::new();
    let mode = IteratorMode::From(&[QUARANTINE], Direction::Forward);
    for item in db.rocks.iterator_cf(&family, mode) {
        let (key, value) = item?;
        if key.first() != Some(&QUARANTINE) || out.len() == max {
            break;
        }
        let why = unseal(&key, value.into_vec())?;
        if let Some(name) = key.get(1..).and_then(|k| <[u8; 32]>::try_from(k).ok()) {
            out.push((ChunkName(name), String::from_utf8_lossy(&why).into_owned()));
        }
    }
    Ok(out)
}
