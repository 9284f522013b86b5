//! Makes a whole tree from one that lacks chunks, for `tidepool restore --salvage`.
//!
//! A file that lacks a chunk is left out. A directory that lacks its node gets the contents that it
//! had in the newest earlier tree, or stays empty.

use std::collections::HashMap;

use tidepool_proto::api::LostPath;
use tidepool_proto::recipe::BlobRef;
use tidepool_proto::tree::{Content, Entry, Kind, Meta, TreeNode};
use tidepool_proto::{ChunkName, DomainKey, TreeId, TurnNo};
use tidepool_scheduler_core::chunking::store_blob;
use tidepool_scheduler_core::diff::printable;

use crate::capture::{CaptureError, chunking_error, emitter, link_group_of};
use crate::chunks::{ChunkSink, ChunkSource, SourceError, load_node, load_recipe, load_root};
use crate::index::join;

/// A source that reports each lost chunk, and no other failure, as [`SourceError::Missing`].
pub trait LossySource: ChunkSource {
    /// Returns the lost ones among `names`, without reading the others.
    fn find_lost(&mut self, names: &[ChunkName]) -> Result<Vec<ChunkName>, SourceError>;
}

struct Directory {
    path: Vec<u8>,
    node: TreeNode,
    /// Its own entry.
    place: Place,
}

/// The positions of a directory and of an entry in it.
type Place = (usize, usize);

/// The readable part of a tree.
pub struct Remains {
    /// Parents come first. The first one is the root node, whose only entry is the root directory.
    dirs: Vec<Directory>,
    pub lost: Vec<LostPath>,
}

fn unless_lost<T>(loaded: Result<T, SourceError>) -> Result<Option<T>, SourceError> {
    match loaded {
        Err(SourceError::Missing { .. }) => Ok(None),
        loaded => loaded.map(Some),
    }
}

impl Remains {
    /// Reads a tree. `earlier` has its predecessors, the newest first.
    pub fn read(
        source: &mut dyn LossySource,
        tree: TreeId,
        earlier: &[(TurnNo, TreeId)],
    ) -> Result<Self, SourceError> {
        let mut remains = Self {
            dirs: Vec::new(),
            lost: Vec::new(),
        };
        let root = remains.read_root(source, tree, earlier)?;
        let mut pending = vec![Directory {
            path: Vec::new(),
            node: root,
            place: (0, 0),
        }];
        while let Some(mut dir) = pending.pop() {
            remains.drop_lost_files(source, &mut dir)?;
            for (at, entry) in dir.node.entries.iter().enumerate() {
                let Kind::Dir {
                    children: Some(blob),
                } = &entry.kind
                else {
                    continue;
                };
                let (path, place) = (join(&dir.path, &entry.name), (remains.dirs.len(), at));
                let node = match unless_lost(load_node(source, blob))? {
                    Some(node) => node,
                    None => {
                        let (turn, node) = find_earlier_node(source, &path, earlier)?.unzip();
                        remains.note_loss(&join(&path, b""), turn);
                        node.unwrap_or_default()
                    }
                };
                pending.push(Directory { path, node, place });
            }
            remains.dirs.push(dir);
        }
        remains.lost.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(remains)
    }

    fn note_loss(&mut self, path: &[u8], replaced_from: Option<TurnNo>) {
        let path = format!("/{}", printable(path));
        self.lost.push(LostPath {
            path,
            replaced_from,
        });
    }

    fn read_root(
        &mut self,
        source: &mut dyn ChunkSource,
        tree: TreeId,
        earlier: &[(TurnNo, TreeId)],
    ) -> Result<TreeNode, SourceError> {
        if let Some(root) = unless_lost(load_root(source, tree))? {
            return Ok(root);
        }
        for (turn, tree) in earlier {
            if let Some(root) = unless_lost(load_root(source, *tree))? {
                self.note_loss(b"", Some(*turn));
                return Ok(root);
            }
        }
        self.note_loss(b"", None);
        Ok(TreeNode::root(
            Meta {
                mode: 0o755,
                ..Meta::default()
            },
            None,
        ))
    }

    fn drop_lost_files(
        &mut self,
        source: &mut dyn LossySource,
        dir: &mut Directory,
    ) -> Result<(), SourceError> {
        let entries = std::mem::take(&mut dir.node.entries);
        let chunks = entries
            .iter()
            .map(|entry| unless_lost(list_chunks(source, entry)));
        let chunks = chunks.collect::<Result<Vec<_>, _>>()?;
        let all: Vec<ChunkName> = chunks.iter().flatten().flatten().copied().collect();
        let mut lost = source.find_lost(&all)?;
        lost.sort_unstable();
        for (entry, chunks) in entries.into_iter().zip(chunks) {
            if chunks.is_some_and(|own| own.iter().all(|c| lost.binary_search(c).is_err())) {
                dir.node.entries.push(entry);
            } else {
                self.note_loss(&join(&dir.path, &entry.name), None);
            }
        }
        Ok(())
    }

