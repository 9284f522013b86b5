//! Stores a pulled layer as a tree of chunks, and loads its entries again for `stack`.
//!
//! The tree lists the entries in the order of the tar, so it depends on no other layer. Its files
//! have the chunks that they have in an image. Layout: `docs/reference/formats.md`.

use std::io::Read;

use tidepool_proto::recipe::BlobRef;
use tidepool_proto::tree::{Content, Entry, Kind, MAX_NODE_LEN, Meta, TreeNode};
use tidepool_proto::{DomainKey, MAX_CHUNK_LEN, TreeId};
use tidepool_scheduler_core::chunking::{Chunker, store_blob};

use super::compression::{BUFFER_BYTES, decompress};
use super::digest::DigestReader;
use super::entries::{EntryReader, ImageEntry, Item};
use super::error::{ImageError, damaged};
use super::notes::Notes;
use super::root::default_dir_meta;
use super::unpacker::ImportLimits;
use crate::capture::{CaptureError, chunking_error, display_path, emitter};
use crate::chunks::{ChunkSink, ChunkSource, load_node, load_root};

/// The attribute that holds an entry's path. No entry of an image has a `trusted.` one.
const PATH_XATTR: &[u8] = b"trusted.tidepool.path";
/// The attribute that holds the target of a hard link.
const HARD_LINK_XATTR: &[u8] = b"trusted.tidepool.hard-link";
/// A directory of the layer's tree ends once its entries weigh this many bytes.
const PAGE_BYTES: u64 = 1 << 20;
/// The most bytes of names, attributes and small files in an image. They are held in memory.
const MAX_METADATA_BYTES: u64 = 2 << 30;
/// About the memory of an entry without its names and content.
const ENTRY_BYTES: usize = 256;

/// A tree whose chunks have gone to a sink.
#[derive(Debug)]
pub struct StoredTree {
    pub tree: TreeId,
    /// Logical bytes of its files.
    pub bytes: u64,
    pub files: u64,
    /// Entries that were left out or changed, one sentence each.
    pub notes: Vec<String>,
}

/// Counts the entries of an image against its limits.
pub(super) struct Budget {
    limits: ImportLimits,
    entries: u64,
    bytes: u64,
    metadata_bytes: u64,
}

impl Budget {
    pub(super) fn new(limits: ImportLimits) -> Self {
        Self {
            limits,
            entries: 0,
            bytes: 0,
            metadata_bytes: 0,
        }
    }

    pub(super) fn count_entry(&mut self, metadata_bytes: usize) -> Result<(), ImageError> {
        self.entries += 1;
        self.metadata_bytes += (ENTRY_BYTES + metadata_bytes) as u64;
        check_limit(self.entries, self.limits.entries, "entries")?;
        let what = "bytes of names, attributes and small files";
        check_limit(self.metadata_bytes, MAX_METADATA_BYTES, what)
    }

    fn count_content(&mut self, bytes: u64) -> Result<(), ImageError> {
        self.bytes = self.bytes.saturating_add(bytes);
        check_limit(self.bytes, self.limits.bytes, "bytes of files")
    }
}

fn check_limit(count: u64, limit: u64, what: &str) -> Result<(), ImageError> {
    if count > limit {
        let why = format!("more than {limit} {what}");
        return Err(ImageError::TooLarge { why });
    }
    Ok(())
}

fn weigh_entry(entry: &Entry) -> usize {
    let xattrs = entry.meta.xattrs.iter().map(|(k, v)| k.len() + v.len());
    let own = match &entry.kind {
        Kind::File { content, .. } => match content {
            Content::Inline(bytes) => bytes.len(),
            Content::Recipe(recipe) => size_of_val(recipe.segments.as_slice()),
            Content::Stored { recipe, .. } => size_of_val(recipe.chunks.as_slice()),
        },
        Kind::Symlink { target } => target.len(),
        _ => 0,
    };
    xattrs.sum::<usize>() + own
}

/// Chunks a layer, which may be compressed. Uncompressed, it must have the digest `diff_id`.
pub fn store_layer(
    raw: impl Read,
    diff_id: &str,
    key: &DomainKey,
    limits: ImportLimits,
    sink: &mut dyn ChunkSink,
) -> Result<StoredTree, ImageError> {
    let mut plain = DigestReader::new(decompress(raw)?);
    let mut entries = EntryReader::of_layer(&mut plain);
    let (mut notes, mut budget) = (Notes::default(), Budget::new(limits));
    let (mut pages, mut page, mut page_start) = (Vec::new(), Vec::new(), 0);
    let mut buf = vec![0; BUFFER_BYTES];
    while let Some(entry) = entries.read_entry(&mut notes)? {
        budget.count_content(entry.size)?;
        let content = chunk_content(&mut entries.content(), &entry, &mut buf, key, sink)?;
        let stored = encode_entry(entry, content, page.len());
        budget.count_entry(weigh_entry(&stored))?;
        page.push(stored);
        if budget.metadata_bytes - page_start >= PAGE_BYTES {
            page_start = budget.metadata_bytes;
            pages.push(store_page(
                std::mem::take(&mut page),
                pages.len(),
                key,
                sink,
            )?);
        }
    }
    entries.finish()?;
    plain.check(diff_id)?;
    pages.push(store_page(page, pages.len(), key, sink)?);
    let children = store_node(pages, b"", key, sink)?;
    Ok(StoredTree {
        tree: store_root(default_dir_meta(), children, key, sink)?,
        bytes: budget.bytes,
        files: budget.entries,
        notes: notes.into_lines(),
    })
}

