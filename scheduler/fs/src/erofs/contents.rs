//! Fetches the contents of an image's files in batches, and writes them to their places.

use std::fs::File;
use std::os::unix::fs::FileExt;

use tidepool_proto::ChunkName;
use tidepool_proto::recipe::{Recipe, Segment};
use tidepool_proto::tree::Content;

use super::inodes::{FileContent, ImageTree};
use super::layout::BLOCK;
use crate::capture::display_path;
use crate::chunks::{ChunkSource, LoadedChunks, SourceError, load_recipe};
use crate::ext4::ContentMap;
use crate::restore::RestoreError;

/// Chunks are fetched when their slices reach one of these limits.
const BATCH_BYTES: usize = 8 << 20;
const BATCH_SLICES: usize = 1024;
/// Stored recipes are fetched for this many files at once.
const BATCH_FILES: usize = 256;

/// The place for a content: a part of a file that reads as zeros so far.
pub struct ContentTarget<'a> {
    pub content: &'a FileContent,
    pub file: &'a File,
    pub offset: u64,
}

/// A part of a chunk that belongs into a target.
struct Slice<'a> {
    target: &'a ContentTarget<'a>,
    offset: u64,
    chunk: ChunkName,
    range: std::ops::Range<usize>,
}

/// Writes contents of `tree`. Holes are left out, so the caller sets the size of each file.
pub fn write_contents(
    tree: &ImageTree,
    targets: &[ContentTarget<'_>],
    source: &mut dyn ChunkSource,
) -> Result<(), RestoreError> {
    let mut batch = Batch {
        tree,
        slices: Vec::new(),
        bytes: 0,
    };
    for targets in targets.chunks(BATCH_FILES) {
        let names = targets.iter().flat_map(|t| match &t.content.content {
            Content::Stored { recipe, .. } => recipe.chunks.as_slice(),
            _ => &[],
        });
        let recipes = LoadedChunks::load(source, names.copied().collect());
        let mut recipes = recipes.map_err(|e| source_error(tree, &targets[0], e))?;
        for target in targets {
            match &target.content.content {
                Content::Inline(bytes) => write_at(tree, target, bytes, target.offset)?,
                Content::Recipe(recipe) => batch.add(target, recipe, source)?,
                Content::Stored { len, recipe } => {
                    let recipe = load_recipe(&mut recipes, recipe, *len);
                    let recipe = recipe.map_err(|e| source_error(tree, target, e))?;
                    batch.add(target, &recipe, source)?;
                }
            }
        }
    }
    batch.flush(source)
}

/// Maps the bytes of the whole form to chunks. `offsets` has the place of each content.
pub(super) fn map_contents(
    tree: &ImageTree,
    offsets: &[u64],
    source: &mut dyn ChunkSource,
) -> Result<ContentMap, RestoreError> {
    let mut map = ContentMap::new(0);
    visit_contents(tree, source, |position, body| match body {
        ContentBody::Bytes(bytes) => map.add_bytes(offsets[position], bytes),
        ContentBody::Recipe(recipe) => map.add_recipe(offsets[position], recipe),
    })?;
    Ok(map)
}

/// Returns the bytes that each content takes on a disk: whole blocks, and nothing for holes.
pub fn measure_contents(
    tree: &ImageTree,
    source: &mut dyn ChunkSource,
) -> Result<Vec<u64>, RestoreError> {
    let mut sizes = vec![0; tree.contents().len()];
    visit_contents(tree, source, |position, body| {
        sizes[position] = match body {
            ContentBody::Bytes(bytes) => (bytes.len() as u64).next_multiple_of(BLOCK),
            ContentBody::Recipe(recipe) => count_blocks(recipe) * BLOCK,
        };
    })?;
    Ok(sizes)
}

fn count_blocks(recipe: &Recipe) -> u64 {
    let (mut blocks, mut counted_up_to, mut at) = (0, 0, 0);
    for segment in &recipe.segments {
        if let Segment::Data { .. } = segment {
            let end = (at + segment.len()).div_ceil(BLOCK);
            blocks += end - counted_up_to.max(at / BLOCK);
            counted_up_to = end;
        }
        at += segment.len();
    }
    blocks
}

enum ContentBody<'a> {
    Bytes(&'a [u8]),
    Recipe(&'a Recipe),
}

/// Calls `visit` with the position and the body of each content, in their order.
fn visit_contents(
    tree: &ImageTree,
    source: &mut dyn ChunkSource,
    mut visit: impl FnMut(usize, ContentBody<'_>),
) -> Result<(), RestoreError> {
    let fail = |file: &FileContent, source| RestoreError::Source {
        path: display_path(&tree.find_path(file)),
        source,
    };
    // Few files of an image have a stored recipe, so all these recipes come in one request.
    let names = tree.contents().iter().flat_map(|file| match &file.content {
        Content::Stored { recipe, .. } => recipe.chunks.as_slice(),
        _ => &[],
    });
    let recipes = LoadedChunks::load(source, names.copied().collect());
    let mut recipes = recipes.map_err(|e| fail(&tree.contents()[0], e))?;
    for (position, file) in tree.contents().iter().enumerate() {
        match &file.content {
            Content::Inline(bytes) => visit(position, ContentBody::Bytes(bytes)),
            Content::Recipe(recipe) => visit(position, ContentBody::Recipe(recipe)),
            Content::Stored { len, recipe } => {
                let recipe = load_recipe(&mut recipes, recipe, *len).map_err(|e| fail(file, e))?;
                visit(position, ContentBody::Recipe(&recipe));
            }
        }
    }
    Ok(())
}

struct Batch<'a> {
    tree: &'a ImageTree,
    slices: Vec<Slice<'a>>,
    bytes: usize,
}

impl<'a> Batch<'a> {
    fn add(
        &mut self,
        target: &'a ContentTarget<'a>,
        recipe: &Recipe,
        source: &mut dyn ChunkSource,
    ) -> Result<(), RestoreError> {
        let mut file_offset = target.offset;
        for segment in &recipe.segments {
            if let Segment::Data { chunk, offset, len } = *segment {
                self.slices.push(Slice {
                    target,
                    offset: file_offset,
                    chunk,
                    range: offset as usize..(offset + len) as usize,
                });
                self.bytes += len as usize;
            }
            file_offset += segment.len();
            if self.bytes >= BATCH_BYTES || self.slices.len() >= BATCH_SLICES {
                self.flush(source)?;
            }
        }
        Ok(())
    }

    fn flush(&mut self, source: &mut dyn ChunkSource) -> Result<(), RestoreError> {
        let (tree, slices) = (self.tree, std::mem::take(&mut self.slices));
        self.bytes = 0;
        let names = slices.iter().map(|slice| slice.chunk).collect();
        let chunks = LoadedChunks::load(source, names).map_err(|e| {
            let needy = slices.iter().find(|slice| slice.chunk == e.chunk());
            source_error(tree, needy.unwrap_or(&slices[0]).target, e)
        })?;
        for slice in slices {
            let plain = chunks.find(&slice.chunk).unwrap_or_default();
            let Some(bytes) = plain.get(slice.range.clone()) else {
                let (name, needed, has) = (slice.chunk, slice.range.end, plain.len());
                let reason = format!("the recipe needs {needed} bytes, it has {has}");
                let damaged = SourceError::Damaged { name, reason };
                return Err(source_error(tree, slice.target, damaged));
            };
            write_at(tree, slice.target, bytes, slice.offset)?;
        }
        Ok(())
    }
}

fn write_at(
    tree: &ImageTree,
    target: &ContentTarget<'_>,
    bytes: &[u8],
    offset: u64,
) -> Result<(), RestoreError> {
    let written = target.file.write_all_at(bytes, offset);
    written.map_err(|source| RestoreError::Io {
        op: "write".into(),
        path: display_path(&tree.find_path(target.content)),
        source,
    })
}

fn source_error(tree: &ImageTree, target: &ContentTarget<'_>, source: SourceError) -> RestoreError {
    let path = display_path(&tree.find_path(target.content));
    RestoreError::Source { path, source }
}
