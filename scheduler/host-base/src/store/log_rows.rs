//! The saved part of a sandbox's log: a ring of sealed rows. `sandbox/log_keeper.rs` writes it, and
//! `operations/logs/` reads it. Layout: `docs/reference/formats.md`.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use tidepool_proto::{Epoch, SandboxId};
use tidepool_runtime::LogPiece;

use crate::error::Result;
use crate::store::records::describe_damage;
use crate::store::transfer::Store;

const PREFIX: &str = "log/";
const ROWS: u64 = 32;
/// A segment is full from this size on. Each save writes the newest segment anew.
const SEGMENT_BYTES: usize = 48 << 10;
/// The bytes of a piece's JSON without its key and its data.
const PIECE_BYTES: usize = 48;

#[derive(Clone, Serialize, Deserialize)]
struct SavedPiece {
    #[serde(rename = "t")]
    time_us: u64,
    #[serde(rename = "k")]
    key: String,
    #[serde(rename = "e", default, skip_serializing_if = "std::ops::Not::not")]
    is_stderr: bool,
    #[serde(rename = "o", default, skip_serializing_if = "Option::is_none")]
    offset: Option<u64>,
    /// Base64.
    #[serde(rename = "d")]
    data: String,
}

/// The value of one row.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Segment {
    /// Counts the segments of the sandbox.
    number: u64,
    /// Counts the writes to all its rows.
    version: u64,
    pieces: Vec<SavedPiece>,
}

impl Segment {
    pub(crate) fn last_us(&self) -> u64 {
        self.pieces.last().map_or(0, |piece| piece.time_us)
    }

    /// Appends the pieces that are newer than its own, and moves on to new segments as needed.
    /// Returns the segments to write, oldest first.
    pub(crate) fn append(&mut self, pieces: Vec<LogPiece>) -> Vec<Self> {
        let measure = |piece: &SavedPiece| PIECE_BYTES + piece.key.len() + piece.data.len();
        let mut bytes: usize = self.pieces.iter().map(measure).sum();
        let (mut changed, mut is_changed) = (Vec::new(), false);
        for piece in pieces {
            if piece.time_us <= self.last_us() {
                continue;
            }
            if bytes >= SEGMENT_BYTES {
                changed.extend(is_changed.then(|| self.clone()));
                (self.number, self.pieces) = (self.number + 1, Vec::new());
                (bytes, is_changed) = (0, false);
            }
            self.version += u64::from(!is_changed);
            let saved = SavedPiece {
                time_us: piece.time_us,
                key: piece.job,
                is_stderr: piece.stderr,
                offset: piece.offset,
                data: STANDARD.encode(piece.data),
            };
            (bytes, is_changed) = (bytes + measure(&saved), true);
            self.pieces.push(saved);
        }
        changed.extend(is_changed.then(|| self.clone()));
        changed.split_off(changed.len().saturating_sub(ROWS as usize))
    }
}

impl Store {
    /// Reads the saved pieces, oldest first.
    pub async fn read_log(&self, id: SandboxId) -> Result<Vec<LogPiece>> {
        let segments = self.read_segments(id).await?.into_iter();
        let decode = |saved: SavedPiece| {
            let data = STANDARD.decode(saved.data);
            Ok(LogPiece {
                time_us: saved.time_us,
                job: saved.key,
                stderr: saved.is_stderr,
                offset: saved.offset,
                data: data.map_err(|e| describe_damage("a log", &e.to_string()))?,
            })
        };
        segments.flat_map(|s| s.pieces).map(decode).collect()
    }

    /// Returns an empty segment if nothing is saved.
    pub(crate) async fn read_newest_segment(&self, id: SandboxId) -> Result<Segment> {
        Ok(self.read_segments(id).await?.pop().unwrap_or_default())
    }

    async fn read_segments(&self, id: SandboxId) -> Result<Vec<Segment>> {
        let mut segments: Vec<Segment> = self.open_rows(Some(id), PREFIX).await?;
        segments.sort_by_key(|segment| segment.number);
        Ok(segments)
    }

    pub(crate) async fn save_segment(
        &self,
        holder: (SandboxId, Epoch),
        segment: &Segment,
    ) -> Result<()> {
        let key = format!("{PREFIX}{:02}", segment.number % ROWS);
        let row = self.seal_row(key, segment.version, segment);
        Ok(self.client.write_row(Some(holder), row).await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build_pieces(times: std::ops::RangeInclusive<u64>, len: usize) -> Vec<LogPiece> {
        let build = |time_us| LogPiece {
            time_us,
            job: "k".into(),
            stderr: false,
            offset: None,
            data: vec![b'x'; len],
        };
        times.map(build).collect()
    }

    #[test]
    fn segments_take_each_piece_once_and_get_rising_versions() {
        let summarize = |changed: Vec<Segment>| {
            Vec::from_iter((changed.iter()).map(|s| (s.number, s.version, s.pieces.len())))
        };
        let mut newest = Segment::default();
        assert_eq!(
            summarize(newest.append(build_pieces(1..=2, 1))),
            [(0, 1, 2)]
        );
        assert!(newest.append(build_pieces(1..=2, 1)).is_empty());
        let large = newest.append(build_pieces(2..=6, 16 << 10));
        assert_eq!(summarize(large), [(0, 2, 5), (1, 3, 1)]);
        let flood = newest.append(build_pieces(7..=200, 16 << 10));
        assert_eq!((flood.len() as u64, newest.last_us()), (ROWS, 200));
    }
}
