//! Paths within a tree. Neither `..` nor a symbolic link leads out of its root.

use tidepool_fs::ChunkSource;
use tidepool_proto::TreeId;
use tidepool_proto::tree::{Kind, Meta, valid_name};

use super::{Node, check_depth};
use crate::error::{BuildError, Result};

/// Linux's bound on the symbolic links in one path.
const MAX_LINKS: usize = 40;

/// The names from the root to a file.
pub(crate) type Names = Vec<Vec<u8>>;

pub(crate) fn split_path(path: &[u8]) -> Names {
    let names = path.split(|byte| *byte == b'/');
    let names = names.filter(|name| !matches!(*name, b"" | b"."));
    names.map(<[u8]>::to_vec).collect()
}

pub(crate) fn show_path(names: &[Vec<u8>]) -> String {
    format!("/{}", String::from_utf8_lossy(&names.join(&b'/')))
}

/// A tree, with the source of the directories that are not loaded yet.
pub(crate) struct OpenTree<'a> {
    pub(crate) source: &'a mut dyn ChunkSource,
    pub(crate) root: Node,
}

impl<'a> OpenTree<'a> {
    pub(crate) fn load(source: &'a mut dyn ChunkSource, tree: TreeId) -> Result<Self> {
        let root = Node::load_root(source, tree)?;
        Ok(Self { source, root })
    }

    /// Finds a node without following links.
    pub(crate) fn find_node(&mut self, names: &[Vec<u8>]) -> Result<Option<&mut Node>> {
        let mut node = &mut self.root;
        for name in names {
            match node.open(self.source)?.get_mut(name) {
                Some(child) => node = child,
                None => return Ok(None),
            }
        }
        Ok(Some(node))
    }

    pub(crate) fn is_dir(&mut self, names: &[Vec<u8>]) -> Result<bool> {
        Ok(self.find_node(names)?.is_some_and(|node| node.is_dir()))
    }

    pub(crate) fn list_names(&mut self, dir: &[Vec<u8>]) -> Result<Names> {
        let mut node = &mut self.root;
        for name in dir {
            match node.open(self.source)?.get_mut(name) {
                Some(child) => node = child,
                None => return Ok(Vec::new()),
            }
        }
        Ok(node.open(self.source)?.keys().cloned().collect())
    }

    /// Replaces all links and `..` in a path. Its last names need not exist.
    pub(crate) fn resolve_path(&mut self, names: &[Vec<u8>]) -> Result<Names> {
        let mut rest: Names = names.iter().rev().cloned().collect();
        let (mut resolved, mut links) = (Names::new(), 0);
        while let Some(name) = rest.pop() {
            if name == b".." {
                resolved.pop();
                continue;
            }
            resolved.push(name);
            check_depth(resolved.len())?;
            let Some(Kind::Symlink { target }) = self.find_node(&resolved)?.map(|n| &n.kind) else {
                continue;
            };
            links += 1;
            if links > MAX_LINKS {
                let path = show_path(names);
                return Err(BuildError::invalid(format!("{path} is a loop of links")));
            }
            resolved.pop();
            if target.starts_with(b"/") {
                resolved.clear();
            }
            rest.extend(split_path(target).into_iter().rev());
        }
        Ok(resolved)
    }

    /// Like [`Self::resolve_path`], but leaves a link at the end of the path.
    pub(crate) fn resolve_parent(&mut self, names: &[Vec<u8>]) -> Result<Names> {
        match names.split_last() {
            Some((last, parent)) if last != b".." => {
                let mut resolved = self.resolve_path(parent)?;
                resolved.push(last.clone());
                Ok(resolved)
            }
            _ => self.resolve_path(names),
        }
    }

    /// Makes the missing directories of a resolved path.
    pub(crate) fn make_dirs(&mut self, names: &[Vec<u8>], meta: &Meta) -> Result<()> {
        for end in 1..=names.len() {
            let path = &names[..end];
            match self.find_node(path)?.map(|node| node.is_dir()) {
                Some(true) => {}
                Some(false) => {
                    let path = show_path(path);
                    return Err(BuildError::invalid(format!("{path} is not a directory")));
                }
                None => self.insert_node(path, Node::new_dir(meta.clone()))?,
            }
        }
        Ok(())
    }

    /// Puts a node at a resolved path whose directory exists.
    pub(crate) fn insert_node(&mut self, names: &[Vec<u8>], node: Node) -> Result<()> {
        let refuse = || BuildError::invalid(format!("cannot create {}", show_path(names)));
        let (name, parent) = names.split_last().ok_or_else(refuse)?;
        let mut dir = &mut self.root;
        for name in parent {
            dir = dir.open(self.source)?.get_mut(name).ok_or_else(refuse)?;
        }
        if !dir.is_dir() || !valid_name(name) {
            return Err(refuse());
        }
        dir.open(self.source)?.insert(name.clone(), node);
        Ok(())
    }
}
