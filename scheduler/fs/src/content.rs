//! Reads a stored file into memory, for the host's diffs and downloads.

use std::collections::VecDeque;

use tidepool_proto::recipe::{Recipe, Segment};
use tidepool_proto::tree::Content;

use crate::chunks::{ChunkSource, LoadedChunks, SourceError, load_recipe};

/// A part of a file ends once it has so many bytes.
const PART_BYTES: u64 = 4 << 20;

/// Splits a file into parts that are small enough for [`load_content`].
pub fn split_content(
    source: &mut dyn ChunkSource,
    content: Content,
) -> Result<Box<dyn Iterator<Item = Content> + Send>, SourceError> {
    let recipe = match content {
        Content::Inline(_) => return Ok(Box::new(std::iter::once(content))),
        Content::Recipe(recipe) => recipe,
        Content::Stored { len, recipe } => load_recipe(source, &recipe, len)?,
    };
    let mut segments = VecDeque::from(recipe.segments);
    Ok(Box::new(std::iter::from_fn(move || {
        let (mut part, mut bytes) = (Recipe::default(), 0);
        while bytes < PART_BYTES
            && let Some(mut segment) = segments.pop_front()
        {
            if let Segment::Hole { len } = &mut segment
                && *len > PART_BYTES
            {
                let len = std::mem::replace(len, PART_BYTES) - PART_BYTES;
                segments.push_front(Segment::Hole { len });
            }
            bytes += segment.len();
            part.segments.push(segment);
        }
        (bytes > 0).then_some(Content::Recipe(part))
    })))
}

/// Loads the bytes of a file. The caller has checked that its length is small.
pub fn load_content(
    source: &mut dyn ChunkSource,
    content: Content,
) -> Result<Vec<u8>, SourceError> {
    let recipe = match content {
        Content::Inline(bytes) => return Ok(bytes),
        Content::Recipe(recipe) => recipe,
        Content::Stored { len, recipe } => load_recipe(source, &recipe, len)?,
    };
    let chunks = LoadedChunks::load(source, recipe.chunks().collect())?;
    let mut bytes = Vec::new();
    for segment in recipe.segments {
        match segment {
            Segment::Hole { len } => bytes.resize(bytes.len() + len as usize, 0),
            Segment::Data { chunk, offset, len } => {
                let range = offset as usize..offset as usize + len as usize;
                let part = chunks.find(&chunk).and_then(|plain| plain.get(range));
                bytes.extend_from_slice(part.ok_or_else(|| SourceError::Damaged {
                    name: chunk,
                    reason: "it is shorter than a recipe says".into(),
                })?);
            }
        }
    }
    Ok(bytes)
}
