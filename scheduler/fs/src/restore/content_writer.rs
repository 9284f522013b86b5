//! Writes the contents of restored files. The tree walk queues each file here, and its chunks are
//! fetched in batches.
//!
//! Slices are grouped by chunk: a pack of memory pages is fetched once for a file, however its
//! pages are scattered.

use std::os::fd::{AsFd, OwnedFd};

use indexmap::IndexMap;
use tidepool_proto::recipe::{Recipe, Segment};
use tidepool_proto::tree::Meta;
use tidepool_proto::{ChunkName, MAX_CHUNK_LEN};

use super::error::{RestoreError, io_error};
use super::metadata;
use crate::capture::{TreeKind, display_path};
use crate::chunks::{ChunkSource, SourceError, wrong_count};
use crate::sys;

/// The queued chunks are fetched when they reach one of these limits.
const BATCH_BYTES: usize = 8 << 20;
const BATCH_CHUNKS: usize = 512;
const MAX_OPEN_FILES: usize = 256;

/// A file that has its size, but not yet its content and metadata.
pub(super) struct PendingFile {
    pub(super) fd: OwnedFd,
    pub(super) meta: Meta,
    pub(super) path: Vec<u8>,
}

/// A slice of a chunk that belongs into a file.
struct SliceWrite {
    /// Index into [`ContentWriter::files`].
    file: usize,
    file_offset: u64,
    chunk_offset: usize,
    len: usize,
}

pub(super) struct ContentWriter<'a> {
    /// Also loads tree nodes and recipes for the restore.
    pub(super) source: &'a mut dyn ChunkSource,
    /// Plaintext bytes fetched so far.
    pub(super) fetched: u64,
    kind: TreeKind,
    files: Vec<PendingFile>,
    /// By chunk, in the order of first use.
    queued: IndexMap<ChunkName, Vec<SliceWrite>>,
    queued_bytes: usize,
}

impl<'a> ContentWriter<'a> {
    pub(super) fn new(source: &'a mut dyn ChunkSource, kind: TreeKind) -> Self {
        Self {
            source,
            fetched: 0,
            kind,
            files: Vec::new(),
            queued: IndexMap::new(),
            queued_bytes: 0,
        }
    }

    /// Queues the content of a file. [`Self::finish_files`] completes it.
    pub(super) fn add(&mut self, file: PendingFile, recipe: Recipe) -> Result<(), RestoreError> {
        let index = self.files.len();
        self.files.push(file);
        for (chunk, writes) in group_by_chunk(index, recipe) {
            let len = estimate_chunk_len(&writes);
            let slices = self.queued.entry(chunk).or_insert_with(|| {
                self.queued_bytes += len;
                Vec::new()
            });
            slices.extend(writes);
            if self.queued_bytes >= BATCH_BYTES || self.queued.len() >= BATCH_CHUNKS {
                self.write_queued()?;
            }
        }
        if self.files.len() >= MAX_OPEN_FILES {
            self.finish_files()?;
        }
        Ok(())
    }

    /// Writes everything queued and sets the metadata of all files.
    pub(super) fn finish_files(&mut self) -> Result<(), RestoreError> {
        self.write_queued()?;
        for file in self.files.drain(..) {
            metadata::set_open(file.fd.as_fd(), &file.meta, self.kind, &file.path)?;
        }
        Ok(())
    }

    fn write_queued(&mut self) -> Result<(), RestoreError> {
        let queued = std::mem::take(&mut self.queued);
        self.queued_bytes = 0;
        let names: Vec<ChunkName> = queued.keys().copied().collect();
        let Some(first) = names.first() else {
            return Ok(());
        };
        let chunks = match self.source.get(&names) {
            Ok(chunks) if chunks.len() == names.len() => chunks,
            Ok(_) => return Err(self.fetch_error(&queued, wrong_count(*first))),
            Err(e) => return Err(self.fetch_error(&queued, e)),
        };
        for ((name, writes), plain) in queued.iter().zip(chunks) {
            self.fetched += plain.len() as u64;
            for write in writes {
                self.write_slice(write, name, &plain)?;
            }
        }
        Ok(())
    }

    fn write_slice(
        &self,
        write: &SliceWrite,
        name: &ChunkName,
        plain: &[u8],
    ) -> Result<(), RestoreError> {
        let file = &self.files[write.file];
        let end = write.chunk_offset + write.len;
        let Some(slice) = plain.get(write.chunk_offset..end) else {
            return Err(RestoreError::Source {
                path: display_path(&file.path),
                source: SourceError::Damaged {
                    name: *name,
                    reason: format!("the recipe needs {end} bytes, it has {}", plain.len()),
                },
            });
        };
        sys::write_all_at(file.fd.as_fd(), slice, write.file_offset)
            .map_err(|e| io_error("write", &file.path, e))
    }

    /// Adds the path of a file that needs the chunk to the error of a failed fetch.
    fn fetch_error(
        &self,
        queued: &IndexMap<ChunkName, Vec<SliceWrite>>,
        source: SourceError,
    ) -> RestoreError {
        let writes = queued.get(&source.chunk());
        let path = match writes.and_then(|w| w.first()) {
            Some(write) => display_path(&self.files[write.file].path),
            None => "a batch of files".into(),
        };
        RestoreError::Source { path, source }
    }
}

/// Returns the writes of a file's recipe by chunk, in the order of first use.
fn group_by_chunk(file: usize, recipe: Recipe) -> IndexMap<ChunkName, Vec<SliceWrite>> {
    let mut groups: IndexMap<ChunkName, Vec<SliceWrite>> = IndexMap::new();
    let mut file_offset = 0;
    for segment in recipe.segments {
        if let Segment::Data { chunk, offset, len } = segment {
            groups.entry(chunk).or_default().push(SliceWrite {
                file,
                file_offset,
                chunk_offset: offset as usize,
                len: len as usize,
            });
        }
        file_offset += segment.len();
    }
    groups
}

/// Estimates the length of a chunk from its use. A file's own chunk is used whole. Other slices
/// come from packs, which may be up to `MAX_CHUNK_LEN` long.
fn estimate_chunk_len(writes: &[SliceWrite]) -> usize {
    match writes {
        [whole] if whole.chunk_offset == 0 => whole.len,
        _ => MAX_CHUNK_LEN,
    }
}
