//! The host's decoder of a guest's tree.

use std::collections::HashMap;
use std::fs::File;

use tidepool_proto::recipe::{BlobRef, Recipe, Segment};
use tidepool_proto::tree::{Content, Entry, Kind, TreeNode};
use tidepool_proto::{ChunkName, DomainKey, MAX_CHUNK_LEN, TreeId};
use tidepool_scheduler_core::chunking::{ChunkingError, build_content, store_blob};
use tidepool_scheduler_core::diff::printable;

use crate::capture::{TreeKind, emitter, keeps_xattr};
use crate::chunk_spool::ChunkSpool;
use crate::chunks::{
    ChunkSink, LoadedChunks, SinkError, SourceError, get_one, load_node, load_recipe, load_root,
};
use crate::ext4::{Geometry, load_tree};
use crate::index::{Child, TreeIndex};
use crate::restore::RestoreError;

/// About the memory that the host needs for a name or a chunk, besides its bytes.
const ITEM_BYTES: u64 = 256;
/// A blob takes up to about so many times its length when it is decoded.
const DECODED_FACTOR: u64 = 16;

type Result<T> = std::result::Result<T, GuestTreeError>;

#[derive(Debug, thiserror::Error)]
pub enum GuestTreeError {
    #[error("the guest's files exceed {0}")]
    TooLarge(&'static str),
    #[error("the guest sent an invalid entry {0}")]
    Invalid(String),
    #[error("the guest sent an invalid tree: {0}")]
    Undecodable(#[from] SourceError),
    #[error("cannot keep the guest's files: {0}")]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Sink(#[from] SinkError),
    #[error(transparent)]
    Chunking(#[from] ChunkingError<SinkError>),
    #[error(transparent)]
    Unrestorable(#[from] RestoreError),
}

/// The most that one capture may cost the host.
#[derive(Debug, Clone, Copy)]
pub struct Bounds {
    pub geometry: Geometry,
    pub chunk_bytes: u64,
    pub memory_bytes: u64,
}

fn spend(left: &mut u64, amount: u64, limit: &'static str) -> Result<()> {
    *left = left
        .checked_sub(amount)
        .ok_or(GuestTreeError::TooLarge(limit))?;
    Ok(())
}

/// The chunks of one capture, under the guest's names.
pub struct GuestChunks {
    spool: ChunkSpool<LoadedChunks>,
    left: Bounds,
    /// Keeps every sum of file sizes from overflowing.
    logical_bytes_left: u64,
}

impl GuestChunks {
    /// Keeps them in `file`, which must be empty.
    pub fn new(file: File, bounds: Bounds) -> Self {
        Self {
            spool: ChunkSpool::new(LoadedChunks::default(), file),
            left: bounds,
            logical_bytes_left: 1 << 60,
        }
    }

    pub fn add(&mut self, name: ChunkName, plain: &[u8]) -> Result<()> {
        if plain.len() > MAX_CHUNK_LEN {
            return Err(GuestTreeError::TooLarge("the size of a chunk"));
        }
        spend(
            &mut self.left.chunk_bytes,
            plain.len() as u64,
            "the size of its disk",
        )?;
        self.spend_memory(ITEM_BYTES)?;
        Ok(self.spool.keep(name, plain)?)
    }

    /// Offers the tree with this root to `sink` under `key`, and returns its index.
    pub fn translate(
        mut self,
        root: TreeId,
        base: Option<&TreeIndex>,
        key: &DomainKey,
        sink: &mut dyn ChunkSink,
    ) -> Result<TreeIndex> {
        let (root, geometry) = (load_root(&mut self.spool, root)?, self.left.geometry);
        let mut translation = Translation {
            chunks: self,
            base,
            key,
            sink,
            renamed: HashMap::new(),
            nodes: LoadedChunks::default(),
        };
        let root = translation.translate_nodes(root)?.encode_linked();
        let links = root.within(0..root.bytes.len());
        if root.bytes.len() > MAX_CHUNK_LEN {
            return Err(GuestTreeError::TooLarge("the size of a root"));
        }
        let name = key.name_linked(&root.bytes, &links);
        translation.offer_node(name, &root.bytes, &links)?;
        Ok(load_tree(TreeId(name.0), geometry, base, &mut translation.nodes)?.index)
    }

    fn spend_memory(&mut self, bytes: u64) -> Result<()> {
        spend(
            &mut self.left.memory_bytes,
            bytes,
            "what its memory can index",
        )
    }

    fn spend_name(&mut self, file_bytes: u64) -> Result<()> {
        spend(&mut self.logical_bytes_left, file_bytes, "1 EiB")?;
        self.spend_memory(ITEM_BYTES)
    }

    /// Returns whether a blob came, and pays for decoding it.
    fn admit_blob(&mut self, blob: &BlobRef) -> Result<bool> {
        if !blob.chunks.iter().all(|name| self.spool.has(name)) {
            return Ok(false);
        }
        self.spend_memory(blob.len * DECODED_FACTOR)?;
        self.left.memory_bytes += blob.len * (DECODED_FACTOR - 2);
        Ok(true)
    }
}

struct Translation<'a> {
    chunks: GuestChunks,
    base: Option<&'a TreeIndex>,
    key: &'a DomainKey,
    sink: &'a mut dyn ChunkSink,
    /// The new name and the length of each chunk of contents.
    renamed: HashMap<ChunkName, (ChunkName, usize)>,
    nodes: LoadedChunks,
}

impl Translation<'_> {
    /// Translates all directories, children first. A cycle ends at the bound of memory.
    fn translate_nodes(&mut self, root: TreeNode) -> Result<TreeNode> {
        let (mut above, mut node, mut at) = (Vec::new(), root, 0);
        loop {
            if let Some(entry) = node.entries.get_mut(at) {
                match self.translate_entry(entry)? {
                    Some(inner) => {
                        above.push((node, at));
                        (node, at) = (inner, 0);
                    }
                    None => at += 1,
                }
                continue;
            }
            let Some(parent) = above.pop() else {
                return Ok(node);
            };
            let key = self.key;
            let offer =
                &mut |name, plain: &[u8], links: &[ChunkName]| self.offer_node(name, plain, links);
            let children = Some(store_blob(key, &node.encode_linked(), offer)?);
            (node, at) = parent;
            node.entries[at].kind = Kind::Dir { children };
            at += 1;
        }
    }

    fn offer_node(
        &mut self,
        name: ChunkName,
        plain: &[u8],
        links: &[ChunkName],
    ) -> std::result::Result<(), SinkError> {
        self.nodes.insert(name, plain);
        self.sink.chunk(name, plain, links)
    }

    /// Returns the children of a directory that have yet to be translated.
    fn translate_entry(&mut self, entry: &mut Entry) -> Result<Option<TreeNode>> {
        let invalid = || GuestTreeError::Invalid(printable(&entry.name));
        let is_foreign = |(name, _): &(Vec<u8>, _)| {
            !keeps_xattr(TreeKind::Upper, name) || name == b"trusted.overlay.metacopy"
        };
        if entry.meta.xattrs.iter().any(is_foreign) {
            return Err(invalid());
        }
        let inode = entry
            .meta
            .identity
            .as_ref()
            .map_or(0, |identity| identity.inode);
        match &mut entry.kind {
            Kind::Dir {
                children: Some(blob),
            } => {
                if self.chunks.admit_blob(blob)? {
                    let node = load_node(&mut self.chunks.spool, blob)?;
                    for entry in &node.entries {
                        self.chunks.spend_name(match &entry.kind {
                            Kind::File { content, .. } => content.len(),
                            _ => 0,
                        })?;
                    }
                    return Ok(Some(node));
                }
                *blob = self.reuse_dir(inode)?.ok_or_else(invalid)?;
            }
            Kind::File { content, .. } => {
                *content = self
                    .translate_content(content, inode)?
                    .ok_or_else(invalid)?;
            }
            _ => {}
        }
        Ok(None)
    }

    /// Pays for all names below, since a guest could name one directory many times.
    fn reuse_dir(&mut self, inode: u64) -> Result<Option<BlobRef>> {
        let Some(base) = self.base else {
            return Ok(None);
        };
        let top = base.dirs_by_ino.get(inode).and_then(|id| base.dirs.get(id));
        let mut unpaid = Vec::from_iter(top);
        while let Some(dir) = unpaid.pop() {
            self.chunks
                .spend_memory(dir.node.as_ref().map_or(0, |node| node.len))?;
            for child in dir.children.values() {
                self.chunks.spend_name(match child {
                    Child::Leaf(leaf) => leaf.len(),
                    Child::Dir(id) => {
                        unpaid.extend(base.dirs.get(id));
                        0
                    }
                })?;
            }
        }
        Ok(top.and_then(|dir| dir.node.clone()))
    }

    fn translate_content(&mut self, content: &Content, inode: u64) -> Result<Option<Content>> {
        let recipe = match content {
            Content::Inline(_) => return Ok(Some(content.clone())),
            Content::Recipe(recipe) => Some(recipe.clone()),
            Content::Stored { len, recipe } if self.chunks.admit_blob(recipe)? => {
                Some(load_recipe(&mut self.chunks.spool, recipe, *len)?)
            }
            Content::Stored { .. } => None,
        };
        if let Some(recipe) = recipe
            && recipe.chunks().all(|name| self.chunks.spool.has(&name))
        {
            return self.rename_contents(recipe);
        }
        let old = self.base.and_then(|base| base.find_leaf(inode)?.content());
        self.chunks.spend_memory(match old {
            Some(Content::Stored { recipe, .. }) => size_of_val(&recipe.chunks[..]),
            Some(Content::Recipe(recipe)) => size_of_val(&recipe.segments[..]),
            _ => 0,
        } as u64)?;
        Ok(old.filter(|old| old.len() == content.len()).cloned())
    }

    fn rename_contents(&mut self, mut recipe: Recipe) -> Result<Option<Content>> {
        for segment in &mut recipe.segments {
            let Segment::Data { chunk, offset, len } = segment else {
                continue;
            };
            if !self.renamed.contains_key(chunk) {
                let plain = get_one(&mut self.chunks.spool, *chunk)?;
                let name = self.key.name(&plain);
                self.sink.chunk(name, &plain, &[])?;
                self.renamed.insert(*chunk, (name, plain.len()));
            }
            let (name, chunk_len) = self.renamed[chunk];
            if (*offset + *len) as usize > chunk_len {
                return Ok(None);
            }
            *chunk = name;
        }
        Ok(Some(build_content(
            self.key,
            recipe,
            &mut emitter(self.sink),
        )?))
    }
}
