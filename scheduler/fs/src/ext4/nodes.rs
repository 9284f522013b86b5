//! Gets the entries of all directories of a tree, for `loader.rs`.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use tidepool_proto::TreeId;
use tidepool_proto::recipe::BlobRef;
use tidepool_proto::tree::{Entry, Kind, TreeNode};

use super::groups::Geometry;
use crate::chunks::{ChunkSource, LoadedChunks, SourceError, load_node, load_root};
use crate::index::{Child, Dir, DirId, Leaf, Name, TreeIndex};
use crate::restore::RestoreError;

/// Nodes are fetched in batches of about this size.
const BATCH_BYTES: u64 = 8 << 20;
/// Decoding so many nodes is worth a second thread.
const NODES_FOR_THREAD: usize = 256;
/// A few nodes that name each other many times must not fill the host's memory.
const MAX_NAMES: u64 = 1 << 25;
const MAX_NAMES_PER_BLOCK: u64 = 341;

/// The entries of a directory. Here a subdirectory is a leaf too.
pub(super) type Entries = Vec<(Name, Arc<Leaf>)>;

pub(super) struct Node<'a> {
    pub(super) entries: Entries,
    /// The known directory whose files stay as they are. `entries` then has only subdirectories.
    pub(super) kept: Option<(DirId, &'a Dir)>,
}

/// Returns the root node, and then that of each directory that has entries, breadth first.
/// Directories that `known` has unchanged are not fetched, and share their leaves with it.
pub(super) fn load_nodes<'a>(
    tree: TreeId,
    geometry: Geometry,
    known: Option<&'a TreeIndex>,
    source: &mut dyn ChunkSource,
) -> Result<Vec<Node<'a>>, RestoreError> {
    let fail = |source: SourceError| RestoreError::Source {
        path: "the directories".into(),
        source,
    };
    let dirs = known.iter().flat_map(|index| index.iter_changed_dirs(None));
    let dirs = dirs.filter(|(_, dir)| !dir.stale);
    let dirs = dirs.filter_map(|(id, dir)| Some((dir.node.as_ref()?, (id, dir))));
    let mut dirs: HashMap<_, _> = dirs.collect();
    // An id serves only once, also if a tree names its node twice.
    let mut share = |blob: &BlobRef| share_node(known?, dirs.remove(blob)?);
    let mut nodes = vec![convert_node(load_root(source, tree).map_err(fail)?)];
    let mut unread = VecDeque::from_iter(list_subdirs(&nodes[0]));
    let (mut names, max_names) = (0, MAX_NAMES.min(geometry.blocks * MAX_NAMES_PER_BLOCK));
    while !unread.is_empty() {
        let (mut batch, mut unknown, mut bytes) = (Vec::new(), Vec::new(), 0);
        while bytes < BATCH_BYTES
            && let Some(blob) = unread.pop_front()
        {
            bytes += blob.len;
            let shared = share(&blob);
            unknown.extend(shared.is_none().then_some(blob));
            batch.push(shared);
        }
        let mut fetched = fetch_nodes(&unknown, source).map_err(fail)?.into_iter();
        for node in batch
            .into_iter()
            .filter_map(|e| e.or_else(|| fetched.next()))
        {
            names += node.entries.len() as u64 + node.kept.map_or(0, |(_, dir)| dir.files);
            if names > max_names {
                return Err(refuse_size(format!("{max_names} names")));
            }
            unread.extend(list_subdirs(&node));
            nodes.push(node);
        }
    }
    Ok(nodes)
}

fn list_subdirs(node: &Node<'_>) -> impl Iterator<Item = BlobRef> {
    node.entries
        .iter()
        .filter_map(|(_, leaf)| match &leaf.kind {
            Kind::Dir { children } => children.clone(),
            _ => None,
        })
}

fn fetch_nodes(
    blobs: &[BlobRef],
    source: &mut dyn ChunkSource,
) -> Result<Vec<Node<'static>>, SourceError> {
    let chunks = blobs.iter().flat_map(|blob| &blob.chunks).copied();
    let loaded = LoadedChunks::load(source, chunks.collect())?;
    let decode = |part: &[BlobRef]| -> Result<Vec<Node<'static>>, SourceError> {
        let nodes = part.iter().map(|blob| load_node(&mut &loaded, blob));
        nodes.map(|node| node.map(convert_node)).collect()
    };
    if blobs.len() < NODES_FOR_THREAD {
        return decode(blobs);
    }
    let (first, second) = blobs.split_at(blobs.len() / 2);
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, || decode(second));
        let mut nodes = decode(first)?;
        let rest = thread.ok().and_then(|thread| thread.join().ok());
        nodes.extend(rest.unwrap_or_else(|| decode(second))?);
        Ok(nodes)
    })
}

fn convert_node(node: TreeNode) -> Node<'static> {
    let mut entries = Vec::with_capacity(node.entries.len());
    for Entry { name, meta, kind } in node.entries {
        let ino = meta.identity.as_ref().map_or(0, |identity| identity.inode);
        entries.push((name.into(), Arc::new(Leaf { ino, meta, kind })));
    }
    let kept = None;
    Node { entries, kept }
}

fn share_node<'a>(index: &TreeIndex, (id, dir): (DirId, &'a Dir)) -> Option<Node<'a>> {
    let (mut entries, kept) = (Vec::new(), dir.has_only_plain_files.then_some((id, dir)));
    for (name, child) in dir.children.iter() {
        let leaf = match child {
            Child::Leaf(_) if kept.is_some() => continue,
            Child::Leaf(leaf) => leaf.clone(),
            Child::Dir(id) => {
                let sub = index.dirs.get(id)?;
                let (ino, meta, children) = (sub.ino, sub.meta.clone(), sub.node.clone());
                let kind = Kind::Dir { children };
                Arc::new(Leaf { ino, meta, kind })
            }
        };
        entries.push((name.clone(), leaf));
    }
    Some(Node { entries, kept })
}

pub(super) fn refuse_size(limit: String) -> RestoreError {
    RestoreError::Unsupported {
        path: "the files".into(),
        why: format!("they exceed the {limit} of their disk"),
    }
}
