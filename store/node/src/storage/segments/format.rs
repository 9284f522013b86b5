//! The formats of segment files and of the index over them. Numbers are little endian.
//!
//! A segment file starts with `magic (8), version (1), zeros (3), segment number (u32), checksum
//! (16)`. Records follow without gaps: `magic (4), length (u32), name (32), checksum (16), body`.
//!
//! A record's checksum covers its location, name, length, and the end of its body, which is the
//! body's own checksum (see `tidepool_proto::body`). Together they cover every byte, and a record
//! in the wrong location counts as damaged. Headers stay until the file is removed, so a segment
//! can always be walked.
//!
//! An index entry is `version (1), segment (u32), offset (u32), body length (u32)`.
//! A segment's row is `version (1), flags (1), indexed until (u64), live bytes (u64)`.

use tidepool_proto::ChunkName;
use tidepool_proto::body::{MAX_BODY_LEN, check};

use crate::storage::bodies::BodyLocation;

/// Bytes before the first record.
pub(super) const SEGMENT_HEADER: usize = 32;
/// Bytes before each body.
pub(super) const RECORD_HEADER: usize = 56;

const SEGMENT_MAGIC: &[u8; 8] = b"tidepseg";
const RECORD_MAGIC: &[u8; 4] = b"\xb0dyR";
const SEGMENT_VERSION: u8 = 1;
const INDEX_VERSION: u8 = 1;
const ROW_VERSION: u8 = 1;
/// The only flag of a segment's row.
const SEALED: u8 = 1;
const CHECKSUM_LEN: usize = 16;

impl BodyLocation {
    /// Length of the record, in bytes.
    pub(super) fn record_len(&self) -> u64 {
        RECORD_HEADER as u64 + u64::from(self.len)
    }

    /// Offset of the first byte after the record.
    pub(super) fn end(&self) -> u64 {
        u64::from(self.offset) + self.record_len()
    }

    /// Encodes an index entry.
    pub(super) fn encode(&self) -> [u8; 13] {
        let mut out = [INDEX_VERSION; 13];
        out[1..5].copy_from_slice(&self.segment.to_le_bytes());
        out[5..9].copy_from_slice(&self.offset.to_le_bytes());
        out[9..].copy_from_slice(&self.len.to_le_bytes());
        out
    }

    /// Decodes an index entry, or returns `None` if this version does not know it.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes: &[u8; 13] = bytes.try_into().ok()?;
        let location = BodyLocation {
            segment: read_u32(&bytes[1..5]),
            offset: read_u32(&bytes[5..9]),
            len: read_u32(&bytes[9..]),
        };
        let fits =
            location.len as usize <= MAX_BODY_LEN && location.offset as usize >= SEGMENT_HEADER;
        (bytes[0] == INDEX_VERSION && fits).then_some(location)
    }
}

/// The database's account of a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SegmentRow {
    /// The segment receives no more records.
    pub(super) sealed: bool,
    /// Every record before this offset has been indexed, so its write may have been acknowledged.
    pub(super) indexed_until: u64,
    /// Length of the records that the index points to, in bytes.
    pub(super) live_bytes: u64,
}

impl SegmentRow {
    pub(super) const NEW: SegmentRow = SegmentRow {
        sealed: false,
        indexed_until: SEGMENT_HEADER as u64,
        live_bytes: 0,
    };

    pub(super) fn encode(&self) -> [u8; 18] {
        let mut out = [0; 18];
        out[0] = ROW_VERSION;
        out[1] = if self.sealed { SEALED } else { 0 };
        out[2..10].copy_from_slice(&self.indexed_until.to_le_bytes());
        out[10..].copy_from_slice(&self.live_bytes.to_le_bytes());
        out
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes: &[u8; 18] = bytes.try_into().ok()?;
        if bytes[0] != ROW_VERSION || bytes[1] & !SEALED != 0 {
            return None;
        }
        let read_u64 = |at: usize| {
            let mut out = [0; 8];
            out.copy_from_slice(&bytes[at..at + 8]);
            u64::from_le_bytes(out)
        };
        Some(SegmentRow {
            sealed: bytes[1] & SEALED != 0,
            indexed_until: read_u64(2),
            live_bytes: read_u64(10),
        })
    }
}

fn read_u32(bytes: &[u8]) -> u32 {
    let mut out = [0; 4];
    out.copy_from_slice(bytes);
    u32::from_le_bytes(out)
}

pub(super) fn segment_header(segment: u32) -> [u8; SEGMENT_HEADER] {
    let mut out = [0; SEGMENT_HEADER];
    out[..8].copy_from_slice(SEGMENT_MAGIC);
    out[8] = SEGMENT_VERSION;
    out[12..16].copy_from_slice(&segment.to_le_bytes());
    let sum = blake3::hash(&out[..16]);
    out[16..].copy_from_slice(&sum.as_bytes()[..CHECKSUM_LEN]);
    out
}

/// Checks that these bytes are the header of segment `segment`.
pub(super) fn check_segment_header(segment: u32, bytes: &[u8]) -> Result<(), &'static str> {
    let wanted = segment_header(segment);
    if bytes == wanted {
        return Ok(());
    }
    // A valid checksum tells the header of a later version from a damaged one.
    if bytes.len() == SEGMENT_HEADER
        && bytes[..8] == *SEGMENT_MAGIC
        && bytes[8] != SEGMENT_VERSION
        && blake3::hash(&bytes[..16]).as_bytes()[..CHECKSUM_LEN] == bytes[16..]
    {
        return Err("its version is unknown to this build");
    }
    Err("its header is damaged")
}

