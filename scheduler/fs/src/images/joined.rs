//! Several trees as the directories of one. The images of a group are joined so, and so are its
//! process images. Layout: `docs/reference/formats.md`.

use std::collections::BTreeMap;

use tidepool_proto::recipe::{Recipe, Segment};
use tidepool_proto::tree::{Content, Entry, Kind, Meta, TreeNode};
use tidepool_proto::{ChunkName, DomainKey, TreeId};

use super::error::{ImageError, damaged};
use super::layer::{store_node, store_root};
use super::root::default_dir_meta;
use crate::chunks::{ChunkSink, ChunkSource, SourceError, load_node, load_root};

/// Begins the name of the file that holds the root chunk of a part. Without this file, the store
/// would keep the part's contents, but not the chunk that its id names.
const ROOT_PREFIX: &str = ".root-";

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
