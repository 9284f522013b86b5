//! A stored dump whose files can be read and replaced before it is written out. The host uses it
//! to leave memory pages out of a restore.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::Path;

use tidepool_proto::recipe::{Recipe, Segment};
use tidepool_proto::tree::{Content, Entry, Kind, Meta, TreeNode};
use tidepool_proto::{ChunkName, DomainKey, MAX_CHUNK_LEN, TreeId};
use tidepool_scheduler_core::chunking::{build_content, store_blob};

use crate::chunks::{ChunkSource, SourceError, load_node, load_recipe, load_root};
use crate::restore::{RestoreError, RestoreOptions, restore_tree};

/// The most bytes that [`DumpTree::read_files`] holds in memory.
const MAX_READ_BYTES: u64 = 256 << 20;

/// The top directory of a dump.
pub struct DumpTree<S> {
    meta: Meta,
    entries: Vec<Entry>,
    chunks: KnownChunks<S>,
}

/// Chunks that were read or made here, in front of those of the store.
struct KnownChunks<S> {
    known: HashMap<ChunkName, Vec<u8>>,
    source: S,
}

impl<S: ChunkSource> ChunkSource for KnownChunks<S> {
    fn get(&mut self, names: &[ChunkName]) -> Result<Vec<Vec<u8>>, SourceError> {
        let others = names.iter().filter(|name| !self.known.contains_key(name));
        let mut fetched = self
            .source
            .get(&Vec::from_iter(others.copied()))?
            .into_iter();
        let find = |name| self.known.get(name).cloned().or_else(|| fetched.next());
        Ok(names.iter().map_while(find).collect())
    }
}

impl<S: ChunkSource> KnownChunks<S> {
    fn load(&mut self, names: BTreeSet<ChunkName>) -> Result<(), SourceError> {
        let names = Vec::from_iter(names);
        let chunks = self.get(&names)?;
        self.known.extend(names.into_iter().zip(chunks));
        Ok(())
    }

    fn add(&mut self, name: ChunkName, plain: &[u8]) -> Result<(), !> {
        self.known.insert(name, plain.to_vec());
        Ok(())
    }

    fn join(&self, recipe: &Recipe) -> Result<Vec<u8>, SourceError> {
        let mut bytes = Vec::new();
        for segment in &recipe.segments {
            match *segment {
                Segment::Hole { len } => bytes.resize(bytes.len() + len as usize, 0),
                Segment::Data { chunk, offset, len } => {
                    let range = offset as usize..(offset + len) as usize;
                    let slice = self.known.get(&chunk).and_then(|plain| plain.get(range));
                    bytes.extend(slice.ok_or_else(|| SourceError::Damaged {
                        name: chunk,
                        reason: "it is shorter than a recipe says".into(),
                    })?);
                }
            }
        }
        Ok(bytes)
    }
}

fn refuse(why: impl ToString) -> RestoreError {
    RestoreError::Unsupported {
        path: "process images".into(),
        why: why.to_string(),
    }
}

fn fail_to_read(source: SourceError) -> RestoreError {
    let path = "process images".into();
    RestoreError::Source { path, source }
}

impl<S: ChunkSource> DumpTree<S> {
    pub fn load(tree: TreeId, mut source: S) -> Result<Self, RestoreError> {
        let root = load_root(&mut source, tree).map_err(fail_to_read)?;
        let (meta, children) = root.as_root().map_err(refuse)?;
        let node = children
            .map(|blob| load_node(&mut source, blob))
            .transpose();
        let known = HashMap::new();
        Ok(Self {
            meta: meta.clone(),
            entries: node.map_err(fail_to_read)?.unwrap_or_default().entries,
            chunks: KnownChunks { known, source },
        })
    }

    fn list_files(&self, is_wanted: impl Fn(&str) -> bool) -> Vec<(String, Content)> {
        let describe = |entry: &Entry| match (str::from_utf8(&entry.name), &entry.kind) {
            (Ok(name), Kind::File { content, .. }) if is_wanted(name) => {
                Some((name.to_owned(), content.clone()))
            }
            _ => None,
        };
        self.entries.iter().filter_map(describe).collect()
    }

    /// Fetches the stored recipes of some files with one request, for later calls.
    pub fn fetch_recipes(&mut self, is_wanted: impl Fn(&str) -> bool) -> Result<(), RestoreError> {
        let mut blobs = BTreeSet::new();
        for (_, content) in self.list_files(is_wanted) {
            if let Content::Stored { recipe, .. } = content {
                blobs.extend(recipe.chunks);
            }
        }
        self.chunks.load(blobs).map_err(fail_to_read)
    }

