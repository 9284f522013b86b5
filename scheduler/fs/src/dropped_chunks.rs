//! Finds the chunks that a collection may take once a checkpoint is replaced. The host asks before
//! it commits a turn of a sandbox whose disk still lacks contents.

use std::collections::{HashMap, HashSet};

use rustc_hash::FxHashSet;
use tidepool_proto::ChunkName;
use tidepool_proto::tree::Content;

use crate::chunks::{ChunkSource, SourceError, load_recipe};
use crate::index::{Child, TreeIndex};

/// Returns at least those chunks of file contents that `before` names and `after` does not.
pub fn find_dropped_chunks(
    before: &TreeIndex,
    after: &TreeIndex,
    source: &mut dyn ChunkSource,
) -> Result<HashSet<ChunkName>, SourceError> {
    let (old, new) = (
        list_own_contents(before, after),
        list_own_contents(after, before),
    );
    let mut dropped = HashSet::new();
    for (ino, content) in old {
        let successor = new.get(&ino).copied();
        if successor != Some(content) {
            let kept = successor.map(|new| list_chunks(new, source)).transpose()?;
            dropped.extend(list_chunks(content, source)?.difference(&kept.unwrap_or_default()));
        }
    }
    Ok(dropped)
}

/// Lists the contents in the directories that may differ from those of `other`, by inode.
fn list_own_contents<'a>(index: &'a TreeIndex, other: &'a TreeIndex) -> HashMap<u64, &'a Content> {
    let dirs = index.iter_changed_dirs(Some(other));
    let children = dirs.flat_map(|(_, dir)| dir.children.values());
    let contents = children.filter_map(|child| match child {
        Child::Leaf(leaf) => Some((leaf.ino, leaf.content()?)),
        Child::Dir(_) => None,
    });
    contents.collect()
}

fn list_chunks(
    content: &Content,
    source: &mut dyn ChunkSource,
) -> Result<FxHashSet<ChunkName>, SourceError> {
    Ok(match content {
        Content::Inline(_) => FxHashSet::default(),
        Content::Recipe(recipe) => recipe.chunks().collect(),
        Content::Stored { len, recipe } => load_recipe(source, recipe, *len)?.chunks().collect(),
    })
}
