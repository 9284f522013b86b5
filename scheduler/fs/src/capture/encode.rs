//! The last step of every capture: numbers hard links, encodes changed nodes and names the tree.

use std::collections::BTreeSet;
use std::sync::Arc;

use tidepool_proto::recipe::BlobRef;
use tidepool_proto::tree::{Kind, MAX_NODE_LEN, Meta, TreeNode};
use tidepool_proto::{ChunkName, MAX_CHUNK_LEN, TreeId};
use tidepool_scheduler_core::chunking::store_blob;

use super::context::{CaptureContext, CaptureError, chunking_error, display_path};
use crate::index::{Child, Dir, DirId, Leaf, Name, TreeIndex, join};

/// Encodes all stale (changed) directories of the index and sets its tree id.
pub(super) fn encode_index(
    ctx: &mut CaptureContext<'_>,
    index: &mut TreeIndex,
    previous: Option<&TreeIndex>,
) -> Result<(), CaptureError> {
    assign_link_groups(index, previous);
    encode_stale_dirs(ctx, index, previous)?;
    index.update_totals(previous);
    encode_root(ctx, index, previous)
}

/// Gives all names of a hard-linked regular file the same number, its *link group*. A file with one
/// name left loses its group.
fn assign_link_groups(index: &mut TreeIndex, previous: Option<&TreeIndex>) {
    // A group follows from a path, so a moved directory can change that of any file.
    let unmoved = previous.filter(|previous| !has_moved_dir(index, previous));
    let mut candidates: BTreeSet<u64> = index.iter_changed_links(unmoved).collect();
    if let Some(previous) = previous {
        candidates.extend(previous.iter_changed_links(Some(index)));
    }
    for ino in candidates {
        let Some(places) = index.places.get(ino).cloned() else {
            continue;
        };
        let paths = places
            .iter()
            .filter_map(|(dir, name)| Some(join(&index.path(*dir)?, name)));
        let group = match (places.are_many(), paths.min()) {
            (true, Some(first)) => Some(link_group_of(&first)),
            _ => None,
        };
        for (dir, name) in places.iter() {
            set_link_group(index, *dir, name.clone(), group);
        }
    }
}

fn has_moved_dir(index: &TreeIndex, previous: &TreeIndex) -> bool {
    index.iter_changed_dirs(Some(previous)).any(|(id, dir)| {
        let old = previous.dirs.get(&id);
        old.is_some_and(|old| (old.parent, &old.name) != (dir.parent, &dir.name))
    })
}

/// Returns the link group of an inode whose first path, in byte order, is `path`.
pub(crate) fn link_group_of(path: &[u8]) -> u64 {
    let mut number = [0; 8];
    number.copy_from_slice(&blake3::hash(path).as_bytes()[..8]);
    u64::from_le_bytes(number)
}

fn set_link_group(index: &mut TreeIndex, dir: DirId, name: Name, group: Option<u64>) {
    let child = index.dirs.get(&dir).and_then(|d| d.children.get(&name));
    let Some(Child::Leaf(leaf)) = child else {
        return;
    };
    let mut new = match &leaf.kind {
        Kind::File { link_group, .. } if *link_group != group => Leaf::clone(leaf),
        _ => return,
    };
    if let Kind::File { link_group, .. } = &mut new.kind {
        *link_group = group;
    }
    if let Some(dir) = index.edit_dir(dir) {
        dir.edit_children().insert(name, Child::Leaf(Arc::new(new)));
    }
}

/// Encodes the nodes of all stale directories, children first.
fn encode_stale_dirs(
    ctx: &mut CaptureContext<'_>,
    index: &mut TreeIndex,
    previous: Option<&TreeIndex>,
) -> Result<(), CaptureError> {
    let mut stack = vec![(index.root, false)];
    while let Some((id, children_done)) = stack.pop() {
        let Some(dir) = index.dirs.get(&id).filter(|dir| dir.stale) else {
            continue;
        };
        if !children_done {
            stack.push((id, true));
            stack.extend(dir.children.values().filter_map(|child| match child {
                Child::Dir(sub) => Some((*sub, false)),
                Child::Leaf(_) => None,
            }));
            continue;
        }
        let old = previous.and_then(|p| find_same_dir(p, dir));
        let node = encode_node(ctx, index, id, dir, old)?;
        let meta = choose_meta(index, dir, previous.zip(old));
        if let Some(dir) = index.dirs.get_mut(&id).map(Arc::make_mut) {
            dir.node = node;
            dir.stale = false;
            dir.update_totals();
            dir.meta = meta;
        }
    }
    Ok(())
}

