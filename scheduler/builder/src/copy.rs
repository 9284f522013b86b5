//! `COPY` and `ADD`: selects files in one tree, and places them in another. `stage` calls it.

use std::ffi::OsStr;
use std::io::{Read, Seek};
use std::os::unix::ffi::OsStrExt;

use tempfile::NamedTempFile;
use tidepool_fs::ChunkSource;
use tidepool_proto::tree::{Entry, Kind, Meta, TreeNode};

use crate::context::compile_pattern;
use crate::error::{BuildError, Result};
use crate::store::BuildStore;
use crate::trees::paths::{Names, OpenTree, show_path, split_path};
use crate::trees::{Node, copy_content};

const TAR_HEADER_BYTES: usize = 512;
/// The most memory for the start of an xz file.
const XZ_MEMORY_KIB: u32 = 256 << 10;

/// A file or directory to copy.
#[derive(Clone)]
pub(crate) struct Selected {
    pub(crate) name: Vec<u8>,
    pub(crate) node: Node,
}

/// Selects the files that match a pattern, and follows links to them. Only a pattern with
/// wildcards may match nothing.
pub(crate) fn select_matches(tree: &mut OpenTree<'_>, pattern: &str) -> Result<Vec<Selected>> {
    let has_wildcards = |text: &str| text.contains(['*', '?', '[']);
    let mut paths = vec![Names::new()];
    for part in pattern.split('/').filter(|part| !matches!(*part, "" | ".")) {
        if !has_wildcards(part) {
            paths.iter_mut().for_each(|path| path.push(part.into()));
            continue;
        }
        let matcher = compile_pattern(part).map_err(BuildError::invalid)?;
        for dir in std::mem::take(&mut paths) {
            let resolved = tree.resolve_path(&dir)?;
            let mut names = tree.list_names(&resolved)?;
            names.retain(|name| matcher.is_match(OsStr::from_bytes(name)));
            let join = |name| dir.iter().cloned().chain([name]).collect::<Names>();
            paths.extend(names.into_iter().map(join));
        }
    }
    let mut selected = Vec::new();
    for path in paths {
        let resolved = tree.resolve_path(&path)?;
        let name = path.last().cloned().unwrap_or_default();
        let node = tree.find_node(&resolved)?.cloned();
        selected.extend(node.map(|node| Selected { name, node }));
    }
    if selected.is_empty() && !has_wildcards(pattern) {
        return Err(describe_absence(pattern));
    }
    Ok(selected)
}

/// Selects the file at a path, even if it is a link.
pub(crate) fn select_path(tree: &mut OpenTree<'_>, path: &str) -> Result<Selected> {
    let names = tree.resolve_parent(&split_path(path.as_bytes()))?;
    let node = tree.find_node(&names)?.cloned();
    Ok(Selected {
        name: names.last().cloned().unwrap_or_default(),
        node: node.ok_or_else(|| describe_absence(path))?,
    })
}

fn describe_absence(path: &str) -> BuildError {
    BuildError::invalid(format!(
        "there is no {path:?} to copy; is it outside of the context, or in .dockerignore?"
    ))
}

impl Selected {
    /// Hashes names, metadata and contents, but no times: a new checkout keeps the cache.
    pub(crate) fn compute_digest(&mut self, source: &mut dyn ChunkSource) -> Result<String> {
        let mut hasher = blake3::Hasher::new();
        let top = &self.name;
        self.node.walk(source, &mut |name, depth, node| {
            let entry = Entry {
                name: if depth == 0 { top.clone() } else { name.into() },
                meta: Meta {
                    mtime_s: 0,
                    mtime_ns: 0,
                    ..node.meta.clone()
                },
                kind: match &node.kind {
                    Kind::Dir { .. } => Kind::Dir { children: None },
                    other => other.clone(),
                },
            };
            let entries = vec![entry];
            hasher.update(&(depth as u64).to_le_bytes());
            hasher.update(&TreeNode { entries }.encode());
        })?;
        Ok(hasher.finalize().to_string())
    }

