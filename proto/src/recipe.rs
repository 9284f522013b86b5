//! Recipes: the ordered chunk slices and holes of one file or memory image. The crates in
//! `scheduler` write and read them.
//!
//! A segment may be a slice of a chunk, so that a memory image can refer to single pages in a pack.
//! Segments carry full chunk names instead of indexes into a table: a long recipe is itself chunked
//! by content, and its unchanged parts must keep their bytes.
//!
//! Layout: `docs/reference/formats.md`.

use crate::body::MAX_CHUNK_LEN;
use crate::codec::{FormatError, Linked, Reader, Writer};
use crate::ids::ChunkName;

const FORMAT: &str = "recipe";
const VERSION: u8 = 1;
/// The most segments of one recipe.
pub const MAX_SEGMENTS: usize = 1 << 24;
/// The most bytes of a blob, and so of an encoded recipe.
pub const MAX_BLOB_LEN: usize = 1 << 30;
const MAX_BLOB_CHUNKS: usize = 1 << 16;
/// The bytes of the shortest encoded segment: the tag and the length of a hole.
const MIN_SEGMENT_LEN: usize = 2;

// The first byte of an encoded segment.
const TAG_HOLE: u8 = 0;
const TAG_NAMED_CHUNK: u8 = 1;
/// Data from the same chunk as the previous data segment; the name is left out.
const TAG_SAME_CHUNK: u8 = 2;

/// A contiguous part of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Segment {
    /// `len` bytes of a chunk's plaintext, from `offset` on.
    Data {
        chunk: ChunkName,
        offset: u32,
        len: u32,
    },
    /// `len` zero bytes, not stored.
    Hole { len: u64 },
}

impl Segment {
    pub fn len(&self) -> u64 {
        match self {
            Segment::Data { len, .. } => u64::from(*len),
            Segment::Hole { len } => *len,
        }
    }

    /// Tells whether the segment has no byte. Decoded segments always have some.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// The ordered segments of one file or memory image.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Recipe {
    pub segments: Vec<Segment>,
}

impl Recipe {
    /// Returns the length of the described file, in bytes.
    pub fn len(&self) -> u64 {
        self.segments.iter().map(Segment::len).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.segments.is_empty()
    }

    /// Appends a segment, or extends the last segment if the two are contiguous.
    pub fn push(&mut self, next: Segment) {
        match (self.segments.last_mut(), next) {
            (_, s) if s.is_empty() => {}
            (Some(Segment::Hole { len }), Segment::Hole { len: more }) => *len += more,
            (
                Some(Segment::Data { chunk, offset, len }),
                Segment::Data {
                    chunk: c,
                    offset: o,
                    len: l,
                },
            ) if *chunk == c && *offset + *len == o => *len += l,
            (_, s) => self.segments.push(s),
        }
    }

