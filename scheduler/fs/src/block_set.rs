//! Sets of a file's blocks, from which captures and computed disks work out its reserved space.

use std::ops::Range;

use tidepool_proto::recipe::Segment;

const BLOCK_BYTES: u64 = tidepool_scheduler_core::chunking::BLOCK as u64;

/// Numbers of blocks, as sorted, separate ranges.
#[derive(Default)]
pub(crate) struct BlockSet(Vec<Range<u64>>);

impl BlockSet {
    /// Returns the blocks of a content that has no holes.
    pub(crate) fn of_length(len: u64) -> Self {
        let mut this = Self::default();
        this.add_bytes(0..len);
        this
    }

    /// Returns the blocks in which a recipe has data.
    pub(crate) fn of_segments<'a>(segments: impl Iterator<Item = &'a Segment>) -> Self {
        let (mut this, mut at) = (Self::default(), 0);
        for segment in segments {
            if matches!(segment, Segment::Data { .. }) {
                this.add_bytes(at..at + segment.len());
            }
            at += segment.len();
        }
        this
    }

    /// Adds the blocks of bytes that begin after all those before.
    pub(crate) fn add_bytes(&mut self, bytes: Range<u64>) {
        let blocks = bytes.start / BLOCK_BYTES..bytes.end.div_ceil(BLOCK_BYTES);
        match self.0.last_mut() {
            _ if bytes.is_empty() => {}
            Some(last) if last.end >= blocks.start => last.end = last.end.max(blocks.end),
            _ => self.0.push(blocks),
        }
    }

    pub(crate) fn ranges(&self) -> &[Range<u64>] {
        &self.0
    }

    pub(crate) fn count_bytes(&self) -> u64 {
        self.0.iter().map(|r| (r.end - r.start) * BLOCK_BYTES).sum()
    }

    /// Tells whether it has all blocks of a file of this length.
    pub(crate) fn covers(&self, len: u64) -> bool {
        let is_enough = |r: &Range<u64>| r.start == 0 && r.end * BLOCK_BYTES >= len;
        len == 0 || self.0.first().is_some_and(is_enough)
    }

    /// Lists the parts of a range of blocks that it lacks.
    pub(crate) fn list_gaps(&self, within: Range<u64>) -> Vec<Range<u64>> {
        let later = &self.0[self.0.partition_point(|r| r.end <= within.start)..];
        let (mut gaps, mut at) = (Vec::new(), within.start);
        for range in later.iter().take_while(|r| r.start < within.end) {
            gaps.push(at..range.start);
            at = range.end;
        }
        gaps.push(at..within.end);
        gaps.retain(|gap| !gap.is_empty());
        gaps
    }
}
