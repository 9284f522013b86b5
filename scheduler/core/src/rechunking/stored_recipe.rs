//! Stores a version of a long recipe, and encodes only the parts that the one before lacks.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use tidepool_proto::codec::Linked;
use tidepool_proto::recipe::{BlobRef, MAX_BLOB_LEN, MAX_SEGMENTS, Recipe, Segment};
use tidepool_proto::tree::{Content, MAX_INLINE_SEGMENTS};
use tidepool_proto::{ChunkName, DomainKey};

use super::block_map::{SharedRun, find_shared};
use super::sections::{PlacedSection, SectionBuilder, encode_header};
use crate::chunking::{ChunkingError, Emit, MAX_BLOB_CHUNKS, MAX_CHUNK, find_chunk_end};

/// The recipe of a large file, with the chunks in which it is stored.
pub struct StoredRecipe {
    pub(super) sections: Vec<PlacedSection>,
    header: Vec<u8>,
    /// Each with its range of the encoding. Empty if the recipe is short enough for a tree node.
    chunks: Vec<(Range<u64>, ChunkName)>,
}

fn count_segments(sections: &[PlacedSection]) -> usize {
    sections.iter().map(|s| s.section.segments.len()).sum()
}

impl StoredRecipe {
    fn new(sections: Vec<PlacedSection>) -> Self {
        Self {
            header: encode_header(count_segments(&sections)),
            sections,
            chunks: Vec::new(),
        }
    }

    /// Reads a recipe from the plaintexts of its chunks. `None` if the chunker did not write it.
    pub fn decode(blob: &BlobRef, plaintexts: &[Vec<u8>]) -> Option<Self> {
        let mut builder = SectionBuilder::default();
        for segment in Recipe::decode(&plaintexts.concat()).ok()?.segments {
            builder.push(segment);
        }
        let (mut recipe, mut at) = (Self::new(builder.finish()), 0);
        for (name, plain) in blob.chunks.iter().zip(plaintexts) {
            let end = at + plain.len() as u64;
            recipe.chunks.push((at..end, *name));
            at = end;
        }
        (at == blob.len && at == recipe.encoded_len()).then_some(recipe)
    }

    pub fn segments(&self) -> impl Iterator<Item = &Segment> {
        self.sections.iter().flat_map(|s| &s.section.segments)
    }

    /// Returns the file's content for its tree node.
    pub fn to_content(&self) -> Content {
        if self.chunks.is_empty() {
            let segments = self.segments().copied().collect();
            return Content::Recipe(Recipe { segments });
        }
        Content::Stored {
            len: self.sections.last().map_or(0, PlacedSection::file_end),
            recipe: BlobRef {
                len: self.encoded_len(),
                chunks: self.chunks.iter().map(|(_, name)| *name).collect(),
            },
        }
    }

    fn encoded_len(&self) -> u64 {
        self.header.len() as u64 + self.sections.last().map_or(0, PlacedSection::encoded_end)
    }

    /// Stores the next version with the cuts of `store_blob`. Emits the chunks that this one lacks.
    pub(super) fn store_successor<E>(
        &self,
        key: &DomainKey,
        sections: Vec<PlacedSection>,
        emit: &mut Emit<'_, E>,
    ) -> Result<Self, ChunkingError<E>> {
        let mut new = Self::new(sections);
        match count_segments(&new.sections) {
            n if n > MAX_SEGMENTS => return Err(ChunkingError::TooManySegments(n)),
            n if n <= MAX_INLINE_SEGMENTS => return Ok(new),
            _ => {}
        }
        let known: BTreeSet<&ChunkName> = self.chunks.iter().map(|(_, name)| name).collect();
        let (runs, len, mut at) = (new.list_shared_runs(self), new.encoded_len(), 0);
        while at < len {
            let kept = find_shared(&runs, at).and_then(|shared| self.find_chunk(shared));
            let (chunk_len, name) = match kept {
                Some(kept) => kept,
                None => {
                    let (window, start) = new.encode_window(at);
                    let end = start + find_chunk_end(&window.bytes[start..]);
                    let (plain, links) = (&window.bytes[start..end], window.within(start..end));
                    let name = key.name_linked(plain, &links);
                    if !known.contains(&name) {
                        emit(name, plain, &links).map_err(ChunkingError::Sink)?;
                    }
                    (plain.len() as u64, name)
                }
            };
            new.chunks.push((at..at + chunk_len, name));
            at += chunk_len;
        }
        if len > MAX_BLOB_LEN as u64 || new.chunks.len() > MAX_BLOB_CHUNKS {
            return Err(ChunkingError::BlobTooLong(len as usize));
        }
        Ok(new)
    }

    /// Returns the length and name of the chunk that begins `shared` and depends on nothing else.
    fn find_chunk(&self, shared: Range<u64>) -> Option<(u64, ChunkName)> {
        let found = (self.chunks).binary_search_by_key(&shared.start, |(range, _)| range.start);
        let (range, name) = &self.chunks[found.ok()?];
        // Its last link may reach into the next chunk.
        let fits = range.end + ChunkName::LEN as u64 <= shared.end;
        fits.then_some((range.end - range.start, *name))
    }

    /// Lists the parts of the encoding whose sections `old` has too.
    fn list_shared_runs(&self, old: &Self) -> Vec<SharedRun> {
        let identify = |placed: &PlacedSection| Arc::as_ptr(&placed.section);
        let offsets = old.sections.iter().map(|s| (identify(s), s.encoded_offset));
        let offsets: BTreeMap<_, _> = offsets.collect();
        let shared = self.sections.iter().filter_map(|placed| {
            Some(SharedRun {
                new: self.header.len() as u64 + placed.encoded_offset,
                old: old.header.len() as u64 + offsets.get(&identify(placed))?,
                len: placed.section.encoded_len,
            })
        });
        let mut runs: Vec<SharedRun> = shared.collect();
        runs.dedup_by(|next, run| {
            let continues = (next.new, next.old) == (run.new + run.len, run.old + run.len);
            if continues {
                run.len += next.len;
            }
            continues
        });
        runs
    }

    /// Encodes enough to cut the chunk at offset `at`. Also returns that chunk's start within.
    fn encode_window(&self, at: u64) -> (Linked, usize) {
        let (bytes, first, start) = match at.checked_sub(self.header.len() as u64) {
            None => (self.header.clone(), 0, at),
            Some(at) => {
                let first = self.sections.partition_point(|s| s.encoded_end() <= at);
                (Vec::new(), first, at - self.sections[first].encoded_offset)
            }
        };
        let (links, start) = (Vec::new(), start as usize);
        let mut window = Linked { bytes, links };
        for placed in &self.sections[first..] {
            let (offset, part) = (window.bytes.len(), placed.section.encode());
            let links = part.links.into_iter().map(|(at, name)| (offset + at, name));
            window.links.extend(links);
            window.bytes.extend(part.bytes);
            if window.bytes.len() >= start + MAX_CHUNK {
                break;
            }
        }
        (window, start)
    }
}
