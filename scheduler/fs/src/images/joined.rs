//! Several trees as the directories of one. The images of a group are joined so, and so are its
//! process images. Layout: `docs/formats.md`.

use std::collections::BTreeMap;
use std::path::Path;

use tidepool_proto::recipe::{Recipe, Segment};
use tidepool_proto::tree::{Content, Entry, Kind, Meta, TreeNode};
use tidepool_proto::{ChunkName, DomainKey, TreeId};

use super::error::{ImageError, damaged};
use super::layer::{store_node, store_root};
use super::root::default_dir_meta;
use crate::capture::TreeKind;
use crate::chunks::{ChunkSource, SourceError, load_node, load_root};
use crate::restore::{RestoreOptions, restore_tree};
use crate::{ChunkSink, NullSink};

/// Begins the name of the file that holds the root chunk of a part. Without this file, the store
/// would keep the part's contents, but not the chunk that its id names.
const ROOT_PREFIX: &str = ".root-";
/// The most symbolic links on one path, as in Linux.
const MAX_LINKS: u32 = 40;

/// A tree that is, or becomes, a directory of another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TreePart {
    pub tree: TreeId,
    /// The node that `tree` names.
    pub root: TreeNode,
}

impl TreePart {
    pub fn load(source: &mut dyn ChunkSource, tree: TreeId) -> Result<Self, SourceError> {
        load_root(source, tree).map(|root| Self { tree, root })
    }
}

/// Stores a tree with a directory for each part. The store must have the contents of the parts.
pub fn join_trees(
    parts: &BTreeMap<String, TreePart>,
    key: &DomainKey,
    sink: &mut dyn ChunkSink,
) -> Result<TreeId, ImageError> {
    let mut entries = Vec::new();
    for (name, part) in parts {
        let (meta, children) = part.root.as_root().map_err(damaged)?;
        let children = children.cloned();
        if store_root(meta.clone(), children.clone(), key, sink)? != part.tree {
            return Err(damaged(format!("the root of {name} has an unknown form")));
        }
        let segments = vec![Segment::Data {
            chunk: ChunkName(part.tree.0),
            offset: 0,
            len: part.root.encode().len() as u32,
        }];
        entries.push(Entry {
            name: format!("{ROOT_PREFIX}{name}").into_bytes(),
            meta: Meta::default(),
            kind: Kind::File {
                content: Content::Recipe(Recipe { segments }),
                link_group: None,
            },
        });
        entries.push(Entry {
            name: name.clone().into_bytes(),
            meta: meta.clone(),
            kind: Kind::Dir { children },
        });
    }
    entries.sort_by(|a, b| a.name.cmp(&b.name));
    let children = store_node(entries, b"", key, sink)?;
    store_root(default_dir_meta(), children, key, sink)
}

/// Loads the parts of a joined tree, by their names.
pub fn split_tree(
    tree: TreeId,
    source: &mut dyn ChunkSource,
) -> Result<BTreeMap<String, TreePart>, SourceError> {
    let top = load_root(source, tree)?;
    let entries = list_entries(&top.entries[0], source)?;
    let find_part = |entry: &Entry| {
        let name = entry.name.strip_prefix(ROOT_PREFIX.as_bytes())?;
        let dir = entries.iter().find(|dir| dir.name == name)?;
        let (Kind::File { content, .. }, Kind::Dir { children }) = (&entry.kind, &dir.kind) else {
            return None;
        };
        let Content::Recipe(recipe) = content else {
            return None;
        };
        let part = TreePart {
            tree: TreeId(recipe.chunks().next()?.0),
            root: TreeNode::root(dir.meta.clone(), children.clone()),
        };
        Some((String::from_utf8_lossy(name).into_owned(), part))
    };
    Ok(entries.iter().filter_map(find_part).collect())
}

fn list_entries(dir: &Entry, source: &mut dyn ChunkSource) -> Result<Vec<Entry>, SourceError> {
    match &dir.kind {
        Kind::Dir {
            children: Some(blob),
        } => Ok(load_node(source, blob)?.entries),
        _ => Ok(Vec::new()),
    }
}

/// Finds the directory of an image at `path`. Links are followed as they are in a sandbox.
pub fn find_dir(
    image: TreeId,
    path: &str,
    source: &mut dyn ChunkSource,
) -> Result<Option<TreeNode>, SourceError> {
    let split = |path: &[u8]| Vec::from_iter(path.rsplit(|b| *b == b'/').map(<[u8]>::to_vec));
    let (mut above, mut rest, mut links) =
        (load_root(source, image)?.entries, split(path.as_bytes()), 0);
    while let Some(name) = rest.pop() {
        match &name[..] {
            b"" | b"." => continue,
            b".." => {
                above.truncate((above.len() - 1).max(1));
                continue;
            }
            _ => {}
        }
        let entries = list_entries(&above[above.len() - 1], source)?;
        let Some(entry) = entries.into_iter().find(|entry| entry.name == name) else {
            return Ok(None);
        };
        match &entry.kind {
            Kind::Dir { .. } => above.push(entry),
            Kind::Symlink { target } if links < MAX_LINKS => {
                links += 1;
                if target.starts_with(b"/") {
                    above.truncate(1);
                }
                rest.extend(split(target));
            }
            _ => return Ok(None),
        }
    }
    Ok(above.pop().map(|dir| TreeNode {
        entries: vec![Entry {
            name: Vec::new(),
            ..dir
        }],
    }))
}

/// Makes `dest`, which must be empty or absent, a copy of a directory that [`find_dir`] has found.
pub fn copy_found_dir(
    root: &TreeNode,
    dest: &Path,
    key: &DomainKey,
    source: &mut dyn ChunkSource,
) -> Result<(), ImageError> {
    let (meta, children) = root.as_root().map_err(damaged)?;
    let tree = store_root(meta.clone(), children.cloned(), key, &mut NullSink)?;
    let mut source = WithRoot { tree, root, source };
    let options = RestoreOptions {
        kind: TreeKind::Image,
        devices: false,
        sync: false,
    };
    let restored = restore_tree(tree, dest, &mut source, options);
    restored.map(drop).map_err(ImageError::Dest)
}

/// A source that also has a root which is not stored.
struct WithRoot<'a> {
    tree: TreeId,
    root: &'a TreeNode,
    source: &'a mut dyn ChunkSource,
}

impl ChunkSource for WithRoot<'_> {
    fn get(&mut self, names: &[ChunkName]) -> Result<Vec<Vec<u8>>, SourceError> {
        match names {
            [name] if name.0 == self.tree.0 => Ok(vec![self.root.encode()]),
            _ => self.source.get(names),
        }
    }
}
