//! The values of a group's state. Each starts with a version byte.
//!
//! The handlers write them. [`crate::keys::Table`] lists which table holds which record.
//!
//! Sandboxes and images of the default domain have version 2. In other domains they have version 3:
//! the domain follows the version byte.

use tidepool_proto::codec::{Reader, Writer};
use tidepool_proto::{
    CheckpointId, ChunkName, DomainId, Epoch, FormatError, GcRound, SandboxId, TurnNo,
};

use crate::kv::ReadError;

const VERSION: u8 = 2;
const VERSION_WITH_DOMAIN: u8 = 3;
const MAX_DOMAIN: usize = 64;
const MAX_NAME: usize = tidepool_proto::wire::MAX_RECORD_NAME;
/// The most root chunks of an image.
pub(crate) const MAX_IMAGE_ROOTS: usize = 16;

impl From<FormatError> for ReadError {
    fn from(e: FormatError) -> Self {
        ReadError(e.to_string())
    }
}

/// Starts a row: writes the version, then the domain unless it is the default.
fn start_row_with_domain(domain: &DomainId) -> Writer {
    if *domain == DomainId::default() {
        return Writer::versioned(VERSION);
    }
    let mut w = Writer::versioned(VERSION_WITH_DOMAIN);
    w.bytes(domain.as_str().as_bytes());
    w
}

/// Reads the version and the domain of a row.
fn read_row_with_domain<'a>(
    of: &'static str,
    bytes: &'a [u8],
) -> Result<(DomainId, Reader<'a>), ReadError> {
    if bytes.first() != Some(&VERSION_WITH_DOMAIN) {
        return Ok((DomainId::default(), Reader::versioned(of, bytes, VERSION)?));
    }
    let mut r = Reader::versioned(of, bytes, VERSION_WITH_DOMAIN)?;
    let domain = r.text(MAX_DOMAIN)?.parse();
    let domain: DomainId = domain.map_err(|_| r.invalid("not a domain"))?;
    if domain == DomainId::default() {
        return Err(r.invalid("a row of the default domain names it").into());
    }
    Ok((domain, r))
}

/// A sandbox without its metadata.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SandboxState {
    pub domain: DomainId,
    pub name: String,
    pub epoch: Epoch,
    /// The token with which the current epoch was acquired. Zero for the creator.
    pub token: [u8; 16],
    /// The number of committed turns.
    pub turns: u64,
    /// The last committed turn, or 0.
    pub last_turn: TurnNo,
    /// The checkpoint of the last turn.
    pub head: Option<CheckpointId>,
    /// Grows with each change of the metadata.
    pub meta_version: u64,
    /// Grows with each change of the history: a turn committed, a checkpoint removed, kept or
    /// released, or the labels changed.
    pub changes: u64,
}

impl SandboxState {
    /// Counts the changes of the history that are no turns. A decision of retention holds as long
    /// as this count stays, since new turns only make old checkpoints older.
    pub fn count_edits(&self) -> u64 {
        self.changes.wrapping_sub(self.turns)
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut w = start_row_with_domain(&self.domain);
        w.bytes(self.name.as_bytes());
        w.varint(self.epoch.0);
        w.raw(&self.token);
        w.varint(self.turns);
        w.varint(self.last_turn.0);
        w.option(self.head, |w, h| w.raw(&h.0));
        w.varint(self.meta_version);
        w.varint(self.changes);
        w.into_bytes()
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, ReadError> {
        let (domain, mut r) = read_row_with_domain("sandbox state", bytes)?;
        let state = Self {
            domain,
            name: r.text(MAX_NAME)?,
            epoch: Epoch(r.varint()?),
            token: r.array()?,
            turns: r.varint()?,
            last_turn: TurnNo(r.varint()?),
            head: r.option(|r| Ok(CheckpointId(r.array()?)))?,
            meta_version: r.varint()?,
            changes: r.varint()?,
        };
        r.finish()?;
        Ok(state)
    }
}

/// The session of an upload. It protects nothing; a collection waits a while for open sessions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SessionState {
    /// Expiry by the leader's clock, in milliseconds since the Unix epoch.
    pub expires_ms: u64,
    /// The collection round of the group when the session opened.
    pub round: GcRound,
}

impl SessionState {
    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::versioned(VERSION);
        w.varint(self.expires_ms);
        w.varint(self.round.0);
        w.into_bytes()
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, ReadError> {
        let mut r = Reader::versioned("session", bytes, VERSION)?;
        let state = Self {
            expires_ms: r.varint()?,
            round: GcRound(r.varint()?),
        };
        r.finish()?;
        Ok(state)
    }
}

