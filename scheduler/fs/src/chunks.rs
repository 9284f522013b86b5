//! The interfaces to chunk storage, and loading of tree nodes and recipes through them.
//!
//! Captures write to a [`ChunkSink`], and restores read from a [`ChunkSource`]. A blob is an
//! encoded value, such as a node or recipe, that is stored in one or more chunks.

use std::collections::{BTreeSet, HashMap, HashSet};

use tidepool_proto::recipe::{BlobRef, MAX_BLOB_LEN, Recipe};
use tidepool_proto::tree::{Content, Kind, MAX_NODE_LEN, TreeNode};
use tidepool_proto::{ChunkName, FormatError, MAX_CHUNK_LEN, TreeId};

/// Chunks of a blob to ask for at once.
const BATCH_CHUNKS: usize = 128;

/// Receives chunks. The same chunk may come twice, and may be in the store already: the sink
/// deduplicates.
pub trait ChunkSink {
    /// Receives a chunk: its name, its plaintext (at most 1 MiB) and the names it links to.
    fn chunk(
        &mut self,
        name: ChunkName,
        plain: &[u8],
        links: &[ChunkName],
    ) -> Result<(), SinkError>;
}

/// Loads chunks.
pub trait ChunkSource {
    /// Returns the plaintexts of `names`, in order, each verified against its name.
    ///
    /// Callers ask for batches of some MiB, so that the source can fetch in parallel.
    fn get(&mut self, names: &[ChunkName]) -> Result<Vec<Vec<u8>>, SourceError>;
}

/// An error of a chunk sink.
#[derive(Debug, thiserror::Error)]
#[error("chunk {name} could not be taken: {reason}")]
pub struct SinkError {
    pub name: ChunkName,
    pub reason: String,
    #[source]
    pub source: Option<Box<dyn std::error::Error + Send + Sync>>,
}

impl SinkError {
    pub fn new(
        name: ChunkName,
        source: impl Into<Box<dyn std::error::Error + Send + Sync>>,
    ) -> Self {
        let source = source.into();
        Self {
            name,
            reason: source.to_string(),
            source: Some(source),
        }
    }
}

/// An error of a chunk source, or damaged data from it.
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    /// The store does not have the chunk.
    #[error("chunk {name} is missing")]
    Missing { name: ChunkName },
    /// The plaintext does not match the chunk's name.
    #[error("chunk {name} is damaged: {reason}")]
    Damaged { name: ChunkName, reason: String },
    /// The source could not be reached.
    #[error("chunk {name} could not be read: {reason}")]
    Failed {
        name: ChunkName,
        reason: String,
        #[source]
        source: Option<Box<dyn std::error::Error + Send + Sync>>,
    },
    /// The chunks are valid, but not the format that was expected.
    #[error("the blob of {len} bytes that opens with chunk {first} is damaged: {source}")]
    Format {
        first: ChunkName,
        len: u64,
        #[source]
        source: FormatError,
    },
}

impl SourceError {
    /// Returns the chunk of the error, the first one of a damaged blob.
    pub(crate) fn chunk(&self) -> ChunkName {
        match self {
            Self::Missing { name } | Self::Damaged { name, .. } | Self::Failed { name, .. } => {
                *name
            }
            Self::Format { first, .. } => *first,
        }
    }
}

/// Drops every chunk, for captures that only need the tree's id.
#[derive(Debug, Default, Clone, Copy)]
pub struct NullSink;

impl ChunkSink for NullSink {
    fn chunk(&mut self, _: ChunkName, _: &[u8], _: &[ChunkName]) -> Result<(), SinkError> {
        Ok(())
    }
}

/// Chunks that were fetched with one request, as a source for code that reads them one by one.
#[derive(Default)]
pub(crate) struct LoadedChunks(HashMap<ChunkName, Vec<u8>>);

impl LoadedChunks {
    pub(crate) fn load(
        source: &mut dyn ChunkSource,
        mut names: Vec<ChunkName>,
    ) -> Result<Self, SourceError> {
        let mut seen = HashSet::with_capacity(names.len());
        names.retain(|name| seen.insert(*name));
        let Some(first) = names.first() else {
            return Ok(Self(HashMap::new()));
        };
        let chunks = source.get(&names)?;
        if chunks.len() != names.len() {
            return Err(wrong_count(*first));
        }
        Ok(Self(names.into_iter().zip(chunks).collect()))
    }

    pub(crate) fn insert(&mut self, name: ChunkName, plain: &[u8]) {
        self.0.insert(name, plain.to_vec());
    }

    pub(crate) fn find(&self, name: &ChunkName) -> Option<&[u8]> {
        self.0.get(name).map(Vec::as_slice)
    }
}

impl ChunkSource for LoadedChunks {
    fn get(&mut self, names: &[ChunkName]) -> Result<Vec<Vec<u8>>, SourceError> {
        <&Self>::get(&mut &*self, names)
    }
}

impl ChunkSource for &LoadedChunks {
    fn get(&mut self, names: &[ChunkName]) -> Result<Vec<Vec<u8>>, SourceError> {
        let copy = |name: &ChunkName| {
            let plain = self.0.get(name).cloned();
            plain.ok_or(SourceError::Missing { name: *name })
        };
        names.iter().map(copy).collect()
    }
}