    /// Loads the recipes of some files. Files that lie inside the directory's node have none.
    pub fn read_recipes(
        &mut self,
        is_wanted: impl Fn(&str) -> bool,
    ) -> Result<BTreeMap<String, Recipe>, RestoreError> {
        self.fetch_recipes(&is_wanted)?;
        let files = self.list_files(is_wanted);
        let mut recipes = BTreeMap::new();
        for (name, content) in files {
            let recipe = match content {
                Content::Inline(_) => continue,
                Content::Recipe(recipe) => recipe,
                Content::Stored { len, recipe } => {
                    load_recipe(&mut self.chunks, &recipe, len).map_err(fail_to_read)?
                }
            };
            recipes.insert(name, recipe);
        }
        Ok(recipes)
    }

    /// Reads some files into memory.
    pub fn read_files(
        &mut self,
        is_wanted: impl Fn(&str) -> bool,
    ) -> Result<BTreeMap<String, Vec<u8>>, RestoreError> {
        let (mut files, mut bytes) = (BTreeMap::new(), 0u64);
        for (name, content) in self.list_files(&is_wanted) {
            bytes = bytes.saturating_add(content.len());
            if let Content::Inline(content) = content {
                files.insert(name, content);
            }
        }
        if bytes > MAX_READ_BYTES {
            return Err(refuse(format!("descriptions of {bytes} bytes")));
        }
        let recipes = self.read_recipes(is_wanted)?;
        let names = recipes.values().flat_map(Recipe::chunks).collect();
        self.chunks.load(names).map_err(fail_to_read)?;
        for (name, recipe) in recipes {
            files.insert(name, self.chunks.join(&recipe).map_err(fail_to_read)?);
        }
        Ok(files)
    }

    /// Gives a file other bytes. A new file gets the metadata of the first one.
    pub fn write_file(
        &mut self,
        key: &DomainKey,
        name: &str,
        bytes: &[u8],
    ) -> Result<(), RestoreError> {
        let mut recipe = Recipe::default();
        for part in bytes.chunks(MAX_CHUNK_LEN) {
            let (chunk, offset, len) = (key.name(part), 0, part.len() as u32);
            self.chunks.known.insert(chunk, part.to_vec());
            recipe.push(Segment::Data { chunk, offset, len });
        }
        self.write_recipe(key, name, recipe)
    }

    /// As [`Self::write_file`], for content that lies in the store.
    pub fn write_recipe(
        &mut self,
        key: &DomainKey,
        name: &str,
        recipe: Recipe,
    ) -> Result<(), RestoreError> {
        let content = if recipe.is_empty() {
            Content::Inline(Vec::new())
        } else {
            let emit = &mut |name, plain: &[u8], _: &[ChunkName]| self.chunks.add(name, plain);
            build_content(key, recipe, emit).map_err(refuse)?
        };
        let kind = Kind::File {
            content,
            link_group: None,
        };
        let name = name.as_bytes().to_vec();
        match self.entries.binary_search_by(|entry| entry.name.cmp(&name)) {
            Ok(index) => self.entries[index].kind = kind,
            Err(index) => {
                let meta = self.entries.first().map_or(&self.meta, |e| &e.meta).clone();
                self.entries.insert(index, Entry { name, meta, kind });
            }
        }
        Ok(())
    }

    pub fn keep_only(mut self, names: &[&str]) -> Self {
        self.entries
            .retain(|entry| names.iter().any(|name| name.as_bytes() == entry.name));
        self
    }

    /// Writes the files to `dest`, which must be empty or absent.
    pub fn restore(mut self, key: &DomainKey, dest: &Path) -> Result<(), RestoreError> {
        let node = TreeNode {
            entries: self.entries,
        };
        let emit = &mut |name, plain: &[u8], _: &[ChunkName]| self.chunks.add(name, plain);
        let children = store_blob(key, &node.encode_linked(), emit).map_err(refuse)?;
        let root = TreeNode::root(self.meta, Some(children)).encode();
        let name = key.name(&root);
        self.chunks.known.insert(name, root);
        let options = RestoreOptions::default();
        restore_tree(TreeId(name.0), dest, &mut self.chunks, options).map(drop)
    }
}
