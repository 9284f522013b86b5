//! Reads and edits trees in the store. Directories are loaded when they are needed, and unchanged
//! ones keep their chunks.

pub(crate) mod accounts;
pub(crate) mod flatten;
pub(crate) mod paths;

use std::collections::BTreeMap;
use std::io::{self, Read, Write};

use tidepool_fs::{ChunkSink, ChunkSource, load_blob, load_node, load_root};
use tidepool_proto::recipe::{MAX_BLOB_LEN, Recipe, Segment};
use tidepool_proto::tree::{Content, Entry, Kind, MAX_NODE_LEN, Meta, TreeNode};
use tidepool_proto::{ChunkName, DomainKey, ErrorKind, MAX_CHUNK_LEN, TreeId};
use tidepool_scheduler_core::chunking::{ChunkingError, store_blob};

use crate::error::{BuildError, Result};

/// The most levels of directories. The functions of this module are recursive.
const MAX_DEPTH: usize = 512;
const SEGMENTS_PER_FETCH: usize = 64;

pub(crate) type Children = BTreeMap<Vec<u8>, Node>;

/// A file of any kind, with the part of the tree below it that is loaded.
#[derive(Debug, Clone)]
pub(crate) struct Node {
    pub(crate) meta: Meta,
    pub(crate) kind: Kind,
    /// A selection has this directory only for the sake of files below it.
    pub(crate) is_only_parent: bool,
    /// Once loaded, they count instead of the children in `kind`.
    children: Option<Children>,
}

impl Node {
    pub(crate) fn new(meta: Meta, kind: Kind) -> Self {
        Self {
            meta,
            kind,
            is_only_parent: false,
            children: None,
        }
    }

    pub(crate) fn new_dir(meta: Meta) -> Self {
        Self::new(meta, Kind::Dir { children: None })
    }

    pub(crate) fn load_root(source: &mut dyn ChunkSource, tree: TreeId) -> Result<Self> {
        let root = load_root(source, tree)?;
        let (meta, children) = root.as_root()?;
        let children = children.cloned();
        Ok(Self::new(meta.clone(), Kind::Dir { children }))
    }

    pub(crate) fn is_dir(&self) -> bool {
        matches!(self.kind, Kind::Dir { .. })
    }

    /// Returns the entries of a directory. Other files have none.
    pub(crate) fn open(&mut self, source: &mut dyn ChunkSource) -> Result<&mut Children> {
        if self.children.is_none()
            && let Kind::Dir {
                children: Some(blob),
            } = &self.kind
        {
            let entries = load_node(source, blob)?.entries.into_iter();
            let nodes = entries.map(|e| (e.name, Self::new(e.meta, e.kind)));
            self.children = Some(nodes.collect());
        }
        Ok(self.children.get_or_insert_default())
    }

    /// Visits this node and all below it, with their names and levels.
    pub(crate) fn walk(
        &mut self,
        source: &mut dyn ChunkSource,
        visit: &mut dyn FnMut(&[u8], usize, &mut Node),
    ) -> Result<()> {
        self.walk_from(source, (&[], 0), visit)
    }

    fn walk_from(
        &mut self,
        source: &mut dyn ChunkSource,
        (name, depth): (&[u8], usize),
        visit: &mut dyn FnMut(&[u8], usize, &mut Node),
    ) -> Result<()> {
        check_depth(depth)?;
        visit(name, depth, self);
        for (name, child) in self.open(source)? {
            child.walk_from(source, (name, depth + 1), visit)?;
        }
        Ok(())
    }

    /// Gives a hard-linked file a group that no file of the tree has which it is about to join.
    pub(crate) fn separate_links(&mut self, salt: &[u8]) {
        if let Kind::File {
            link_group: Some(group),
            ..
        } = &mut self.kind
        {
            let hash = blake3::hash(&[salt, &group.to_le_bytes()].concat());
            *group = u64::from_le_bytes(std::array::from_fn(|i| hash.as_bytes()[i]));
        }
    }
}