/// A stored chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChunkState {
    /// The size of its body in bytes.
    pub len: u32,
    /// The collection round in which it was last added or pinned.
    pub stamp: GcRound,
    /// The body links to other chunks.
    pub linked: bool,
}

impl ChunkState {
    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::versioned(VERSION);
        w.varint(u64::from(self.len));
        w.varint(self.stamp.0);
        w.u8(u8::from(self.linked));
        w.into_bytes()
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, ReadError> {
        let mut r = Reader::versioned("chunk", bytes, VERSION)?;
        let state = Self {
            len: r.varint_u32()?,
            stamp: GcRound(r.varint()?),
            linked: match r.u8()? {
                0 => false,
                1 => true,
                v => return Err(r.invalid(format!("{v} is not a boolean")).into()),
            },
        };
        r.finish()?;
        Ok(state)
    }
}

/// The progress of chunk collection in a group. See [`crate::gc`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GcState {
    /// The newest round that began here. Pins, reads and removals carry it.
    pub round: GcRound,
    /// Commits based on a round before this one are refused.
    pub fence: GcRound,
    /// The token of the collector that started the newest round. Zero outside the meta group.
    pub token: [u8; 16],
}

impl Default for GcState {
    fn default() -> Self {
        Self {
            round: GcRound::FIRST,
            fence: GcRound::FIRST,
            token: [0; 16],
        }
    }
}

impl GcState {
    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::versioned(VERSION);
        w.varint(self.round.0);
        w.varint(self.fence.0);
        w.raw(&self.token);
        w.into_bytes()
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, ReadError> {
        let mut r = Reader::versioned("collection state", bytes, VERSION)?;
        let state = Self {
            round: GcRound(r.varint()?),
            fence: GcRound(r.varint()?),
            token: r.array()?,
        };
        if state.fence == GcRound::NONE || state.fence > state.round {
            return Err(r.invalid("the fence is zero or beyond the round").into());
        }
        r.finish()?;
        Ok(state)
    }
}

/// Marks the id of a sandbox that was removed, or that must never be created.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tombstone {
    /// The shard's round at the removal. Collections up to this round keep the sandbox's chunks.
    pub removed: GcRound,
    /// The former name, or empty if the sandbox never existed.
    pub name: String,
}

impl Tombstone {
    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::versioned(VERSION);
        w.varint(self.removed.0);
        w.bytes(self.name.as_bytes());
        w.into_bytes()
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, ReadError> {
        let mut r = Reader::versioned("tombstone", bytes, VERSION)?;
        let state = Self {
            removed: GcRound(r.varint()?),
            name: r.text(MAX_NAME)?,
        };
        r.finish()?;
        Ok(state)
    }
}

/// An image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageState {
    pub domain: DomainId,
    /// The chunks from which all others of the image are reachable.
    pub roots: Vec<ChunkName>,
    /// Written and read by hosts only.
    pub record: Vec<u8>,
}

impl ImageState {
    pub fn encode(&self) -> Vec<u8> {
        let mut w = start_row_with_domain(&self.domain);
        w.varint(self.roots.len() as u64);
        for root in &self.roots {
            w.raw(&root.0);
        }
        w.raw(&self.record);
        w.into_bytes()
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, ReadError> {
        let (domain, mut r) = read_row_with_domain("image", bytes)?;
        let n = r.count(MAX_IMAGE_ROOTS, ChunkName::LEN)?;
        let roots = (0..n).map(|_| r.chunk_name()).collect::<Result<_, _>>()?;
        let record = r.raw(r.left())?.to_vec();
        Ok(Self {
            domain,
            roots,
            record,
        })
    }
}

/// Totals of a shard.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ShardStats {
    pub chunks: u64,
    /// The size of all bodies.
    pub chunk_bytes: u64,
}

impl ShardStats {
    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::versioned(VERSION);
        w.varint(self.chunks);
        w.varint(self.chunk_bytes);
        w.into_bytes()
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, ReadError> {
        let mut r = Reader::versioned("shard statistics", bytes, VERSION)?;
        let state = Self {
            chunks: r.varint()?,
            chunk_bytes: r.varint()?,
        };
        r.finish()?;
        Ok(state)
    }
}

pub(crate) fn encode_number(n: u64) -> Vec<u8> {
    let mut w = Writer::versioned(VERSION);
    w.varint(n);
    w.into_bytes()
}

/// Decodes a row that holds one number: a turn or a version.
pub fn decode_number(bytes: &[u8]) -> Result<u64, ReadError> {
    let mut r = Reader::versioned("number", bytes, VERSION)?;
    let n = r.varint()?;
    r.finish()?;
    Ok(n)
}