pub(crate) fn get_one(
    source: &mut dyn ChunkSource,
    name: ChunkName,
) -> Result<Vec<u8>, SourceError> {
    let mut got = source.get(&[name])?;
    match (got.pop(), got.is_empty()) {
        (Some(plain), true) => Ok(plain),
        _ => Err(wrong_count(name)),
    }
}

/// Returns the error for a source that gave more or fewer chunks than it was asked for.
pub(crate) fn wrong_count(name: ChunkName) -> SourceError {
    SourceError::Failed {
        name,
        reason: "the source gave another number of chunks than it was asked for".into(),
        source: None,
    }
}

/// Loads the bytes of a blob of at most `max` bytes.
pub fn load_blob(
    source: &mut dyn ChunkSource,
    blob: &BlobRef,
    max: usize,
) -> Result<Vec<u8>, SourceError> {
    let Some(first) = blob.chunks.first().copied() else {
        return Ok(Vec::new());
    };
    let wrong = |what: String| SourceError::Format {
        first,
        len: blob.len,
        source: FormatError::Invalid {
            format: "blob",
            what,
        },
    };
    if blob.len > max as u64 || blob.len > (blob.chunks.len() * MAX_CHUNK_LEN) as u64 {
        return Err(wrong(format!("{} bytes are over the bound", blob.len)));
    }
    let mut out = Vec::new();
    for names in blob.chunks.chunks(BATCH_CHUNKS) {
        let parts = source.get(names)?;
        if parts.len() != names.len() {
            return Err(wrong_count(names[0]));
        }
        for part in parts {
            if (out.len() + part.len()) as u64 > blob.len {
                return Err(wrong("its chunks are longer than it is".into()));
            }
            out.extend_from_slice(&part);
        }
    }
    if out.len() as u64 != blob.len {
        return Err(wrong(format!("its chunks make {} bytes", out.len())));
    }
    Ok(out)
}

fn format_error(blob: &BlobRef, source: FormatError) -> SourceError {
    SourceError::Format {
        first: blob.chunks.first().copied().unwrap_or(ChunkName([0; 32])),
        len: blob.len,
        source,
    }
}

/// Loads the node of a directory's children. Refuses an empty name: only the root has one.
pub fn load_node(source: &mut dyn ChunkSource, blob: &BlobRef) -> Result<TreeNode, SourceError> {
    let bytes = load_blob(source, blob, MAX_NODE_LEN)?;
    let node = TreeNode::decode(&bytes).map_err(|e| format_error(blob, e))?;
    if node.entries.iter().any(|e| e.name.is_empty()) {
        let what = "a root inside a tree".to_owned();
        let format = "tree node";
        return Err(format_error(blob, FormatError::Invalid { format, what }));
    }
    Ok(node)
}

pub fn load_root(source: &mut dyn ChunkSource, tree: TreeId) -> Result<TreeNode, SourceError> {
    let name = ChunkName(tree.0);
    let bytes = get_one(source, name)?;
    let blob = BlobRef {
        len: bytes.len() as u64,
        chunks: vec![name],
    };
    let node = TreeNode::decode(&bytes).map_err(|e| format_error(&blob, e))?;
    node.as_root().map_err(|e| format_error(&blob, e))?;
    Ok(node)
}

/// Loads the recipe of a file of `len` bytes.
pub(crate) fn load_recipe(
    source: &mut dyn ChunkSource,
    blob: &BlobRef,
    len: u64,
) -> Result<Recipe, SourceError> {
    let bytes = load_blob(source, blob, MAX_BLOB_LEN)?;
    let recipe = Recipe::decode(&bytes).map_err(|e| format_error(blob, e))?;
    if recipe.len() != len {
        let what = format!(
            "a recipe of {} bytes for a file of {len} bytes",
            recipe.len()
        );
        let format = "recipe";
        return Err(format_error(blob, FormatError::Invalid { format, what }));
    }
    Ok(recipe)
}

/// Returns the names of all chunks of a tree, those of its nodes and recipes included.
pub fn walk_chunks(
    source: &mut dyn ChunkSource,
    tree: TreeId,
) -> Result<BTreeSet<ChunkName>, SourceError> {
    let mut names = BTreeSet::from([ChunkName(tree.0)]);
    let (mut nodes, mut recipes) = (vec![load_root(source, tree)?], HashSet::new());
    while let Some(node) = nodes.pop() {
        for entry in node.entries {
            match entry.kind {
                Kind::Dir {
                    children: Some(blob),
                } => {
                    // Equal directories are walked once.
                    let fresh = blob.chunks.iter().filter(|c| !names.contains(*c)).count();
                    names.extend(&blob.chunks);
                    if fresh > 0 {
                        nodes.push(load_node(source, &blob)?);
                    }
                }
                Kind::File {
                    content: Content::Recipe(recipe),
                    ..
                } => names.extend(recipe.chunks()),
                // The names of a hard-linked file share one recipe.
                Kind::File {
                    content: Content::Stored { len, recipe },
                    ..
                } if recipes.insert(recipe.clone()) => {
                    names.extend(&recipe.chunks);
                    names.extend(load_recipe(source, &recipe, len)?.chunks());
                }
                _ => {}
            }
        }
    }
    Ok(names)
}
