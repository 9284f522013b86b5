//! The history of a sandbox as a list of rows. Backups keep it in this form, and the store imports
//! it so.
//!
//! Layout: `docs/reference/formats.md`.

use crate::codec::{FormatError, Reader, Writer};
use crate::ids::{ChunkName, TurnNo};
use crate::manifest::{MAX_MANIFEST_LEN, Manifest};
use crate::turn::{MAX_TURN_LEN, TurnHeader};

const FORMAT: &str = "history rows";
const VERSION: u8 = 1;
const TURN: u8 = 0;
const CHECKPOINT: u8 = 1;
const KEPT_CHECKPOINT: u8 = 2;
/// The most bytes of the rows of one import request.
pub const MAX_IMPORT_BYTES: usize = 1 << 20;

/// A record of a sandbox, as the store has it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HistoryRow {
    /// An encoded turn record.
    Turn(Vec<u8>),
    Checkpoint {
        /// The turn that committed it.
        turn: TurnNo,
        /// It is kept regardless of the retention rules.
        is_kept: bool,
        manifest: Vec<u8>,
    },
}

impl HistoryRow {
    /// Returns an upper bound of its encoded length.
    pub fn estimate_len(&self) -> usize {
        let (Self::Turn(bytes)
        | Self::Checkpoint {
            manifest: bytes, ..
        }) = self;
        bytes.len() + 16
    }
}

pub fn encode_rows(rows: &[HistoryRow]) -> Vec<u8> {
    let mut w = Writer::versioned(VERSION);
    for row in rows {
        match row {
            HistoryRow::Turn(record) => {
                w.u8(TURN);
                w.bytes(record);
            }
            HistoryRow::Checkpoint {
                turn,
                is_kept,
                manifest,
            } => {
                w.u8(if *is_kept {
                    KEPT_CHECKPOINT
                } else {
                    CHECKPOINT
                });
                w.varint(turn.0);
                w.bytes(manifest);
            }
        }
    }
    w.into_bytes()
}

pub fn decode_rows(bytes: &[u8]) -> Result<Vec<HistoryRow>, FormatError> {
    let mut r = Reader::versioned(FORMAT, bytes, VERSION)?;
    let mut rows = Vec::new();
    while r.left() > 0 {
        rows.push(match r.u8()? {
            TURN => HistoryRow::Turn(r.bytes(MAX_TURN_LEN)?.to_vec()),
            tag @ (CHECKPOINT | KEPT_CHECKPOINT) => HistoryRow::Checkpoint {
                turn: TurnNo(r.varint()?),
                is_kept: tag == KEPT_CHECKPOINT,
                manifest: r.bytes(MAX_MANIFEST_LEN)?.to_vec(),
            },
            tag => return Err(r.invalid(format!("{tag} is no kind of row"))),
        });
    }
    Ok(rows)
}

/// Returns the chunks from which all chunks of the rows are reachable.
pub fn list_roots(rows: &[HistoryRow]) -> Result<Vec<ChunkName>, FormatError> {
    let mut roots = Vec::new();
    for row in rows {
        match row {
            HistoryRow::Turn(record) => roots.extend(TurnHeader::decode(record)?.links),
            HistoryRow::Checkpoint { manifest, .. } => {
                roots.extend(Manifest::decode(manifest)?.links());
            }
        }
    }
    Ok(roots)
}
