//! Content-defined chunking: splits files into chunks named by their domain's key. `scheduler/fs`
//! calls it during a capture.
//!
//! The [`Chunker`] uses FastCDC with chunks of 4, 16 and 64 KiB (minimum, average, maximum). It is
//! fed piece by piece, so a file of any size takes bounded memory.
//!
//! A recipe depends on the file's bytes alone: not on the pieces fed, nor on the holes that the
//! file system kept. A restored tree that is captured again therefore has the same id. How:
//! `docs/design/50-chunking.md`.

use fastcdc::v2020::{FastCDC, Normalization};
use tidepool_proto::codec::Linked;
use tidepool_proto::recipe::{BlobRef, MAX_BLOB_LEN, MAX_SEGMENTS, Recipe, Segment};
use tidepool_proto::tree::{Content, MAX_INLINE, MAX_INLINE_SEGMENTS};
use tidepool_proto::{ChunkName, DomainKey};

/// The smallest chunk, in bytes, except at the end of a stretch between holes.
pub const MIN_CHUNK: usize = 4 * 1024;
/// The average chunk size aimed at, in bytes.
pub const AVG_CHUNK: usize = 16 * 1024;
/// The largest chunk of file content, in bytes.
pub const MAX_CHUNK: usize = 64 * 1024;
/// A block of this size that is all zeros becomes a hole. Aligned to its size in the file.
pub const BLOCK: usize = 4 * 1024;
/// The most chunks of one blob.
pub(crate) const MAX_BLOB_CHUNKS: usize = 1 << 16;
const ZEROS: [u8; BLOCK] = [0; BLOCK];

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChunkingError<E> {
    /// The receiver of chunks failed.
    #[error(transparent)]
    Sink(E),
    /// The recipe would exceed its bound of segments.
    #[error("the content needs {0} segments, and a recipe may have {MAX_SEGMENTS}")]
    TooManySegments(usize),
    /// A blob (a tree node or a recipe) exceeds its bound.
    #[error("a blob of {0} bytes exceeds {MAX_BLOB_LEN} bytes or {MAX_BLOB_CHUNKS} chunks")]
    BlobTooLong(usize),
}

/// Receives each chunk: its name, its plaintext and the names it links to. A chunk may come twice.
pub type Emit<'a, E> = dyn FnMut(ChunkName, &[u8], &[ChunkName]) -> Result<(), E> + 'a;

pub fn is_zero(bytes: &[u8]) -> bool {
    // Compares whole blocks as memory, which is faster than byte by byte.
    bytes.chunks(BLOCK).all(|b| b == &ZEROS[..b.len()])
}

/// Returns the end of the next chunk. `data` must hold [`MAX_CHUNK`] bytes or all that are left.
pub(crate) fn find_chunk_end(data: &[u8]) -> usize {
    FastCDC::with_level(data, MIN_CHUNK, AVG_CHUNK, MAX_CHUNK, Normalization::Level1)
        .cut(0, data.len())
        .1
}

/// Splits one file, fed in order, into chunks and holes.
pub struct Chunker<'k> {
    key: &'k DomainKey,
    recipe: Recipe,
    /// The pending bytes of the current stretch, a run of data between holes. `emit_chunks` counts
    /// in `emitted` how many it has put into chunks, then drops them.
    stretch: Vec<u8>,
    emitted: usize,
    /// The beginning of an incomplete block.
    partial: Vec<u8>,
    /// Bytes fed so far.
    len: u64,
    /// The first bytes, for short content that stays inline.
    head: Vec<u8>,
}

impl<'k> Chunker<'k> {
    pub fn new(key: &'k DomainKey) -> Self {
        Self {
            key,
            recipe: Recipe::default(),
            stretch: Vec::new(),
            emitted: 0,
            partial: Vec::new(),
            len: 0,
            head: Vec::new(),
        }
    }