fn chunk_content(
    content: &mut dyn Read,
    entry: &ImageEntry,
    buf: &mut [u8],
    key: &DomainKey,
    sink: &mut dyn ChunkSink,
) -> Result<Content, ImageError> {
    let (mut chunker, mut emit) = (Chunker::new(key), emitter(sink));
    while chunker.len() < entry.size {
        let n = (entry.size - chunker.len()).min(buf.len() as u64) as usize;
        let read = content.read_exact(&mut buf[..n]);
        read.map_err(|e| damaged(format!("{}: {e}", display_path(&entry.path))))?;
        let pushed = chunker.push(&buf[..n], &mut emit);
        pushed.map_err(|e| chunking_error(&entry.path, e))?;
    }
    let content = chunker.finish_content(&mut emit);
    Ok(content.map_err(|e| chunking_error(&entry.path, e))?)
}

fn name_position(position: usize) -> Vec<u8> {
    format!("{position:08}").into_bytes()
}

fn encode_entry(entry: ImageEntry, content: Content, position: usize) -> Entry {
    let mut meta = entry.meta;
    meta.xattrs.push((PATH_XATTR.to_vec(), entry.path));
    let kind = match entry.item {
        Item::File => Kind::File {
            content,
            link_group: None,
        },
        Item::HardLink(target) => {
            meta.xattrs.push((HARD_LINK_XATTR.to_vec(), target));
            Kind::Fifo
        }
        Item::Symlink(target) => Kind::Symlink { target },
        Item::Dir => Kind::Dir { children: None },
        Item::Fifo => Kind::Fifo,
        Item::Device => Kind::Socket,
    };
    meta.xattrs.sort_unstable();
    let name = name_position(position);
    Entry { name, meta, kind }
}

fn decode_entry(entry: Entry) -> Result<(ImageEntry, Option<Content>), ImageError> {
    let mut meta = entry.meta;
    let mut take_xattr = |name: &[u8]| {
        let position = meta.xattrs.iter().position(|(key, _)| key == name)?;
        Some(meta.xattrs.remove(position).1)
    };
    let (path, hard_link) = (take_xattr(PATH_XATTR), take_xattr(HARD_LINK_XATTR));
    let path = path.ok_or_else(|| damaged("an entry of a stored layer has no path"))?;
    let (item, content) = match (entry.kind, hard_link) {
        (_, Some(target)) => (Item::HardLink(target), None),
        (Kind::File { content, .. }, _) => (Item::File, Some(content)),
        (Kind::Symlink { target }, _) => (Item::Symlink(target), None),
        (Kind::Dir { .. }, _) => (Item::Dir, None),
        (Kind::Fifo, _) => (Item::Fifo, None),
        _ => (Item::Device, None),
    };
    let size = content.as_ref().map_or(0, Content::len);
    let entry = ImageEntry {
        path,
        meta,
        item,
        size,
    };
    Ok((entry, content))
}

fn store_page(
    entries: Vec<Entry>,
    position: usize,
    key: &DomainKey,
    sink: &mut dyn ChunkSink,
) -> Result<Entry, ImageError> {
    let children = store_node(entries, b"", key, sink)?;
    Ok(Entry {
        name: name_position(position),
        meta: default_dir_meta(),
        kind: Kind::Dir { children },
    })
}

/// Stores the sorted entries of the directory at `path`.
pub(crate) fn store_node(
    entries: Vec<Entry>,
    path: &[u8],
    key: &DomainKey,
    sink: &mut dyn ChunkSink,
) -> Result<Option<BlobRef>, ImageError> {
    if entries.is_empty() {
        return Ok(None);
    }
    let value = TreeNode { entries }.encode_linked();
    let what = format!("bytes for the entries of {}", display_path(path));
    check_limit(value.bytes.len() as u64, MAX_NODE_LEN as u64, &what)?;
    let blob = store_blob(key, &value, &mut emitter(sink));
    Ok(Some(blob.map_err(|e| chunking_error(path, e))?))
}

pub(crate) fn store_root(
    meta: Meta,
    children: Option<BlobRef>,
    key: &DomainKey,
    sink: &mut dyn ChunkSink,
) -> Result<TreeId, ImageError> {
    let value = TreeNode::root(meta, children).encode_linked();
    let len = value.bytes.len();
    check_limit(len as u64, MAX_CHUNK_LEN as u64, "bytes for the root")?;
    let links = value.within(0..len);
    let name = key.name_linked(&value.bytes, &links);
    let stored = sink.chunk(name, &value.bytes, &links);
    stored.map_err(CaptureError::from)?;
    Ok(TreeId(name.0))
}

/// Loads the entries of a stored layer, each file with its content. No chunk of a file is fetched.
pub(super) fn load_layer(
    layer: TreeId,
    source: &mut dyn ChunkSource,
    budget: &mut Budget,
) -> Result<Vec<(ImageEntry, Option<Content>)>, ImageError> {
    let root = load_root(source, layer)?;
    let mut load_children = |dir: &Entry| match &dir.kind {
        Kind::Dir {
            children: Some(blob),
        } => load_node(source, blob).map(|node| node.entries),
        _ => Ok(Vec::new()),
    };
    let mut entries = Vec::new();
    for page in load_children(&root.entries[0])? {
        for stored in load_children(&page)? {
            budget.count_entry(weigh_entry(&stored))?;
            let (entry, content) = decode_entry(stored)?;
            budget.count_content(entry.size)?;
            entries.push((entry, content));
        }
    }
    Ok(entries)
}