    /// Returns the names of its chunks, in order, without consecutive duplicates.
    pub fn chunks(&self) -> impl Iterator<Item = ChunkName> + '_ {
        let mut last = None;
        self.segments.iter().filter_map(move |s| match s {
            Segment::Data { chunk, .. } if last != Some(*chunk) => {
                last = Some(*chunk);
                last
            }
            _ => None,
        })
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::versioned(VERSION);
        self.write(&mut w);
        w.into_bytes()
    }

    /// Encodes the recipe, with the positions of its chunk names.
    pub fn encode_linked(&self) -> Linked {
        let mut w = Writer::versioned(VERSION);
        self.write(&mut w);
        w.into_linked()
    }

    pub(crate) fn write(&self, w: &mut Writer) {
        w.varint(self.segments.len() as u64);
        let mut last = None;
        for s in &self.segments {
            match s {
                Segment::Hole { len } => {
                    w.u8(TAG_HOLE);
                    w.varint(*len);
                }
                Segment::Data { chunk, offset, len } => {
                    if last == Some(chunk) {
                        w.u8(TAG_SAME_CHUNK);
                    } else {
                        w.u8(TAG_NAMED_CHUNK);
                        w.link(chunk);
                    }
                    w.varint(u64::from(*offset));
                    w.varint(u64::from(*len));
                    last = Some(chunk);
                }
            }
        }
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, FormatError> {
        let mut r = Reader::versioned(FORMAT, bytes, VERSION)?;
        let recipe = Self::read(&mut r, MAX_SEGMENTS)?;
        r.finish()?;
        Ok(recipe)
    }

    /// Reads a recipe of at most `max` segments.
    pub(crate) fn read(r: &mut Reader<'_>, max: usize) -> Result<Self, FormatError> {
        let n = r.count(max, MIN_SEGMENT_LEN)?;
        let mut segments = Vec::with_capacity(n);
        let mut last: Option<ChunkName> = None;
        let mut total = 0u64;
        for _ in 0..n {
            let segment = match r.u8()? {
                TAG_HOLE => Segment::Hole { len: r.varint()? },
                tag @ (TAG_NAMED_CHUNK | TAG_SAME_CHUNK) => {
                    let chunk = match (tag, last) {
                        (TAG_NAMED_CHUNK, _) => r.chunk_name()?,
                        (_, Some(chunk)) => chunk,
                        (_, None) => return Err(r.invalid("the first segment names no chunk")),
                    };
                    if tag == TAG_NAMED_CHUNK && last == Some(chunk) {
                        return Err(r.invalid("a segment repeats the name of the previous chunk"));
                    }
                    last = Some(chunk);
                    let (offset, len) = (r.varint_u32()?, r.varint_u32()?);
                    if u64::from(offset) + u64::from(len) > MAX_CHUNK_LEN as u64 {
                        return Err(r.invalid("a segment reaches past the end of any chunk"));
                    }
                    Segment::Data { chunk, offset, len }
                }
                tag => return Err(r.invalid(format!("unknown segment tag {tag}"))),
            };
            if segment.is_empty() {
                return Err(r.invalid("an empty segment"));
            }
            total = total
                .checked_add(segment.len())
                .filter(|t| *t <= i64::MAX as u64)
                .ok_or_else(|| r.invalid("the length is larger than a file can be"))?;
            segments.push(segment);
        }
        Ok(Self { segments })
    }
}

/// A byte string stored as whole chunks in order: a tree node, a long recipe or a command's output.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct BlobRef {
    /// Length in bytes.
    pub len: u64,
    pub chunks: Vec<ChunkName>,
}

impl BlobRef {
    pub(crate) fn write(&self, w: &mut Writer) {
        w.varint(self.len);
        w.varint(self.chunks.len() as u64);
        for c in &self.chunks {
            w.link(c);
        }
    }

    pub(crate) fn read(r: &mut Reader<'_>) -> Result<Self, FormatError> {
        let len = r.varint()?;
        let n = r.count(MAX_BLOB_CHUNKS, ChunkName::LEN)?;
        if len > MAX_BLOB_LEN as u64 || len > (n * MAX_CHUNK_LEN) as u64 || len < n as u64 {
            return Err(r.invalid(format!("a blob of {len} bytes does not fit {n} chunks")));
        }
        let chunks = (0..n).map(|_| r.chunk_name()).collect::<Result<_, _>>()?;
        Ok(Self { len, chunks })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pushing_joins_neighbours() {
        let chunk = ChunkName([1; 32]);
        let mut r = Recipe::default();
        r.push(Segment::Hole { len: 4096 });
        r.push(Segment::Hole { len: 4096 });
        r.push(Segment::Data {
            chunk,
            offset: 0,
            len: 4096,
        });
        r.push(Segment::Data {
            chunk,
            offset: 4096,
            len: 4096,
        });
        r.push(Segment::Data {
            chunk,
            offset: 0,
            len: 4096,
        });
        assert_eq!(r.segments.len(), 3);
        assert_eq!(r.len(), 5 * 4096);
        assert_eq!(Recipe::decode(&r.encode()).unwrap(), r);
        assert_eq!(r.chunks().count(), 1);
    }
}