    /// Encodes all nodes. Returns the new tree and the bytes of its files.
    pub fn store(
        mut self,
        key: &DomainKey,
        sink: &mut dyn ChunkSink,
    ) -> Result<(TreeId, u64), CaptureError> {
        let bytes = self.regroup_hard_links();
        for at in (1..self.dirs.len()).rev() {
            let dir = &self.dirs[at];
            let store = || store_blob(key, &dir.node.encode_linked(), &mut emitter(sink));
            let children = (!dir.node.entries.is_empty()).then(store).transpose();
            let children = children.map_err(|e| chunking_error(&dir.path, e))?;
            let (parent, entry) = dir.place;
            self.dirs[parent].node.entries[entry].kind = Kind::Dir { children };
        }
        let root = self.dirs[0].node.encode_linked();
        let links = root.within(0..root.bytes.len());
        let name = key.name_linked(&root.bytes, &links);
        sink.chunk(name, &root.bytes, &links)?;
        Ok((TreeId(name.0), bytes))
    }

    /// Numbers the hard links as a capture would: a file may have lost names, or have one of an
    /// earlier version. Returns the bytes of all files.
    fn regroup_hard_links(&mut self) -> u64 {
        let mut inodes: HashMap<Vec<u8>, Vec<(Vec<u8>, Place)>> = HashMap::new();
        let mut bytes = 0;
        for (d, dir) in self.dirs.iter().enumerate() {
            for (e, entry) in dir.node.entries.iter().enumerate() {
                let Kind::File {
                    content,
                    link_group,
                } = &entry.kind
                else {
                    continue;
                };
                if link_group.is_some() {
                    let entries = vec![Entry {
                        name: Vec::new(),
                        ..entry.clone()
                    }];
                    let names = inodes.entry(TreeNode { entries }.encode()).or_default();
                    names.push((join(&dir.path, &entry.name), (d, e)));
                    if names.len() > 1 {
                        continue;
                    }
                }
                bytes += content.len();
            }
        }
        for names in inodes.into_values() {
            let first = names.iter().min().filter(|_| names.len() > 1);
            let group = first.map(|(path, _)| link_group_of(path));
            for (_, (d, e)) in names {
                if let Kind::File { link_group, .. } = &mut self.dirs[d].node.entries[e].kind {
                    *link_group = group;
                }
            }
        }
        bytes
    }
}

/// Lists the chunks of a file's content. Other entries have none.
fn list_chunks(source: &mut dyn ChunkSource, entry: &Entry) -> Result<Vec<ChunkName>, SourceError> {
    let Kind::File { content, .. } = &entry.kind else {
        return Ok(Vec::new());
    };
    Ok(match content {
        Content::Inline(_) => Vec::new(),
        Content::Recipe(recipe) => recipe.chunks().collect(),
        Content::Stored { len, recipe } => {
            let data = load_recipe(source, recipe, *len)?;
            data.chunks().chain(recipe.chunks.clone()).collect()
        }
    })
}

/// Finds a directory in the newest tree that can tell of it.
fn find_earlier_node(
    source: &mut dyn ChunkSource,
    path: &[u8],
    earlier: &[(TurnNo, TreeId)],
) -> Result<Option<(TurnNo, TreeNode)>, SourceError> {
    for (turn, tree) in earlier {
        if let Some(node) = unless_lost(load_directory(source, *tree, path))? {
            return Ok(node.map(|node| (*turn, node)));
        }
    }
    Ok(None)
}

/// Returns `None` if the tree has no entries below this path.
fn load_directory(
    source: &mut dyn ChunkSource,
    tree: TreeId,
    path: &[u8],
) -> Result<Option<TreeNode>, SourceError> {
    let mut node = load_root(source, tree)?;
    let names = path.split(|b| *b == b'/').filter(|name| !name.is_empty());
    // The root directory has an empty name.
    for name in [&[][..]].into_iter().chain(names) {
        let Some(children) = find_children(&node, name) else {
            return Ok(None);
        };
        node = load_node(source, children)?;
    }
    Ok(Some(node))
}

fn find_children<'n>(node: &'n TreeNode, name: &[u8]) -> Option<&'n BlobRef> {
    match &node.entries.iter().find(|entry| entry.name == name)?.kind {
        Kind::Dir { children } => children.as_ref(),
        _ => None,
    }
}
