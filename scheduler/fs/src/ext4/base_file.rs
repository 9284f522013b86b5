//! The base of served disks or of a served image: a sparse file with a computed file system, whose
//! contents arrive in *pieces*. The daemon fills it, and disk servers read it.
//!
//! It describes itself, so a later daemon goes on without the tree.
//! Layout: `docs/reference/formats.md`.

use std::collections::{BTreeSet, HashSet};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use tidepool_proto::ChunkName;

use super::blocks::{get32, get64, put, put32};
use super::contents::{ContentMap, Slice, join_slices};
use super::layout::Layout;
use crate::chunks::{ChunkSource, LoadedChunks, SourceError};
use crate::restore::RestoreError;

pub const PIECE_BYTES: u64 = 32 << 10;
const MAGIC: &[u8; 8] = b"tpbase\0\x01";
const TRAILER_BYTES: usize = 40;
const SLICE_BYTES: usize = 56;
const SLICES_PER_BATCH: usize = 4096;
/// Reading so many slices costs about as much as reading one.
const SLICES_PER_READ: u64 = 128;

/// The bytes of a base that are probably one whole chunk. Only their hash proves that.
#[derive(Debug, Clone, Copy)]
pub struct ChunkPlace {
    pub name: ChunkName,
    pub at: u64,
    pub len: u32,
}

pub struct BaseFile {
    file: File,
    contents: Range<u64>,
    used_bytes: u64,
    slices: u64,
}

impl BaseFile {
    /// Writes a layout without its contents into an empty file.
    pub fn create(file: File, layout: &Layout) -> io::Result<Self> {
        layout.write_metadata(&file)?;
        Self::append_map(file, layout.contents(), layout.used_bytes, &layout.map)
    }

    /// Completes a file that has an image's metadata, and a hole for its `contents`.
    pub(crate) fn create_for_image(
        file: File,
        contents: Range<u64>,
        map: &ContentMap,
    ) -> io::Result<Self> {
        let this = Self::append_map(file, contents.clone(), contents.end, map)?;
        // The holes of sparse files need no fetch, and take no space.
        let mut marks = vec![1; this.count_pieces() as usize];
        for slice in &map.slices {
            let pieces = this.find_pieces(slice.at..slice.end());
            marks[pieces.start as usize..pieces.end as usize].fill(0);
        }
        this.file.write_all_at(&marks, this.used_bytes)?;
        Ok(this)
    }

    fn append_map(
        file: File,
        contents: Range<u64>,
        used_bytes: u64,
        map: &ContentMap,
    ) -> io::Result<Self> {
        let this = Self {
            file,
            contents,
            used_bytes,
            slices: map.slices.len() as u64,
        };
        let mut end = this.used_bytes;
        let mut append = |bytes: &[u8]| {
            end += bytes.len() as u64;
            this.file.write_all_at(bytes, end - bytes.len() as u64)
        };
        append(&vec![0; this.count_pieces() as usize])?;
        for batch in map.slices.chunks(SLICES_PER_BATCH) {
            append(Vec::from_iter(batch.iter().map(encode_slice)).as_flattened())?;
        }
        append(&map.inline)?;
        let numbers = [
            this.contents.start,
            this.contents.end,
            this.used_bytes,
            this.slices,
        ];
        append(&[numbers.map(u64::to_le_bytes).as_flattened(), MAGIC].concat())?;
        Ok(this)
    }

    pub fn open(file: File) -> io::Result<Self> {
        let mut trailer = [0; TRAILER_BYTES];
        let at = file.metadata()?.len().saturating_sub(TRAILER_BYTES as u64);
        file.read_exact_at(&mut trailer, at)?;
        let [start, end, used_bytes, slices] = [0, 8, 16, 24].map(|at| get64(&trailer, at));
        if !trailer.ends_with(MAGIC) || ![start, end, used_bytes, at].is_sorted() || slices > at {
            return Err(io::Error::other("it is no base of a disk of this release"));
        }
        Ok(Self {
            file,
            contents: start..end,
            used_bytes,
            slices,
        })
    }

    pub fn file(&self) -> &File {
        &self.file
    }

    /// Returns how many of the file's first bytes are those of the disk. The disk's rest is zeros.
    pub fn used_bytes(&self) -> u64 {
        self.used_bytes
    }

    /// Returns the bytes that the disk's files and directories take in the base, once all are here.
    pub fn count_file_bytes(&self) -> u64 {
        self.used_bytes - self.contents.start
    }

    pub fn count_pieces(&self) -> u64 {
        (self.contents.end - self.contents.start).div_ceil(PIECE_BYTES)
    }