    pub fn len(&self) -> u64 {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Feeds the next bytes.
    pub fn push<E>(
        &mut self,
        mut data: &[u8],
        emit: &mut Emit<'_, E>,
    ) -> Result<(), ChunkingError<E>> {
        if self.len < (MAX_INLINE + 1) as u64 {
            let room = MAX_INLINE + 1 - self.len as usize;
            self.head.extend_from_slice(&data[..data.len().min(room)]);
        }
        self.len += data.len() as u64;
        if !self.partial.is_empty() {
            let take = data.len().min(BLOCK - self.partial.len());
            self.partial.extend_from_slice(&data[..take]);
            data = &data[take..];
            if self.partial.len() < BLOCK {
                return Ok(());
            }
            let block = std::mem::take(&mut self.partial);
            self.push_blocks(&block, emit)?;
            self.partial = block;
            self.partial.clear();
        }
        let whole = data.len() - data.len() % BLOCK;
        self.push_blocks(&data[..whole], emit)?;
        self.partial.extend_from_slice(&data[whole..]);
        Ok(())
    }

    /// Feeds `len` zeros that the file system reports as a hole, so that the caller need not read
    /// them.
    pub fn push_hole<E>(
        &mut self,
        mut len: u64,
        emit: &mut Emit<'_, E>,
    ) -> Result<(), ChunkingError<E>> {
        while len > 0 {
            let in_block = self.len % BLOCK as u64;
            // The first bytes of a file go through `push`, which keeps them in `head`.
            if in_block == 0 && len >= BLOCK as u64 && self.len > MAX_INLINE as u64 {
                let whole = len - len % BLOCK as u64;
                self.len += whole;
                len -= whole;
                self.append_hole(whole, emit)?;
            } else {
                let n = len.min(BLOCK as u64 - in_block);
                self.push(&ZEROS[..n as usize], emit)?;
                len -= n;
            }
        }
        Ok(())
    }

    /// Ends the file and returns its recipe.
    pub fn finish<E>(mut self, emit: &mut Emit<'_, E>) -> Result<Recipe, ChunkingError<E>> {
        self.finish_stretches(emit)?;
        Ok(self.recipe)
    }

    /// Ends the file and returns its content: inline, as a recipe, or as a stored recipe, by its
    /// size.
    pub fn finish_content<E>(
        mut self,
        emit: &mut Emit<'_, E>,
    ) -> Result<Content, ChunkingError<E>> {
        if self.len <= MAX_INLINE as u64 {
            return Ok(Content::Inline(self.head));
        }
        self.finish_stretches(emit)?;
        build_content(self.key, self.recipe, emit)
    }

    fn finish_stretches<E>(&mut self, emit: &mut Emit<'_, E>) -> Result<(), ChunkingError<E>> {
        let last = std::mem::take(&mut self.partial);
        if is_zero(&last) {
            self.append_hole(last.len() as u64, emit)?;
        } else {
            self.stretch.extend_from_slice(&last);
        }
        self.emit_chunks(true, emit)
    }

    fn push_blocks<E>(
        &mut self,
        data: &[u8],
        emit: &mut Emit<'_, E>,
    ) -> Result<(), ChunkingError<E>> {
        let mut at = 0;
        while at < data.len() {
            let zero = is_zero(&data[at..at + BLOCK]);
            let mut end = at + BLOCK;
            while end < data.len() && is_zero(&data[end..end + BLOCK]) == zero {
                end += BLOCK;
            }
            if zero {
                self.append_hole((end - at) as u64, emit)?;
            } else {
                self.stretch.extend_from_slice(&data[at..end]);
                self.emit_chunks(false, emit)?;
            }
            at = end;
        }
        Ok(())
    }

    /// Ends the current stretch and appends a hole.
    fn append_hole<E>(&mut self, len: u64, emit: &mut Emit<'_, E>) -> Result<(), ChunkingError<E>> {
        if len == 0 {
            return Ok(());
        }
        self.emit_chunks(true, emit)?;
        self.push_segment(Segment::Hole { len })
    }

    /// Emits the chunks whose end is certain: all of them at the end of a stretch.
    fn emit_chunks<E>(
        &mut self,
        at_end: bool,
        emit: &mut Emit<'_, E>,
    ) -> Result<(), ChunkingError<E>> {
        loop {
            let left = self.stretch.len() - self.emitted;
            if left == 0 || (left < MAX_CHUNK && !at_end) {
                break;
            }
            let data = &self.stretch[self.emitted..];
            let n = find_chunk_end(data);
            let name = self.key.name(&data[..n]);
            emit(name, &data[..n], &[]).map_err(ChunkingError::Sink)?;
            self.emitted += n;
            self.push_segment(Segment::Data {
                chunk: name,
                offset: 0,
                len: n as u32,
            })?;
        }
        self.stretch.drain(..self.emitted);
        self.emitted = 0;
        Ok(())
    }

    fn push_segment<E>(&mut self, s: Segment) -> Result<(), ChunkingError<E>> {
        self.recipe.push(s);
        match self.recipe.segments.len() {
            n if n > MAX_SEGMENTS => Err(ChunkingError::TooManySegments(n)),
            _ => Ok(()),
        }
    }
}

/// Returns a file's content: its recipe if that is short, else a recipe stored as chunks.
pub fn build_content<E>(
    key: &DomainKey,
    recipe: Recipe,
    emit: &mut Emit<'_, E>,
) -> Result<Content, ChunkingError<E>> {
    match recipe.segments.len() {
        n if n > MAX_SEGMENTS => Err(ChunkingError::TooManySegments(n)),
        n if n > MAX_INLINE_SEGMENTS => Ok(Content::Stored {
            len: recipe.len(),
            recipe: store_blob(key, &recipe.encode_linked(), emit)?,
        }),
        _ => Ok(Content::Recipe(recipe)),
    }
}

/// Stores an encoded value (a tree node or a recipe) as whole chunks, without holes.
///
/// Each chunk links to the names that begin in it, so unchanged stretches of a value stay the same
/// chunks.
pub fn store_blob<E>(
    key: &DomainKey,
    value: &Linked,
    emit: &mut Emit<'_, E>,
) -> Result<BlobRef, ChunkingError<E>> {
    let bytes = &value.bytes;
    if bytes.len() > MAX_BLOB_LEN {
        return Err(ChunkingError::BlobTooLong(bytes.len()));
    }
    let mut chunks = Vec::new();
    let mut at = 0;
    while at < bytes.len() {
        let n = find_chunk_end(&bytes[at..]);
        let plain = &bytes[at..at + n];
        let links = value.within(at..at + n);
        let name = key.name_linked(plain, &links);
        emit(name, plain, &links).map_err(ChunkingError::Sink)?;
        chunks.push(name);
        at += n;
    }
    if chunks.len() > MAX_BLOB_CHUNKS {
        return Err(ChunkingError::BlobTooLong(bytes.len()));
    }
    Ok(BlobRef {
        len: bytes.len() as u64,
        chunks,
    })
}