pub(crate) fn encode_sandbox_id(id: &SandboxId) -> Vec<u8> {
    let mut w = Writer::versioned(VERSION);
    w.raw(&id.0);
    w.into_bytes()
}

/// Decodes the row of a name.
pub fn decode_sandbox_id(bytes: &[u8]) -> Result<SandboxId, ReadError> {
    let mut r = Reader::versioned("sandbox id", bytes, VERSION)?;
    let id = SandboxId(r.array()?);
    r.finish()?;
    Ok(id)
}

/// The manifest of a checkpoint, in the shard of its sandbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ManifestRow<'a> {
    /// The shard's round at the removal; `None` while the checkpoint exists. Collections up to this
    /// round keep its chunks.
    pub removed: Option<GcRound>,
    pub id: CheckpointId,
    pub manifest: &'a [u8],
}

impl<'a> ManifestRow<'a> {
    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::versioned(VERSION);
        w.option(self.removed, |w, round| w.varint(round.0));
        w.raw(&self.id.0);
        w.raw(self.manifest);
        w.into_bytes()
    }

    /// Decodes a row and checks the hash of the manifest.
    pub fn decode(bytes: &'a [u8]) -> Result<Self, ReadError> {
        let mut r = Reader::versioned("manifest row", bytes, VERSION)?;
        let removed = r.option(|r| Ok(GcRound(r.varint()?)))?;
        let id = CheckpointId(r.array()?);
        let manifest = r.raw(r.left())?;
        if tidepool_proto::manifest::Manifest::id_of(manifest) != id {
            return Err(ReadError(format!(
                "the manifest of checkpoint {id} is damaged: its hash does not match"
            )));
        }
        Ok(Self {
            removed,
            id,
            manifest,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_without_a_domain_belongs_to_the_default_one() {
        // Version 2, no roots, the record "r".
        let image = ImageState::decode(b"\x02\x00r").unwrap();
        assert_eq!(image.domain, DomainId::default());
        assert_eq!(image.encode(), b"\x02\x00r");
        assert!(ImageState::decode(b"\x03\x07default\x00r").is_err());
        assert_eq!(
            ImageState::decode(b"\x03\x01b\x00r")
                .unwrap()
                .domain
                .as_str(),
            "b"
        );
    }

    #[test]
    fn records_round_trip_and_damaged_bytes_are_refused() {
        for domain in ["default", "b"] {
            let state = SandboxState {
                domain: domain.parse().unwrap(),
                name: "a".into(),
                epoch: Epoch(3),
                token: [1; 16],
                turns: 9,
                last_turn: TurnNo(8),
                head: Some(CheckpointId([2; 32])),
                meta_version: 1,
                changes: 4,
            };
            let bytes = state.encode();
            assert_eq!(SandboxState::decode(&bytes), Ok(state));
            for len in 0..bytes.len() {
                assert!(SandboxState::decode(&bytes[..len]).is_err());
            }
            let image = ImageState {
                domain: domain.parse().unwrap(),
                roots: vec![ChunkName([1; 32])],
                record: b"r".to_vec(),
            };
            assert_eq!(ImageState::decode(&image.encode()), Ok(image));
        }
        let session = SessionState {
            expires_ms: 77,
            round: GcRound(3),
        };
        assert_eq!(SessionState::decode(&session.encode()), Ok(session));
        let chunk = ChunkState {
            len: 70_000,
            stamp: GcRound(9),
            linked: true,
        };
        assert_eq!(ChunkState::decode(&chunk.encode()), Ok(chunk));
        let gc = GcState {
            round: GcRound(5),
            fence: GcRound(4),
            token: [7; 16],
        };
        assert_eq!(GcState::decode(&gc.encode()), Ok(gc));
        let ahead = GcState {
            fence: GcRound(6),
            ..gc
        };
        assert!(GcState::decode(&ahead.encode()).is_err());
        let tombstone = Tombstone {
            removed: GcRound(4),
            name: "a".into(),
        };
        assert_eq!(Tombstone::decode(&tombstone.encode()), Ok(tombstone));
        for removed in [None, Some(GcRound(300))] {
            let row = ManifestRow {
                removed,
                id: tidepool_proto::manifest::Manifest::id_of(b"m"),
                manifest: b"m",
            };
            let bytes = row.encode();
            assert_eq!(ManifestRow::decode(&bytes), Ok(row));
            let mut bad = bytes.clone();
            *bad.last_mut().unwrap() ^= 1;
            assert!(ManifestRow::decode(&bad).is_err());
        }
    }
}