    /// Writes the content to a file and returns that, if it is a tar, compressed or not.
    pub(crate) fn fetch_archive(&self, store: &dyn BuildStore) -> Result<Option<NamedTempFile>> {
        let Kind::File { content, .. } = &self.node.kind else {
            return Ok(None);
        };
        let mut scratch = store.create_scratch_file()?;
        copy_content(&mut *store.open_chunks(), content, &mut scratch)?;
        let (mut file, mut magic) = (scratch.as_file(), Vec::new());
        file.rewind()?;
        file.take(6).read_to_end(&mut magic)?;
        file.rewind()?;
        let mut plain: Box<dyn Read + '_> = match magic[..] {
            [0x1f, 0x8b, ..] => Box::new(flate2::read::MultiGzDecoder::new(file)),
            [b'B', b'Z', b'h', ..] => Box::new(bzip2::read::MultiBzDecoder::new(file)),
            [0x28, 0xb5, 0x2f, 0xfd, ..] => Box::new(zstd::Decoder::new(file)?),
            [0xfd, b'7', b'z', b'X', b'Z', 0] => Box::new(lzma_rust2::XzReader::new_mem_limit(
                std::io::BufReader::new(file),
                true,
                XZ_MEMORY_KIB,
            )),
            _ => Box::new(file),
        };
        let mut header = [0; TAR_HEADER_BYTES];
        let is_tar = plain.read_exact(&mut header).is_ok() && has_checksum(&header);
        drop(plain);
        Ok(is_tar.then_some(scratch))
    }
}

fn has_checksum(block: &[u8]) -> bool {
    let header = tar::Header::from_byte_slice(block);
    let mut expected = header.clone();
    expected.set_cksum();
    header.cksum().is_ok() && header.cksum().ok() == expected.cksum().ok()
}

/// Where and how selected files enter a tree.
#[derive(Debug)]
pub(crate) struct Placement {
    /// Absolute. With a slash at its end, it names a directory.
    pub(crate) target: String,
    /// The user and the group. `None` keeps those of the source.
    pub(crate) owner: Option<(u32, u32)>,
    pub(crate) mode: Option<u32>,
    /// Directories that exist keep their owner and mode.
    pub(crate) keeps_dirs: bool,
}

impl Placement {
    /// Places a file at the target or in it. The entries of a directory join those of the target.
    pub(crate) fn place(
        &self,
        tree: &mut OpenTree<'_>,
        Selected { name, mut node }: Selected,
        salt: &str,
    ) -> Result<()> {
        node.walk(tree.source, &mut |_, _, node| {
            node.separate_links(salt.as_bytes());
            if let Some(owner) = self.owner {
                (node.meta.uid, node.meta.gid) = owner;
            }
            if !matches!(node.kind, Kind::Symlink { .. }) {
                node.meta.mode = self.mode.unwrap_or(node.meta.mode);
            }
        })?;
        let new_dir = describe_new_dir(self.owner.unwrap_or_default());
        let written = split_path(self.target.as_bytes());
        let mut target = tree.resolve_path(&written)?;
        if node.is_dir() {
            tree.make_dirs(&target, &new_dir)?;
            return self.merge_entries(tree, &target, node);
        }
        if self.is_directory(tree)? {
            target.push(name);
        } else if matches!(node.kind, Kind::Symlink { .. }) {
            target = tree.resolve_parent(&written)?;
        }
        tree.make_dirs(&target[..target.len() - 1], &new_dir)?;
        self.merge_node(tree, target, node)
    }

    pub(crate) fn is_directory(&self, tree: &mut OpenTree<'_>) -> Result<bool> {
        let target = tree.resolve_path(&split_path(self.target.as_bytes()))?;
        Ok(self.target.ends_with('/') || self.target.ends_with("/.") || tree.is_dir(&target)?)
    }

    fn merge_entries(&self, tree: &mut OpenTree<'_>, dir: &Names, mut node: Node) -> Result<()> {
        for (name, child) in std::mem::take(node.open(tree.source)?) {
            self.merge_node(tree, dir.iter().cloned().chain([name]).collect(), child)?;
        }
        Ok(())
    }

    fn merge_node(&self, tree: &mut OpenTree<'_>, path: Names, node: Node) -> Result<()> {
        if !node.is_dir() {
            if tree.is_dir(&path)? {
                let path = show_path(&path);
                let text = format!("cannot replace the directory {path} by a file");
                return Err(BuildError::invalid(text));
            }
            return tree.insert_node(&path, node);
        }
        // A directory goes through a link to one, such as `/bin` to `usr/bin`.
        let resolved = tree.resolve_path(&path)?;
        match tree.find_node(&resolved)? {
            Some(existing) if existing.is_dir() => {
                // An import gives this to a parent that has no entry in its archive.
                let is_implied = (node.meta.mode, node.meta.mtime_s) == (0o755, 0);
                if !self.keeps_dirs && !is_implied && resolved == path {
                    existing.meta = node.meta.clone();
                }
                self.merge_entries(tree, &resolved, node)
            }
            _ => tree.insert_node(&path, node),
        }
    }
}

/// Returns the metadata of a directory that a step makes now.
pub(crate) fn describe_new_dir((uid, gid): (u32, u32)) -> Meta {
    let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    Meta {
        mode: 0o755,
        uid,
        gid,
        mtime_s: now.as_secs() as i64,
        ..Meta::default()
    }
}
