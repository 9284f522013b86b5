//! A long recipe as *sections* of some hundred segments, which its versions share.

use std::ops::Range;
use std::sync::Arc;

use tidepool_proto::ChunkName;
use tidepool_proto::codec::{Linked, Writer};
use tidepool_proto::recipe::{Recipe, Segment};

const USUAL_SEGMENTS: usize = 256;
/// Fewer segments are joined with the next section.
const LEAST_SEGMENTS: usize = 64;
/// A cut depends on up to this many bytes after it, and on whether their blocks are holes.
const LOOKAHEAD: u64 = 2;

/// Consecutive segments. Only the last section of a recipe may end with a hole.
pub(super) struct Section {
    pub(super) segments: Vec<Segment>,
    /// The segment before them. The encoding does not repeat its chunk's name.
    before: Option<Segment>,
    pub(super) file_len: u64,
    pub(super) encoded_len: u64,
}

/// Returns the start of an encoded recipe: its version, and the number of its segments.
pub(super) fn encode_header(segments: usize) -> Vec<u8> {
    let mut header = Writer::versioned(Recipe::default().encode()[0]);
    header.varint(segments as u64);
    header.into_bytes()
}

impl Section {
    fn new(before: Option<Segment>, segments: &[Segment]) -> Self {
        let mut section = Self {
            segments: segments.to_vec(),
            before,
            file_len: segments.iter().map(Segment::len).sum(),
            encoded_len: 0,
        };
        section.encoded_len = section.encode().bytes.len() as u64;
        section
    }

    /// Returns its part of the encoded recipe.
    pub(super) fn encode(&self) -> Linked {
        let mut recipe = Recipe {
            segments: self.before.into_iter().collect(),
        };
        let before = recipe.encode().len() - encode_header(recipe.segments.len()).len();
        recipe.segments.extend(&self.segments);
        let skipped = encode_header(recipe.segments.len()).len() + before;
        let Linked { mut bytes, links } = recipe.encode_linked();
        bytes.drain(..skipped);
        let shift = |(at, name): (usize, ChunkName)| Some((at.checked_sub(skipped)?, name));
        let links = links.into_iter().filter_map(shift).collect();
        Linked { bytes, links }
    }
}

/// A section with its offset in the file, and in the encoded recipe after the header.
pub(super) struct PlacedSection {
    pub(super) section: Arc<Section>,
    pub(super) file_offset: u64,
    pub(super) encoded_offset: u64,
}

impl PlacedSection {
    pub(super) fn file_end(&self) -> u64 {
        self.file_offset + self.section.file_len
    }

    pub(super) fn encoded_end(&self) -> u64 {
        self.encoded_offset + self.section.encoded_len
    }
}

/// Puts a recipe together from new segments and from parts of an earlier one.
#[derive(Default)]
pub(super) struct SectionBuilder {
    closed: Vec<PlacedSection>,
    /// The segments after the last section.
    open: Recipe,
    pub(super) file_len: u64,
}

fn is_hole(segment: &Segment) -> bool {
    matches!(segment, Segment::Hole { .. })
}

impl SectionBuilder {
    pub(super) fn push(&mut self, segment: Segment) {
        self.file_len += segment.len();
        self.open.push(segment);
    }

    /// Appends the segments of `old` that follow from the bytes in `shared` alone. Appends nothing
    /// if that range begins inside a chunk.
    pub(super) fn copy_segments(&mut self, old: &[PlacedSection], shared: Range<u64>) {
        let first = old.partition_point(|placed| placed.file_end() <= shared.start);
        let fits = |start: u64, end: u64| shared.start <= start && end + LOOKAHEAD <= shared.end;
        for placed in &old[first..] {
            if fits(placed.file_offset, placed.file_end()) && self.share_section(&placed.section) {
                continue;
            }
            let mut end = placed.file_offset;
            for segment in &placed.section.segments {
                let start = end;
                end += segment.len();
                if fits(start, end) {
                    self.push(*segment);
                } else if is_hole(segment) {
                    let len = end.min(shared.end).saturating_sub(start.max(shared.start));
                    self.push(Segment::Hole { len });
                } else if end > shared.start {
                    return;
                }
            }
        }
    }

    /// Appends a section as it is, if it suits the segments before it.
    fn share_section(&mut self, section: &Arc<Section>) -> bool {
        let open = &self.open.segments;
        let before = open.last().copied().or(self.find_last_closed());
        if before != section.before || (1..LEAST_SEGMENTS).contains(&open.len()) {
            return false;
        }
        self.close_segments();
        self.file_len += section.file_len;
        self.place_section(section.clone());
        true
    }

    fn find_last_closed(&self) -> Option<Segment> {
        self.closed.last()?.section.segments.last().copied()
    }

    fn close_segments(&mut self) {
        let open = std::mem::take(&mut self.open);
        let mut rest = &open.segments[..];
        while !rest.is_empty() {
            let count = if rest.len() < 2 * USUAL_SEGMENTS {
                rest.len()
            } else {
                USUAL_SEGMENTS + usize::from(is_hole(&rest[USUAL_SEGMENTS - 1]))
            };
            let section = Section::new(self.find_last_closed(), &rest[..count]);
            self.place_section(Arc::new(section));
            rest = &rest[count..];
        }
    }

    fn place_section(&mut self, section: Arc<Section>) {
        let last = self.closed.last();
        self.closed.push(PlacedSection {
            section,
            file_offset: last.map_or(0, PlacedSection::file_end),
            encoded_offset: last.map_or(0, PlacedSection::encoded_end),
        });
    }

    pub(super) fn finish(mut self) -> Vec<PlacedSection> {
        self.close_segments();
        self.closed
    }
}
