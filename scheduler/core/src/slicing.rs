//! Cuts byte ranges out of recipes, so that a memory image can refer to pages of an earlier one.

use tidepool_proto::recipe::{Recipe, Segment};

/// A recipe in which positions can be looked up.
#[derive(Debug, Default)]
pub struct SlicedRecipe {
    segments: Vec<Segment>,
    /// The position after each segment.
    ends: Vec<u64>,
}

impl SlicedRecipe {
    pub fn new(recipe: Recipe) -> Self {
        let ends = recipe.segments.iter().scan(0, |end, segment| {
            *end += segment.len();
            Some(*end)
        });
        Self {
            ends: ends.collect(),
            segments: recipe.segments,
        }
    }

    /// Returns the length of the described file.
    pub fn count_bytes(&self) -> u64 {
        self.ends.last().copied().unwrap_or_default()
    }

    /// Returns the segments of `len` bytes from `start` on; nothing if the file is shorter.
    pub fn slice(&self, start: u64, len: u64) -> Option<impl Iterator<Item = Segment>> {
        let end = start
            .checked_add(len)
            .filter(|end| *end <= self.count_bytes())?;
        let first = self.ends.partition_point(|end| *end <= start);
        let rest = self.segments[first..].iter().zip(&self.ends[first..]);
        Some(rest.map_while(move |(segment, &segment_end)| {
            let segment_start = segment_end - segment.len();
            let from = start.max(segment_start);
            let len = end
                .min(segment_end)
                .checked_sub(from)
                .filter(|len| *len > 0)?;
            Some(match *segment {
                Segment::Hole { .. } => Segment::Hole { len },
                Segment::Data { chunk, offset, .. } => Segment::Data {
                    chunk,
                    offset: offset + (from - segment_start) as u32,
                    len: len as u32,
                },
            })
        }))
    }
}

#[cfg(test)]
mod tests {
    use tidepool_proto::ChunkName;

    use super::*;

    #[test]
    fn slice_cuts_segments_at_both_ends_and_refuses_to_pass_the_last() {
        let chunk = ChunkName([1; 32]);
        let data = |offset, len| Segment::Data { chunk, offset, len };
        let segments = vec![data(100, 10), Segment::Hole { len: 5 }, data(0, 10)];
        let recipe = SlicedRecipe::new(Recipe { segments });
        let slice = |start, len| recipe.slice(start, len).map(Vec::from_iter);
        let middle = vec![data(108, 2), Segment::Hole { len: 5 }, data(0, 3)];
        assert_eq!(slice(8, 10), Some(middle));
        assert_eq!(slice(10, 5), Some(vec![Segment::Hole { len: 5 }]));
        assert_eq!(slice(24, 1), Some(vec![data(9, 1)]));
        assert_eq!(slice(24, 2), None);
    }
}
