//! Stacks stored layers into the tree of an image, in memory. The host's pulls call it.
//!
//! It reads and writes only tree nodes, so its time does not depend on the size of the files. The
//! tree equals that of an import of the same layers.

use std::collections::{BTreeMap, HashMap};

use tidepool_proto::tree::{Entry, Kind, Meta};
use tidepool_proto::{DomainKey, TreeId};

use super::entries::PathRule;
use super::error::{ImageError, damaged};
use super::layer::{Budget, StoredTree, load_layer, store_node, store_root};
use super::root::{Found, Root, Whiteouts, add_entry, default_dir_meta, is_whiteout};
use super::unpacker::ImportLimits;
use crate::capture::link_group_of;
use crate::chunks::{ChunkSink, ChunkSource};
use crate::index::join;
use crate::sys::split_path;

/// Builds the tree that `layers` give, the lowest first. It links to the chunks of their files.
pub fn stack_layers(
    layers: &[TreeId],
    key: &DomainKey,
    limits: ImportLimits,
    source: &mut dyn ChunkSource,
    sink: &mut dyn ChunkSink,
) -> Result<StoredTree, ImageError> {
    let mut root = MemoryRoot {
        inodes: vec![Inode::of_dir(default_dir_meta())],
        paths: BTreeMap::from([(Vec::new(), 0)]),
        budget: Budget::new(limits),
    };
    for layer in layers {
        let entries = load_layer(*layer, source, &mut root.budget)?;
        let mut whiteouts = Whiteouts::default();
        for (entry, _) in &entries {
            whiteouts.apply(&mut root, entry)?;
        }
        for (entry, content) in entries {
            if is_whiteout(&entry.path) {
                continue;
            }
            let path = add_entry(&mut root, &entry, PathRule::Rooted)?;
            if let (Some(path), Some(content)) = (path, content) {
                let link_group = None;
                let kind = Kind::File {
                    content,
                    link_group,
                };
                root.add_inode(&path, entry.meta, kind)?;
            }
        }
    }
    root.store(key, sink)
}

struct Inode {
    meta: Meta,
    kind: Kind,
}

impl Inode {
    fn of_dir(meta: Meta) -> Self {
        let kind = Kind::Dir { children: None };
        Self { meta, kind }
    }
}

struct MemoryRoot {
    inodes: Vec<Inode>,
    /// The position in `inodes` of every entry. The parents of an entry are directories.
    paths: BTreeMap<Vec<u8>, usize>,
    budget: Budget,
}

impl MemoryRoot {
    fn add_inode(&mut self, path: &[u8], meta: Meta, kind: Kind) -> Result<(), ImageError> {
        self.inodes.push(Inode { meta, kind });
        self.add_name(path, self.inodes.len() - 1)
    }

    fn add_name(&mut self, path: &[u8], inode: usize) -> Result<(), ImageError> {
        self.remove(path)?;
        self.paths.insert(path.to_vec(), inode);
        let mut dir = split_path(path).0;
        while !self.paths.contains_key(dir) {
            self.budget.count_entry(dir.len())?;
            self.inodes.push(Inode::of_dir(default_dir_meta()));
            self.paths.insert(dir.to_vec(), self.inodes.len() - 1);
            dir = split_path(dir).0;
        }
        Ok(())
    }

    /// Numbers the files that have several names, and returns the bytes of all files.
    fn assign_link_groups(&mut self) -> u64 {
        let mut first_paths: Vec<Option<&[u8]>> = vec![None; self.inodes.len()];
        let mut bytes = 0;
        for (path, &inode) in &self.paths {
            if let Kind::File {
                content,
                link_group,
            } = &mut self.inodes[inode].kind
            {
                match first_paths[inode] {
                    Some(first) => *link_group = Some(link_group_of(first)),
                    None => {
                        first_paths[inode] = Some(path.as_slice());
                        bytes += content.len();
                    }
                }
            }
        }
        bytes
    }

    fn store(
        mut self,
        key: &DomainKey,
        sink: &mut dyn ChunkSink,
    ) -> Result<StoredTree, ImageError> {
        let (bytes, mut files) = (self.assign_link_groups(), 0);
        let mut listed: HashMap<&[u8], Vec<Entry>> = HashMap::new();
        // In this order a directory comes after all that is below it, and the root comes last.
        for (path, &inode) in self.paths.iter().rev() {
            let (meta, mut kind) = (
                self.inodes[inode].meta.clone(),
                self.inodes[inode].kind.clone(),
            );
            if let Kind::Dir { children } = &mut kind {
                let mut entries = listed.remove(path.as_slice()).unwrap_or_default();
                entries.reverse();
                *children = store_node(entries, path, key, sink)?;
                if path.is_empty() {
                    return Ok(StoredTree {
                        tree: store_root(meta, children.take(), key, sink)?,
                        bytes,
                        files,
                        notes: Vec::new(),
                    });
                }
            } else {
                files += 1;
            }
            let (dir, name) = split_path(path);
            let name = name.to_vec();
            listed
                .entry(dir)
                .or_default()
                .push(Entry { name, meta, kind });
        }
        Err(damaged("its root is no directory"))
    }
}

impl Root for MemoryRoot {
    fn look_up(&self, path: &[u8]) -> Result<Found, ImageError> {
        Ok(match self.paths.get(path).map(|i| &self.inodes[*i].kind) {
            None => Found::Nothing,
            Some(Kind::Dir { .. }) => Found::Dir,
            Some(Kind::Symlink { target }) => Found::Link(target.clone()),
            Some(_) => Found::Other,
        })
    }

    fn remove(&mut self, path: &[u8]) -> Result<(), ImageError> {
        match self.paths.remove(path) {
            Some(_) => self.clear_dir(path),
            None => Ok(()),
        }
    }

    fn clear_dir(&mut self, path: &[u8]) -> Result<(), ImageError> {
        let prefix = join(path, b"");
        let following = self.paths.range(prefix.clone()..).map(|(path, _)| path);
        let below = following.take_while(|path| path.starts_with(&prefix));
        for path in Vec::from_iter(below.filter(|path| !path.is_empty()).cloned()) {
            self.paths.remove(&path);
        }
        Ok(())
    }

    fn add_dir(&mut self, path: &[u8], meta: Meta) -> Result<(), ImageError> {
        if self.look_up(path)? != Found::Dir {
            return self.add_inode(path, meta, Kind::Dir { children: None });
        }
        self.inodes[self.paths[path]].meta = meta;
        Ok(())
    }

    fn add_symlink(&mut self, path: &[u8], target: &[u8], meta: &Meta) -> Result<(), ImageError> {
        let target = target.to_vec();
        self.add_inode(path, meta.clone(), Kind::Symlink { target })
    }

    fn add_fifo(&mut self, path: &[u8], meta: &Meta) -> Result<(), ImageError> {
        self.add_inode(path, meta.clone(), Kind::Fifo)
    }

    fn add_hard_link(&mut self, path: &[u8], target: &[u8]) -> Result<(), ImageError> {
        self.add_name(path, self.paths[target])
    }
}
