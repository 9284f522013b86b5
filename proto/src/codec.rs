//! The byte codec of all stored formats: little-endian numbers, LEB128 varints, length-prefixed
//! bytes.
//!
//! The [`Reader`] checks every count against the bytes left before it allocates, and refuses
//! trailing bytes.

use crate::ids::ChunkName;

/// An error of decoding.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    /// The input ends inside a value.
    #[error("{format}: truncated at byte {at}")]
    Truncated { format: &'static str, at: usize },
    /// This build does not read the format's version.
    #[error("{format}: version {found} is not supported")]
    Version { format: &'static str, found: u8 },
    /// A value is out of bounds.
    #[error("{format}: {what}")]
    Invalid { format: &'static str, what: String },
    /// The checksum or authentication tag does not match.
    #[error("{format}: checksum does not match: the bytes were damaged")]
    Damaged { format: &'static str },
    /// The body decodes, but its content does not match the chunk's name.
    #[error("chunk {name}: the content does not match its name")]
    WrongName { name: ChunkName },
}

/// Encodes values into a buffer.
#[derive(Debug, Default)]
pub struct Writer {
    buf: Vec<u8>,
    links: Vec<(usize, ChunkName)>,
}

impl Writer {
    /// Returns a writer that begins with a version byte.
    pub fn versioned(version: u8) -> Self {
        Self {
            buf: vec![version],
            links: Vec::new(),
        }
    }

    pub fn into_bytes(self) -> Vec<u8> {
        self.buf
    }

    /// Returns the encoded bytes with the positions of all chunk names.
    pub fn into_linked(self) -> Linked {
        Linked {
            bytes: self.buf,
            links: self.links,
        }
    }

    /// Appends the name of a chunk that the encoded value needs.
    pub fn link(&mut self, name: &ChunkName) {
        self.links.push((self.buf.len(), *name));
        self.raw(&name.0);
    }

    pub fn u8(&mut self, v: u8) {
        self.buf.push(v);
    }

    pub fn u32_le(&mut self, v: u32) {
        self.buf.extend_from_slice(&v.to_le_bytes());
    }

    pub fn varint(&mut self, mut v: u64) {
        while v >= 0x80 {
            self.buf.push((v as u8 & 0x7f) | 0x80);
            v >>= 7;
        }
        self.buf.push(v as u8);
    }

    /// Appends a zigzag LEB128 varint.
    pub fn signed(&mut self, v: i64) {
        self.varint(((v << 1) ^ (v >> 63)) as u64);
    }

    pub fn raw(&mut self, bytes: &[u8]) {
        self.buf.extend_from_slice(bytes);
    }

    /// Appends length-prefixed bytes.
    pub fn bytes(&mut self, bytes: &[u8]) {
        self.varint(bytes.len() as u64);
        self.raw(bytes);
    }

    /// Appends a presence byte, then the value if there is one.
    pub fn option<T>(&mut self, v: Option<T>, write: impl FnOnce(&mut Self, T)) {
        match v {
            None => self.u8(0),
            Some(v) => {
                self.u8(1);
                write(self, v);
            }
        }
    }
}

/// An encoded value with the positions of the chunk names in it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Linked {
    pub bytes: Vec<u8>,
    /// The position of each name, in order.
    pub links: Vec<(usize, ChunkName)>,
}

impl Linked {
    /// Returns the names that begin in `range`, each once.
    pub fn within(&self, range: std::ops::Range<usize>) -> Vec<ChunkName> {
        let from = self.links.partition_point(|(at, _)| *at < range.start);
        let mut seen = std::collections::BTreeSet::new();
        self.links[from..]
            .iter()
            .take_while(|(at, _)| *at < range.end)
            .filter(|(_, name)| seen.insert(*name))
            .map(|(_, name)| *name)
            .collect()
    }
}

/// Decodes values from a buffer and checks every length against the bytes left.
#[derive(Debug)]
pub struct Reader<'a> {
    format: &'static str,
    all: &'a [u8],
    at: usize,
}

impl<'a> Reader<'a> {
    /// Returns a reader over `all`. `format` names the format in errors.
    pub fn new(format: &'static str, all: &'a [u8]) -> Self {
        Self { format, all, at: 0 }
    }

    /// Returns a reader positioned after the version byte, which must be `version`.
    pub fn versioned(
        format: &'static str,
        all: &'a [u8],
        version: u8,
    ) -> Result<Self, FormatError> {
        let mut r = Self::new(format, all);
        match r.u8()? {
            v if v == version => Ok(r),
            found => Err(FormatError::Version { format, found }),
        }
    }

    pub fn invalid(&self, what: impl Into<String>) -> FormatError {
        FormatError::Invalid {
            format: self.format,
            what: what.into(),
        }
    }

    pub fn left(&self) -> usize {
        self.all.len() - self.at
    }

    pub fn raw(&mut self, n: usize) -> Result<&'a [u8], FormatError> {
        if n > self.left() {
            return Err(FormatError::Truncated {
                format: self.format,
                at: self.all.len(),
            });
        }
        let out = &self.all[self.at..self.at + n];
        self.at += n;
        Ok(out)
    }

    pub fn array<const N: usize>(&mut self) -> Result<[u8; N], FormatError> {
        let mut out = [0u8; N];
        out.copy_from_slice(self.raw(N)?);
        Ok(out)
    }

    pub fn u8(&mut self) -> Result<u8, FormatError> {
        Ok(self.array::<1>()?[0])
    }

    pub fn u32_le(&mut self) -> Result<u32, FormatError> {
        Ok(u32::from_le_bytes(self.array()?))
    }

    /// Reads a LEB128 varint. Only the shortest form is valid, so that equal values have equal
    /// bytes.
    pub fn varint(&mut self) -> Result<u64, FormatError> {
        let mut v = 0u64;
        for shift in (0..64).step_by(7) {
            let b = self.u8()?;
            let part = u64::from(b & 0x7f);
            if shift == 63 && part > 1 {
                return Err(self.invalid("a varint is larger than 64 bits"));
            }
            v |= part << shift;
            if b & 0x80 == 0 {
                if b == 0 && shift != 0 {
                    return Err(self.invalid("a varint is longer than it has to be"));
                }
                return Ok(v);
            }
        }
        Err(self.invalid("a varint is larger than 64 bits"))
    }

    pub fn varint_u32(&mut self) -> Result<u32, FormatError> {
        let v = self.varint()?;
        u32::try_from(v).map_err(|_| self.invalid(format!("{v} does not fit 32 bits")))
    }

    pub fn signed(&mut self) -> Result<i64, FormatError> {
        let v = self.varint()?;
        Ok((v >> 1) as i64 ^ -((v & 1) as i64))
    }

    /// Reads length-prefixed bytes, at most `max`.
    pub fn bytes(&mut self, max: usize) -> Result<&'a [u8], FormatError> {
        let n = self.varint()?;
        if n > max as u64 {
            return Err(self.invalid(format!("a value of {n} bytes is over its bound of {max}")));
        }
        self.raw(n as usize)
    }

    /// Reads length-prefixed UTF-8, at most `max` bytes.
    pub fn text(&mut self, max: usize) -> Result<String, FormatError> {
        let bytes = self.bytes(max)?;
        String::from_utf8(bytes.to_vec()).map_err(|_| self.invalid("a text is not UTF-8"))
    }

    /// Reads a count of items of at least `min_item` bytes, bounded by `max` and by the bytes left.
    pub fn count(&mut self, max: usize, min_item: usize) -> Result<usize, FormatError> {
        let n = self.varint()?;
        let fits = (self.left() / min_item.max(1)).min(max);
        if n > fits as u64 {
            return Err(self.invalid(format!("a count of {n} is over its bound of {fits}")));
        }
        Ok(n as usize)
    }

    pub fn option<T>(
        &mut self,
        read: impl FnOnce(&mut Self) -> Result<T, FormatError>,
    ) -> Result<Option<T>, FormatError> {
        match self.u8()? {
            0 => Ok(None),
            1 => read(self).map(Some),
            v => Err(self.invalid(format!("{v} is not a presence byte"))),
        }
    }

    pub fn chunk_name(&mut self) -> Result<ChunkName, FormatError> {
        Ok(ChunkName(self.array()?))
    }

    /// Fails if bytes are left.
    pub fn finish(self) -> Result<(), FormatError> {
        match self.left() {
            0 => Ok(()),
            n => Err(self.invalid(format!("{n} bytes follow the end"))),
        }
    }
}
