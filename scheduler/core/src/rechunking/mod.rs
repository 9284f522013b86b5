//! Chunks a large file again after a change, and reads only around the changed blocks.
//! `scheduler/fs` calls it during a capture.
//!
//! The result is that of the [`Chunker`](crate::chunking::Chunker) for the whole file. Why:
//! `docs/design/06-changed-ranges.md`.

mod block_map;
mod sections;
mod stored_recipe;

use std::ops::Range;

use tidepool_proto::DomainKey;
use tidepool_proto::recipe::Segment;

pub use self::block_map::{BlockMap, Extent};
use self::block_map::{find_shared, round_down};
use self::sections::SectionBuilder;
pub use self::stored_recipe::StoredRecipe;
use crate::chunking::{BLOCK, ChunkingError, Emit, MAX_CHUNK, find_chunk_end, is_zero};

/// The window drops the bytes before the next chunk once they are this many.
const MAX_PASSED_BYTES: u64 = 1 << 20;

/// Fills a buffer with the file's bytes from an offset.
pub type ReadAt<'a, E> = dyn FnMut(u64, &mut [u8]) -> Result<(), E> + 'a;

/// Two versions of a file.
pub struct FileChange<'a> {
    pub old_recipe: &'a StoredRecipe,
    /// Must have noted all writes of the disk since the old version was read.
    pub old_blocks: &'a BlockMap,
    pub new_blocks: &'a BlockMap,
}

/// Returns the recipe of the new version, and emits at least the chunks that the old one lacks.
/// An error of `read` comes back as [`ChunkingError::Sink`] too.
pub fn rechunk_file<E>(
    key: &DomainKey,
    change: &FileChange<'_>,
    read: &mut ReadAt<'_, E>,
    emit: &mut Emit<'_, E>,
) -> Result<StoredRecipe, ChunkingError<E>> {
    let (old, blocks) = (change.old_recipe, change.new_blocks);
    let runs = blocks.list_shared_runs(change.old_blocks);
    let (mut recipe, mut window) = (SectionBuilder::default(), Window::default());
    while recipe.file_len < blocks.size {
        let at = recipe.file_len;
        match find_shared(&runs, at) {
            Some(shared) => recipe.copy_segments(&old.sections, shared),
            None => recipe.push(Segment::Hole {
                len: blocks.skip_hole(at) - at,
            }),
        }
        if recipe.file_len == at {
            let end = (at + MAX_CHUNK as u64).next_multiple_of(BLOCK as u64);
            let bytes = window.load(round_down(at)..end.min(blocks.size), read);
            let start = (at - round_down(at)) as usize;
            let segment = bytes.and_then(|bytes| cut_segment(key, bytes, start, emit));
            recipe.push(segment.map_err(ChunkingError::Sink)?);
        }
    }
    old.store_successor(key, recipe.finish(), emit)
}

/// Cuts the segment that begins at `start`, in the first of these blocks.
fn cut_segment<E>(
    key: &DomainKey,
    blocks: &[u8],
    start: usize,
    emit: &mut Emit<'_, E>,
) -> Result<Segment, E> {
    let measure_leading = |are_zero: bool| -> usize {
        let leading = blocks.chunks(BLOCK).take_while(|b| is_zero(b) == are_zero);
        leading.map(<[u8]>::len).sum()
    };
    let stretch = match measure_leading(false) {
        0 => {
            let len = (measure_leading(true) - start) as u64;
            return Ok(Segment::Hole { len });
        }
        end => &blocks[start..end],
    };
    let plain = &stretch[..find_chunk_end(stretch)];
    let chunk = key.name(plain);
    emit(chunk, plain, &[])?;
    Ok(Segment::Data {
        chunk,
        offset: 0,
        len: plain.len() as u32,
    })
}

/// The bytes of the file that were read last. It only moves forward, and reads no byte twice.
#[derive(Default)]
struct Window {
    offset: u64,
    bytes: Vec<u8>,
}

impl Window {
    fn load<E>(&mut self, range: Range<u64>, read: &mut ReadAt<'_, E>) -> Result<&[u8], E> {
        let (passed, held) = (range.start - self.offset, self.bytes.len() as u64);
        if passed >= held.min(MAX_PASSED_BYTES) {
            self.bytes.drain(..passed.min(held) as usize);
            self.offset = range.start;
        }
        let held = self.bytes.len();
        self.bytes.resize((range.end - self.offset) as usize, 0);
        read(self.offset + held as u64, &mut self.bytes[held..])?;
        Ok(&self.bytes[(range.start - self.offset) as usize..])
    }
}
