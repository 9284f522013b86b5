//! Finds the chunks of a tree's files in the directory from which the tree was captured. The host
//! takes chunks from there if the store has lost them.

use std::collections::HashSet;
use std::os::fd::AsFd;
use std::path::Path;

use indexmap::IndexMap;
use rustix::fs::{Advice, FileType};
use tidepool_proto::recipe::{Recipe, Segment};
use tidepool_proto::tree::{Content, Entry, Kind};
use tidepool_proto::{ChunkName, DomainKey, TreeId};

use crate::chunks::{ChunkSource, SourceError, load_node, load_recipe, load_root};
use crate::index::{IndexNodes, TreeIndex, join};
use crate::sys;

struct ChunkPlace {
    /// An index into [`FileChunks::paths`].
    path: usize,
    at: u64,
    len: u32,
}

/// One place for each chunk of a tree's contents.
#[derive(Default)]
pub struct FileChunks {
    paths: Vec<Vec<u8>>,
    places: IndexMap<ChunkName, ChunkPlace>,
}

impl FileChunks {
    /// Lists the chunks of `tree`, but for those that the tree `except` has at the same path. It
    /// takes nodes from `known` where it can. It skips a directory or a file whose description the
    /// source has lost, as `is_loss` tells.
    pub fn list(
        source: &mut dyn ChunkSource,
        tree: TreeId,
        except: Option<TreeId>,
        known: Option<&TreeIndex>,
        is_loss: fn(&SourceError) -> bool,
    ) -> Result<Self, SourceError> {
        let mut loader = Loader {
            source,
            known,
            known_nodes: IndexNodes::new(known),
            is_loss,
        };
        let (mut this, mut link_groups) = (Self::default(), HashSet::new());
        let roots = (loader.load_top(Some(tree))?, loader.load_top(except)?);
        let mut dirs = vec![(Vec::new(), roots)];
        while let Some((dir, (entries, others))) = dirs.pop() {
            for Entry { name, kind, .. } in entries {
                let other = others.binary_search_by(|other| other.name.cmp(&name));
                let other = other.ok().map(|at| &others[at].kind);
                if other == Some(&kind) {
                    continue;
                }
                let path = join(&dir, &name);
                match &kind {
                    Kind::Dir { .. } => {
                        let both = (loader.load_dir(Some(&kind))?, loader.load_dir(other)?);
                        dirs.push((path, both));
                    }
                    Kind::File { link_group, .. }
                        if link_group.is_none_or(|group| link_groups.insert(group)) =>
                    {
                        let shared = HashSet::from_iter(loader.load_file(other)?.chunks());
                        this.add_file(path, &loader.load_file(Some(&kind))?, &shared);
                    }
                    _ => {}
                }
            }
        }
        Ok(this)
    }

    fn add_file(&mut self, path: Vec<u8>, recipe: &Recipe, shared: &HashSet<ChunkName>) {
        let (known, mut at) = (self.places.len(), 0);
        for segment in &recipe.segments {
            if let Segment::Data { chunk, len, .. } = *segment
                && !shared.contains(&chunk)
            {
                let path = self.paths.len();
                self.places
                    .entry(chunk)
                    .or_insert(ChunkPlace { path, at, len });
            }
            at += segment.len();
        }
        self.paths
            .extend((self.places.len() > known).then_some(path));
    }

    /// Lists the chunks in the order of their files.
    pub fn names(&self) -> impl Iterator<Item = &ChunkName> {
        self.places.keys()
    }

    pub fn remove(&mut self, names: &HashSet<ChunkName>) {
        self.places.retain(|name, _| !names.contains(name));
    }

    /// Returns the plaintext of a chunk, if the directory `root` still has it at its place. It
    /// reads no other block of the file.
    pub fn read(&self, root: &Path, key: &DomainKey, name: &ChunkName) -> Option<Vec<u8>> {
        let place = self.places.get(name)?;
        let (dir, file) = sys::split_path(&self.paths[place.path]);
        let dir = sys::open_beneath(sys::open_root(root).ok()?.as_fd(), dir).ok()?;
        if sys::stat_at(dir.as_fd(), file).ok()?.kind != FileType::RegularFile {
            return None;
        }
        let file = sys::open_file(dir.as_fd(), file).ok()?;
        rustix::fs::fadvise(&file, 0, None, Advice::Random).ok()?;
        let mut plain = vec![0; place.len as usize];
        let is_read = sys::read_exact_at(file.as_fd(), &mut plain, place.at).ok()?;
        (is_read && key.name(&plain) == *name).then_some(plain)
    }
}

/// Loads the parts of trees. A part that is absent, lost or of another kind is empty.
struct Loader<'a> {
    source: &'a mut dyn ChunkSource,
    known: Option<&'a TreeIndex>,
    known_nodes: IndexNodes<'a>,
    is_loss: fn(&SourceError) -> bool,
}

impl Loader<'_> {
    fn skip_loss<T: Default>(&self, loaded: Result<T, SourceError>) -> Result<T, SourceError> {
        match loaded {
            Err(error) if (self.is_loss)(&error) => {
                tracing::warn!(%error, "cannot list the chunks of a file or directory");
                Ok(T::default())
            }
            loaded => loaded,
        }
    }

    fn load_top(&mut self, tree: Option<TreeId>) -> Result<Vec<Entry>, SourceError> {
        let root = match self.known.filter(|known| Some(known.tree()) == tree) {
            Some(known) => Ok(Some(known.root_node())),
            None => tree.map(|tree| load_root(self.source, tree)).transpose(),
        };
        let root = self.skip_loss(root)?.unwrap_or_default();
        self.load_dir(root.entries.first().map(|entry| &entry.kind))
    }

    fn load_dir(&mut self, kind: Option<&Kind>) -> Result<Vec<Entry>, SourceError> {
        let Some(Kind::Dir {
            children: Some(blob),
        }) = kind
        else {
            return Ok(Vec::new());
        };
        let known = self.known_nodes.find(blob);
        let node = known.map_or_else(|| load_node(self.source, blob), Ok);
        Ok(self.skip_loss(node)?.entries)
    }

    fn load_file(&mut self, kind: Option<&Kind>) -> Result<Recipe, SourceError> {
        let Some(Kind::File { content, .. }) = kind else {
            return Ok(Recipe::default());
        };
        let recipe = match content {
            Content::Inline(_) => Ok(Recipe::default()),
            Content::Recipe(recipe) => Ok(recipe.clone()),
            Content::Stored { len, recipe } => load_recipe(self.source, recipe, *len),
        };
        self.skip_loss(recipe)
    }
}
