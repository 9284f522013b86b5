//! A stored directory whose nodes are loaded on demand, and encoded again only if they change.

use std::collections::BTreeMap;

use tidepool_proto::DomainKey;
use tidepool_proto::recipe::BlobRef;
use tidepool_proto::tree::{Entry, Kind, Meta};

use super::{NO_DIRECTORY, Result, Subtree, SubtreeError, Totals, describe_unfit, show_path};
use crate::chunks::{ChunkSink, ChunkSource, LoadedChunks, load_node};
use crate::images::store_node;

/// The most directories whose nodes are fetched with one request.
const BATCH_DIRS: usize = 512;

/// A name in a loaded directory. It may have no entry.
#[derive(Debug, Clone)]
pub(super) struct Place {
    dir: usize,
    name: Vec<u8>,
}

/// The place of the whole directory.
pub(super) static TOP: Place = Place {
    dir: 0,
    name: Vec::new(),
};

struct Dir {
    place: Place,
    entries: BTreeMap<Vec<u8>, Entry>,
    /// The positions of its loaded subdirectories.
    loaded: BTreeMap<Vec<u8>, usize>,
    is_changed: bool,
}

impl Dir {
    fn new(place: Place, entries: Vec<Entry>) -> Self {
        Self {
            place,
            entries: entries.into_iter().map(|e| (e.name.clone(), e)).collect(),
            loaded: BTreeMap::new(),
            is_changed: false,
        }
    }
}

pub(super) struct TreeEditor<'a> {
    source: &'a mut dyn ChunkSource,
    /// The first has only the entry of [`TOP`]. A directory comes after its parent.
    dirs: Vec<Dir>,
}

impl<'a> TreeEditor<'a> {
    pub(super) fn new(source: &'a mut dyn ChunkSource, top: &Subtree) -> Self {
        let dirs = vec![Dir::new(TOP.clone(), Vec::new())];
        let mut editor = Self { source, dirs };
        editor.put(&TOP, top.meta.clone(), top.to_kind());
        editor
    }

    pub(super) fn get(&self, place: &Place) -> Option<&Entry> {
        self.dirs[place.dir].entries.get(&place.name)
    }

    pub(super) fn require(&self, place: &Place) -> Result<&Entry> {
        let missing = || SubtreeError::Missing(show_path(&self.build_path(place)));
        self.get(place).ok_or_else(missing)
    }

    /// The caller may change the entry, but not the children of a directory.
    pub(super) fn edit(&mut self, place: &Place) -> Option<&mut Entry> {
        let dir = &mut self.dirs[place.dir];
        dir.is_changed = true;
        dir.entries.get_mut(&place.name)
    }

    /// Puts an entry in place of any other.
    pub(super) fn put(&mut self, place: &Place, meta: Meta, kind: Kind) {
        self.remove(place);
        let name = place.name.clone();
        (self.dirs[place.dir].entries).insert(name.clone(), Entry { name, meta, kind });
    }

    pub(super) fn remove(&mut self, place: &Place) {
        let dir = &mut self.dirs[place.dir];
        dir.entries.remove(&place.name);
        dir.loaded.remove(&place.name);
        dir.is_changed = true;
    }

    /// Returns the place of the directory that has `place`.
    pub(super) fn find_parent(&self, place: &Place) -> Place {
        self.dirs[place.dir].place.clone()
    }

    /// Returns the place of a name in the directory at `parent`.
    pub(super) fn enter(&mut self, parent: &Place, name: &[u8]) -> Result<Place> {
        self.require(parent)?;
        match self.load_dirs(std::slice::from_ref(parent))?.pop() {
            Some(dir) => Ok(Place {
                dir,
                name: name.to_vec(),
            }),
            None => Err(describe_unfit(&self.build_path(parent), NO_DIRECTORY)),
        }
    }

    /// Returns the place of a path whose parents exist.
    pub(super) fn find(&mut self, names: &[Vec<u8>]) -> Result<Place> {
        (names.iter()).try_fold(TOP.clone(), |parent, name| self.enter(&parent, name))
    }

    /// Lists the places of all entries up to `depth` levels below `start`.
    pub(super) fn walk(&mut self, start: &Place, depth: u32) -> Result<Vec<Place>> {
        let (mut all, mut level) = (Vec::<Place>::new(), vec![start.clone()]);
        for _ in 0..depth {
            level.retain(|place| self.find_children(place).is_some());
            if level.is_empty() {
                break;
            }
            let first = all.len();
            for batch in level.chunks(BATCH_DIRS) {
                for dir in self.load_dirs(batch)? {
                    let names = self.dirs[dir].entries.keys().cloned();
                    all.extend(names.map(|name| Place { dir, name }));
                }
            }
            level = all[first..].to_vec();
        }
        Ok(all)
    }

    pub(super) fn sum_up(&self, places: &[Place]) -> Totals {
        let mut totals = Totals::default();
        for entry in places.iter().filter_map(|place| self.get(place)) {
            totals.add(entry);
        }
        totals
    }

    /// Returns the path of a place, which is empty for [`TOP`].
    pub(super) fn build_path(&self, place: &Place) -> Vec<u8> {
        let (mut names, mut at) = (Vec::new(), place);
        while at.dir != 0 {
            names.push(at.name.as_slice());
            at = &self.dirs[at.dir].place;
        }
        names.reverse();
        names.join(&b'/')
    }

    /// Returns `None` unless a directory is at this place.
    fn find_children(&self, place: &Place) -> Option<Option<&BlobRef>> {
        match &self.get(place)?.kind {
            Kind::Dir { children } => Some(children.as_ref()),
            _ => None,
        }
    }

    fn find_loaded(&self, place: &Place) -> Option<usize> {
        self.dirs[place.dir].loaded.get(&place.name).copied()
    }

    /// Loads the directories among these places, and returns their positions.
    fn load_dirs(&mut self, places: &[Place]) -> Result<Vec<usize>> {
        let unloaded = places.iter().filter(|p| self.find_loaded(p).is_none());
        let unloaded = unloaded.filter_map(|p| Some((p, self.find_children(p)?.cloned())));
        let unloaded: Vec<(&Place, Option<BlobRef>)> = unloaded.collect();
        let blobs = unloaded.iter().filter_map(|(_, blob)| blob.as_ref());
        let names = blobs.flat_map(|blob| blob.chunks.iter().copied()).collect();
        let mut chunks = LoadedChunks::load(self.source, names)?;
        for (place, blob) in unloaded {
            let node = blob.map(|blob| load_node(&mut chunks, &blob)).transpose()?;
            let position = self.dirs.len();
            (self.dirs[place.dir].loaded).insert(place.name.clone(), position);
            (self.dirs).push(Dir::new(place.clone(), node.unwrap_or_default().entries));
        }
        Ok(places.iter().filter_map(|p| self.find_loaded(p)).collect())
    }

    /// Encodes the changed directories and those above them.
    pub(super) fn store(mut self, key: &DomainKey, sink: &mut dyn ChunkSink) -> Result<Subtree> {
        for position in (1..self.dirs.len()).rev() {
            let place = self.dirs[position].place.clone();
            if !self.dirs[position].is_changed || self.find_loaded(&place) != Some(position) {
                continue;
            }
            let entries = std::mem::take(&mut self.dirs[position].entries);
            let children = store_node(entries.into_values().collect(), &place.name, key, sink)?;
            if let Some(entry) = self.edit(&place) {
                entry.kind = Kind::Dir { children };
            }
        }
        Subtree::of_entry(self.require(&TOP)?).ok_or_else(|| describe_unfit(b"", NO_DIRECTORY))
    }
}