    /// Returns the pieces that overlap these bytes of the disk.
    pub fn find_pieces(&self, bytes: Range<u64>) -> Range<u64> {
        let Range { start, end } = self.contents;
        let [first, last] = [bytes.start, bytes.end].map(|at| at.clamp(start, end) - start);
        if first == last {
            return 0..0;
        }
        first / PIECE_BYTES..last.div_ceil(PIECE_BYTES)
    }

    /// Lists those of the pieces that have not arrived.
    pub fn list_missing(&self, pieces: Range<u64>) -> io::Result<Vec<u64>> {
        let count = pieces
            .end
            .min(self.count_pieces())
            .saturating_sub(pieces.start);
        let marks = self.read(self.used_bytes.saturating_add(pieces.start), count)?;
        Ok(Vec::from_iter(
            pieces
                .zip(marks)
                .filter(|(_, mark)| *mark == 0)
                .map(|(piece, _)| piece),
        ))
    }

    /// Lists the missing pieces that need one of these chunks.
    pub fn list_needy(&self, chunks: &HashSet<ChunkName>) -> io::Result<Vec<u64>> {
        let mut needy = BTreeSet::new();
        for first in (0..self.slices).step_by(SLICES_PER_BATCH) {
            let end = self.slices.min(first + SLICES_PER_BATCH as u64);
            for slice in self.read_slices(first..end)? {
                if slice.chunk.is_some_and(|name| chunks.contains(&name)) {
                    needy.extend(self.find_pieces(slice.at..slice.end()));
                }
            }
        }
        let mut missing = self.list_missing(0..self.count_pieces())?;
        missing.retain(|piece| needy.contains(piece));
        Ok(missing)
    }

    /// Lists the chunks that the missing pieces need.
    pub fn list_absent_chunks(&self) -> io::Result<HashSet<ChunkName>> {
        let mut chunks = HashSet::new();
        for run in list_runs(&self.list_missing(0..u64::MAX)?) {
            let slices = self.find_slices(&self.find_bytes(run))?;
            chunks.extend(slices.iter().filter_map(|slice| slice.chunk));
        }
        Ok(chunks)
    }

    pub fn list_chunks(&self, piece: u64) -> io::Result<Vec<ChunkName>> {
        let slices = self.find_slices(&self.find_bytes(piece..piece + 1))?;
        Ok(slices.iter().filter_map(|slice| slice.chunk).collect())
    }

    /// Fetches the missing ones among sorted pieces, with one request. Several callers may do so at
    /// once, since all write the same bytes.
    pub fn fetch(
        &self,
        pieces: impl IntoIterator<Item = u64>,
        source: &mut dyn ChunkSource,
    ) -> Result<(), RestoreError> {
        self.fetch_pieces(pieces, source, false).map(drop)
    }

    /// As [`Self::fetch`], but also writes the parts of those chunks that lie beyond the pieces.
    pub fn fetch_whole_chunks(
        &self,
        pieces: impl IntoIterator<Item = u64>,
        source: &mut dyn ChunkSource,
    ) -> Result<Vec<ChunkPlace>, RestoreError> {
        self.fetch_pieces(pieces, source, true)
    }

    /// Lists the chunks that [`Self::fetch_whole_chunks`] has written.
    pub fn list_arrived_chunks(&self) -> io::Result<Vec<ChunkPlace>> {
        let marks = self.read(self.used_bytes, self.count_pieces())?;
        let mut places = Vec::new();
        for first in (0..self.slices).step_by(SLICES_PER_BATCH) {
            let end = self.slices.min(first + SLICES_PER_BATCH as u64);
            let mut slices = self.read_slices(first..end)?;
            slices.retain(|slice| {
                let mut pieces = self.find_pieces(slice.at..slice.end());
                pieces.any(|piece| marks[piece as usize] != 0)
            });
            places.extend(slices.iter().filter_map(find_place));
        }
        Ok(places)
    }

    fn fetch_pieces(
        &self,
        pieces: impl IntoIterator<Item = u64>,
        source: &mut dyn ChunkSource,
        writes_whole_chunks: bool,
    ) -> Result<Vec<ChunkPlace>, RestoreError> {
        let mut places = Vec::new();
        let (mut runs, count) = (Vec::new(), self.count_pieces());
        let pieces = pieces.into_iter().take_while(|piece| *piece < count);
        for asked in list_runs(&Vec::from_iter(pieces)) {
            for run in list_runs(&self.list_missing(asked).map_err(fail_to_write)?) {
                let slices = self.find_slices(&self.find_bytes(run.clone()));
                runs.push((run, slices.map_err(fail_to_write)?));
            }
        }
        let slices = runs.iter().flat_map(|(_, slices)| slices);
        let chunks = LoadedChunks::load(source, slices.filter_map(|slice| slice.chunk).collect());
        let chunks = chunks.map_err(fail_to_read)?;
        for (run, mut slices) in runs {
            let mut range = self.find_bytes(run.clone());
            if writes_whole_chunks && let Some((first, last)) = slices.first().zip(slices.last()) {
                range = range.start.min(first.at)..range.end.max(last.end());
                places.extend(slices.iter().filter_map(find_place));
            }
            let inline = self.read_inline(&mut slices).map_err(fail_to_write)?;
            let bytes = join_slices(range.clone(), &slices, &inline, &chunks);
            let written = (self.file).write_all_at(&bytes.map_err(fail_to_read)?, range.start);
            written.map_err(fail_to_write)?;
            // Only now may a server read them.
            let marks = vec![1; (run.end - run.start) as usize];
            let marked = self.file.write_all_at(&marks, self.used_bytes + run.start);
            marked.map_err(fail_to_write)?;
        }
        Ok(places)
    }