/// Returns a directory's metadata for the tree: with the old times if entries only came and went.
fn choose_meta(index: &TreeIndex, dir: &Dir, previous: Option<(&TreeIndex, &Dir)>) -> Meta {
    let mut read = Meta {
        mtime_s: dir.mtime.0,
        mtime_ns: dir.mtime.1,
        ..dir.meta.clone()
    };
    if let Some(identity) = &mut read.identity {
        identity.times = dir.times;
    }
    match previous {
        Some((previous, old))
            if !dir.is_touched_since(old)
                && same_entries(index, dir, previous, old)
                && read.equals_except_mtime(&old.meta) =>
        {
            let mut kept = old.meta.clone();
            if dir.name != old.name || find_parent(index, dir) != find_parent(previous, old) {
                // A move gives it a new change time.
                kept.identity = read.identity;
            }
            kept
        }
        _ => read,
    }
}

fn find_parent(index: &TreeIndex, dir: &Dir) -> Option<u64> {
    Some(index.dirs.get(&dir.parent?)?.ino)
}

/// Finds the same directory in the previous capture, wherever it was then.
///
/// It matches by inode number and generation, because the directory may have moved.
fn find_same_dir<'p>(previous: &'p TreeIndex, dir: &Dir) -> Option<&'p Dir> {
    let old = previous.dirs.get(previous.dirs_by_ino.get(dir.ino)?)?;
    (dir.generation.is_some() && dir.generation == old.generation).then_some(old)
}

/// Tells whether two directories have equal entries. Contents of subdirectories do not count.
fn same_entries(index: &TreeIndex, dir: &Dir, previous: &TreeIndex, old: &Dir) -> bool {
    let meta = |index: &TreeIndex, id| index.dirs.get(&id).map(|d| d.meta.clone());
    dir.children.len() == old.children.len()
        && dir.children.iter().zip(&*old.children).all(|(new, old)| {
            new.0 == old.0
                && match (new.1, old.1) {
                    (Child::Leaf(a), Child::Leaf(b)) => {
                        Arc::ptr_eq(a, b) || (&a.meta, &a.kind) == (&b.meta, &b.kind)
                    }
                    (Child::Dir(a), Child::Dir(b)) => meta(index, *a) == meta(previous, *b),
                    _ => false,
                }
        })
}

/// Encodes a directory's node and emits its chunks, except those that the old node has already.
fn encode_node(
    ctx: &mut CaptureContext<'_>,
    index: &TreeIndex,
    id: DirId,
    dir: &Dir,
    old: Option<&Dir>,
) -> Result<Option<BlobRef>, CaptureError> {
    if dir.children.is_empty() {
        return Ok(None);
    }
    let value = index.node_of(dir).encode_linked();
    let path = || index.path(id).unwrap_or_default();
    if value.bytes.len() > MAX_NODE_LEN {
        return Err(CaptureError::Unsupported {
            path: display_path(&path()),
            why: format!("its entries take {} bytes", value.bytes.len()),
        });
    }
    let known: BTreeSet<&ChunkName> = old
        .and_then(|o| o.node.as_ref())
        .map(|n| n.chunks.iter().collect())
        .unwrap_or_default();
    let sink = &mut *ctx.sink;
    store_blob(
        ctx.key,
        &value,
        &mut |name, plain: &[u8], links: &[ChunkName]| match known.contains(&name) {
            true => Ok(()),
            false => sink.chunk(name, plain, links),
        },
    )
    .map(Some)
    .map_err(|e| chunking_error(&path(), e))
}

/// Encodes the root node, which must fit one chunk, and names the tree after it.
fn encode_root(
    ctx: &mut CaptureContext<'_>,
    index: &mut TreeIndex,
    previous: Option<&TreeIndex>,
) -> Result<(), CaptureError> {
    let unsupported = |why: String| CaptureError::Unsupported {
        path: ".".into(),
        why,
    };
    let Some(dir) = index.dirs.get(&index.root) else {
        return Err(unsupported("its index is empty".into()));
    };
    let value = TreeNode::root(dir.meta.clone(), dir.node.clone()).encode_linked();
    if value.bytes.len() > MAX_CHUNK_LEN {
        return Err(unsupported("its root does not fit one chunk".into()));
    }
    let links = value.within(0..value.bytes.len());
    let name = ctx.key.name_linked(&value.bytes, &links);
    index.tree = TreeId(name.0);
    if previous.is_none_or(|p| p.tree != index.tree) {
        ctx.sink.chunk(name, &value.bytes, &links)?;
    }
    Ok(())
}
