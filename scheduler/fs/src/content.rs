//! Reads a stored file into memory, for the host's diffs.

use tidepool_proto::recipe::Segment;
use tidepool_proto::tree::Content;

use crate::chunks::{ChunkSource, LoadedChunks, SourceError, load_recipe};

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