    fn find_bytes(&self, pieces: Range<u64>) -> Range<u64> {
        let find = |piece| {
            self.contents
                .end
                .min(self.contents.start + piece * PIECE_BYTES)
        };
        find(pieces.start)..find(pieces.end)
    }

    fn find_slices(&self, bytes: &Range<u64>) -> io::Result<Vec<Slice>> {
        let (mut low, mut high) = (0, self.slices);
        while high - low > SLICES_PER_READ {
            let middle = low.midpoint(high);
            if self.read_slices(middle..middle + 1)?[0].end() <= bytes.start {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        let mut found: Vec<Slice> = Vec::new();
        while low < self.slices && found.last().is_none_or(|last| last.end() < bytes.end) {
            found.extend(self.read_slices(low..self.slices.min(low + SLICES_PER_READ))?);
            low += SLICES_PER_READ;
        }
        found.retain(|slice| slice.end() > bytes.start && slice.at < bytes.end);
        Ok(found)
    }

    fn locate_slice(&self, number: u64) -> u64 {
        self.used_bytes + self.count_pieces() + number * SLICE_BYTES as u64
    }

    fn read_slices(&self, numbers: Range<u64>) -> io::Result<Vec<Slice>> {
        let [start, end] = [numbers.start, numbers.end].map(|number| self.locate_slice(number));
        let bytes = self.read(start, end - start)?;
        Ok(bytes.as_chunks().0.iter().map(decode_slice).collect())
    }

    /// Reads the bytes of the slices without a chunk, and makes their offsets relative to those.
    fn read_inline(&self, slices: &mut [Slice]) -> io::Result<Vec<u8>> {
        let (mut first, mut len) = (None, 0);
        for slice in slices.iter_mut().filter(|slice| slice.chunk.is_none()) {
            slice.offset -= *first.get_or_insert(slice.offset);
            len = slice.offset + u64::from(slice.len);
        }
        self.read(self.locate_slice(self.slices) + first.unwrap_or(0), len)
    }

    fn read(&self, at: u64, len: u64) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; len as usize];
        self.file.read_exact_at(&mut bytes, at)?;
        Ok(bytes)
    }
}

fn find_place(slice: &Slice) -> Option<ChunkPlace> {
    let name = slice.chunk.filter(|_| slice.offset == 0)?;
    let (at, len) = (slice.at, slice.len);
    Some(ChunkPlace { name, at, len })
}

fn list_runs(pieces: &[u64]) -> impl Iterator<Item = Range<u64>> {
    let runs = pieces.chunk_by(|a, b| a + 1 == *b);
    runs.map(|run| run[0]..run[0] + run.len() as u64)
}

fn fail_to_read(source: SourceError) -> RestoreError {
    let path = "the contents of a disk".into();
    RestoreError::Source { path, source }
}

fn fail_to_write(source: io::Error) -> RestoreError {
    let (op, path) = ("write".into(), "the contents of a disk".into());
    RestoreError::Io { op, path, source }
}

fn encode_slice(slice: &Slice) -> [u8; SLICE_BYTES] {
    let mut bytes = [0; SLICE_BYTES];
    put(&mut bytes, 0, &slice.at.to_le_bytes());
    put(&mut bytes, 8, &slice.offset.to_le_bytes());
    put32(&mut bytes, 16, slice.len);
    put32(&mut bytes, 20, slice.inode);
    put(&mut bytes, 24, &slice.chunk.map_or([0; 32], |name| name.0));
    bytes
}

fn decode_slice(bytes: &[u8; SLICE_BYTES]) -> Slice {
    Slice {
        at: get64(bytes, 0),
        offset: get64(bytes, 8),
        len: get32(bytes, 16),
        inode: get32(bytes, 20),
        chunk: bytes
            .last_chunk()
            .filter(|name| **name != [0; 32])
            .copied()
            .map(ChunkName),
    }
}
