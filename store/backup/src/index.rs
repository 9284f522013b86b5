//! Packs and their indexes. A pack is chunk bodies, one after another; its index names them.

use std::collections::HashMap;
use std::fmt;
use std::ops::Range;

use serde::{Deserialize, Serialize};
use tidepool_proto::body::MAX_BODY_LEN;
use tidepool_proto::codec::{Reader, Writer};
use tidepool_proto::{ChunkName, FormatError};

/// A pack is closed once it has so many bytes.
pub(crate) const PACK_BYTES: usize = 16 << 20;
const VERSION: u8 = 1;

/// The random name of a pack.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct PackId(#[serde(with = "hex::serde")] pub(crate) [u8; 16]);

impl PackId {
    /// Returns `None` for the name of an object that no backup has written.
    pub(crate) fn parse(name: &str) -> Option<Self> {
        let mut id = Self([0; 16]);
        hex::decode_to_slice(name, &mut id.0).ok()?;
        (id.to_string() == name).then_some(id)
    }
}

impl fmt::Display for PackId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

/// One body in a pack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Place {
    pub(crate) pack: PackId,
    pub(crate) offset: u32,
    pub(crate) len: u32,
    /// The body links to other chunks.
    pub(crate) is_linked: bool,
}

impl Place {
    pub(crate) fn range(&self) -> Range<usize> {
        self.offset as usize..self.offset as usize + self.len as usize
    }
}

/// The bodies of one pack, in their order.
#[derive(Debug, Default)]
pub(crate) struct PackIndex(pub(crate) Vec<(ChunkName, Place)>);

impl PackIndex {
    /// Returns the length of the pack.
    pub(crate) fn count_bytes(&self) -> u64 {
        let last = self.0.last();
        last.map_or(0, |(_, place)| place.range().end as u64)
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut w = Writer::versioned(VERSION);
        w.varint(self.0.len() as u64);
        for (name, place) in &self.0 {
            w.raw(&name.0);
            w.varint(place.len.into());
            w.u8(place.is_linked.into());
        }
        w.into_bytes()
    }

    pub(crate) fn decode(pack: PackId, bytes: &[u8]) -> Result<Self, FormatError> {
        let mut r = Reader::versioned("index of a pack", bytes, VERSION)?;
        let (mut index, mut offset) = (Self::default(), 0);
        for _ in 0..r.count(PACK_BYTES, ChunkName::LEN)? {
            let (name, len, flag) = (r.chunk_name()?, r.varint_u32()?, r.u8()?);
            if len as usize > MAX_BODY_LEN || offset as usize >= PACK_BYTES || flag > 1 {
                return Err(r.invalid("an entry is out of bounds"));
            }
            let place = Place {
                pack,
                offset,
                len,
                is_linked: flag == 1,
            };
            index.0.push((name, place));
            offset += len;
        }
        r.finish()?;
        Ok(index)
    }
}

/// The chunks of several packs.
#[derive(Default)]
pub(crate) struct Index {
    /// The packs with their lengths, in the order in which they were added.
    pub(crate) packs: Vec<(PackId, u64)>,
    pub(crate) places: HashMap<ChunkName, Place>,
}

impl Index {
    /// Adds a pack. A chunk that an earlier pack has keeps its place there.
    pub(crate) fn add_pack(&mut self, id: PackId, pack: PackIndex) {
        self.packs.push((id, pack.count_bytes()));
        for (name, place) in pack.0 {
            self.places.entry(name).or_insert(place);
        }
    }
}