/// A record's header. It is not verified by decoding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RecordHeader {
    pub(super) name: ChunkName,
    pub(super) len: u32,
    sum: [u8; CHECKSUM_LEN],
}

impl RecordHeader {
    pub(super) fn new(segment: u32, offset: u32, name: &ChunkName, body: &[u8]) -> Self {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&segment.to_le_bytes());
        hasher.update(&offset.to_le_bytes());
        hasher.update(&(body.len() as u32).to_le_bytes());
        hasher.update(&name.0);
        hasher.update(&body[body.len().saturating_sub(CHECKSUM_LEN)..]);
        let mut sum = [0; CHECKSUM_LEN];
        sum.copy_from_slice(&hasher.finalize().as_bytes()[..CHECKSUM_LEN]);
        RecordHeader {
            name: *name,
            len: body.len() as u32,
            sum,
        }
    }

    pub(super) fn encode(&self) -> [u8; RECORD_HEADER] {
        let mut out = [0; RECORD_HEADER];
        out[..4].copy_from_slice(RECORD_MAGIC);
        out[4..8].copy_from_slice(&self.len.to_le_bytes());
        out[8..40].copy_from_slice(&self.name.0);
        out[40..].copy_from_slice(&self.sum);
        out
    }

    /// Decodes a header, or returns `None` if these bytes are not a header.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes: &[u8; RECORD_HEADER] = bytes.try_into().ok()?;
        let len = read_u32(&bytes[4..8]);
        if bytes[..4] != *RECORD_MAGIC || len as usize > MAX_BODY_LEN {
            return None;
        }
        let (mut name, mut sum) = ([0; 32], [0; CHECKSUM_LEN]);
        name.copy_from_slice(&bytes[8..40]);
        sum.copy_from_slice(&bytes[40..]);
        Some(RecordHeader {
            name: ChunkName(name),
            len,
            sum,
        })
    }

    /// Checks that this header and `body` were written at this location.
    pub(super) fn verify(&self, segment: u32, offset: u32, body: &[u8]) -> Result<(), String> {
        check(body).map_err(|e| e.to_string())?;
        self.verify_record(segment, offset, body)
    }

    /// Like [`RecordHeader::verify`], without the body's own checksum, which costs the most.
    pub(super) fn verify_record(
        &self,
        segment: u32,
        offset: u32,
        body: &[u8],
    ) -> Result<(), String> {
        if *self != RecordHeader::new(segment, offset, &self.name, body) {
            return Err("the checksum of the record does not match".to_owned());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidepool_proto::DomainKey;

    /// Bytes of the first build with this format. A change breaks every existing store.
    const GOLDEN: &str = include_str!("../../../tests/golden/segment.hex");

    fn body() -> (ChunkName, Vec<u8>) {
        let key = DomainKey::new([7; 32]);
        let name = key.name(b"golden");
        (name, key.encode(&name, b"golden", &[], None))
    }

    #[test]
    fn encoded_formats_match_golden_file() {
        let (name, _) = body();
        // A fixed body: the format of bodies is tested elsewhere.
        let body = [9; 40];
        let mut bytes = segment_header(3).to_vec();
        bytes.extend(RecordHeader::new(3, 32, &name, &body).encode());
        let location = BodyLocation {
            segment: 3,
            offset: 32,
            len: 40,
        };
        bytes.extend(location.encode());
        let row = SegmentRow {
            sealed: true,
            indexed_until: location.end(),
            live_bytes: location.record_len(),
        };
        bytes.extend(row.encode());
        let hex: String = bytes.iter().map(|b| format!("{b:02x}")).collect();
        assert_eq!(hex, GOLDEN.trim());
        assert_eq!(BodyLocation::decode(&location.encode()), Some(location));
        assert_eq!(SegmentRow::decode(&row.encode()), Some(row));
    }

    #[test]
    fn flipped_bit_in_record_or_header_is_detected() {
        let (name, body) = body();
        let head = RecordHeader::new(1, 32, &name, &body);
        let mut record = head.encode().to_vec();
        record.extend_from_slice(&body);
        let whole = |record: &[u8], segment: u32, offset: u32| {
            RecordHeader::decode(&record[..RECORD_HEADER])
                .filter(|h| h.len as usize == record.len() - RECORD_HEADER)
                .is_some_and(|h| h.verify(segment, offset, &record[RECORD_HEADER..]).is_ok())
        };
        assert!(whole(&record, 1, 32));
        assert!(!whole(&record, 2, 32) && !whole(&record, 1, 33));
        for bit in 0..record.len() * 8 {
            let mut bad = record.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(!whole(&bad, 1, 32), "bit {bit}");
        }
        for bit in 0..SEGMENT_HEADER * 8 {
            let mut bad = segment_header(1);
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(check_segment_header(1, &bad).is_err(), "bit {bit}");
        }
        assert!(check_segment_header(2, &segment_header(1)).is_err());
    }
}