pub(crate) fn check_depth(depth: usize) -> Result<()> {
    if depth > MAX_DEPTH {
        let feature = format!("over {MAX_DEPTH} levels of directories");
        return Err(BuildError::unsupported(feature));
    }
    Ok(())
}

/// Writes the bytes of a file.
pub(crate) fn copy_content(
    source: &mut dyn ChunkSource,
    content: &Content,
    out: &mut dyn Write,
) -> Result<()> {
    let recipe = match content {
        Content::Inline(bytes) => return Ok(out.write_all(bytes)?),
        Content::Recipe(recipe) => recipe.clone(),
        Content::Stored { recipe, .. } => {
            Recipe::decode(&load_blob(source, recipe, MAX_BLOB_LEN)?)?
        }
    };
    for segments in recipe.segments.chunks(SEGMENTS_PER_FETCH) {
        let names = segments.iter().filter_map(|segment| match segment {
            Segment::Data { chunk, .. } => Some(*chunk),
            Segment::Hole { .. } => None,
        });
        let mut chunks = source.get(&names.collect::<Vec<_>>())?.into_iter();
        for segment in segments {
            let Segment::Data { offset, len, .. } = *segment else {
                io::copy(&mut io::repeat(0).take(segment.len()), out)?;
                continue;
            };
            let chunk = chunks.next().unwrap_or_default();
            let part = chunk.get(offset as usize..offset as usize + len as usize);
            let too_short = || BuildError::new(ErrorKind::Corruption, "a chunk is too short");
            out.write_all(part.ok_or_else(too_short)?)?;
        }
    }
    Ok(())
}

/// The chunks from which a new tree is made, and the receiver of its new nodes.
pub struct Trees<'a> {
    pub source: &'a mut dyn ChunkSource,
    pub sink: &'a mut dyn ChunkSink,
    pub key: &'a DomainKey,
}

impl Trees<'_> {
    pub(crate) fn store_tree(&mut self, root: Node) -> Result<TreeId> {
        let entries = vec![self.store_entry(Vec::new(), root, 0)?];
        let value = TreeNode { entries }.encode_linked();
        if value.bytes.len() > MAX_CHUNK_LEN {
            return Err(BuildError::invalid(format!(
                "the entry of the root directory exceeds {MAX_CHUNK_LEN} bytes"
            )));
        }
        let links = value.within(0..value.bytes.len());
        let name = self.key.name_linked(&value.bytes, &links);
        self.sink.chunk(name, &value.bytes, &links)?;
        Ok(TreeId(name.0))
    }

    fn store_entry(&mut self, name: Vec<u8>, node: Node, depth: usize) -> Result<Entry> {
        check_depth(depth)?;
        let (meta, mut kind) = (node.meta, node.kind);
        if let (Kind::Dir { children }, Some(loaded)) = (&mut kind, node.children) {
            let store = |(name, child)| self.store_entry(name, child, depth + 1);
            let entries: Vec<Entry> = loaded.into_iter().map(store).collect::<Result<_>>()?;
            *children = None;
            if !entries.is_empty() {
                let value = TreeNode { entries }.encode_linked();
                if value.bytes.len() > MAX_NODE_LEN {
                    return Err(BuildError::invalid(format!(
                        "the entries of a directory exceed {MAX_NODE_LEN} bytes"
                    )));
                }
                let sink = &mut *self.sink;
                let mut emit =
                    |name, plain: &[u8], links: &[ChunkName]| sink.chunk(name, plain, links);
                *children = Some(match store_blob(self.key, &value, &mut emit) {
                    Ok(blob) => blob,
                    Err(ChunkingError::Sink(e)) => return Err(e.into()),
                    Err(e) => return Err(BuildError::invalid(e)),
                });
            }
        }
        Ok(Entry { name, meta, kind })
    }
}
