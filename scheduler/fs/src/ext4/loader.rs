//! Loads a stored tree as the index that a capture of its computed disk would give.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use rustc_hash::{FxHashMap, FxHashSet};
use tidepool_proto::TreeId;
use tidepool_proto::tree::{Identity, InodeTimes, Kind, Meta};

use super::groups::{Geometry, LOST_AND_FOUND};
use super::inodes::{GENERATION, MAX_LINKS};
use super::kept_dirs::keep_places;
use super::nodes::{Node, load_nodes, refuse_size};
use crate::chunks::ChunkSource;
use crate::index::{Child, Dir, DirId, Leaf, Name, TreeIndex};
use crate::restore::RestoreError;

const FIRST_NUMBER: u64 = LOST_AND_FOUND as u64 + 1;

pub struct LoadedTree {
    /// It lacks its device: see [`TreeIndex::for_device`].
    pub index: TreeIndex,
    /// An earlier release captured the tree, without inode numbers.
    pub lacks_numbers: bool,
    /// The inodes whose recorded number was taken, or lies beyond the disk.
    pub renumbered: usize,
}

/// Loads all nodes of a sandbox's tree, and gives each inode a number on a disk of this geometry.
/// The index of a similar tree saves time and memory, and changes nothing else.
pub fn load_tree(
    tree: TreeId,
    geometry: Geometry,
    known: Option<&TreeIndex>,
    source: &mut dyn ChunkSource,
) -> Result<LoadedTree, RestoreError> {
    let nodes = load_nodes(tree, geometry, known, source)?;
    let recorded = nodes
        .iter()
        .flat_map(|node| &node.entries)
        .flat_map(|(_, entry)| &entry.meta.identity);
    let possible = FIRST_NUMBER..=geometry.count_inodes();
    let lacks_numbers = nodes[0]
        .entries
        .iter()
        .all(|(_, root)| root.meta.identity.is_none());
    let mut reserved = FxHashMap::default();
    reserved.reserve(nodes.iter().map(|node| node.entries.len()).sum());
    reserved.extend(
        recorded
            .filter(|id| possible.contains(&id.inode))
            .map(|id| (id.inode, false)),
    );
    let kept_ids = Vec::from_iter(nodes.iter().map(|node| Some(node.kept?.0)));
    let kept = FxHashSet::from_iter(kept_ids.iter().flatten().copied());
    let index = match known.map(|known| keep_places(known, &kept, &possible)) {
        None => TreeIndex::new(0),
        Some(Some(index)) if reserved.keys().all(|ino| index.places.get(*ino).is_none()) => index,
        // A kept file may have to give up its number.
        Some(_) => return load_tree(tree, geometry, None, source),
    };
    let mut builder = IndexBuilder {
        index,
        kept_ids,
        reserved,
        next_spare: FIRST_NUMBER,
        renumbered: 0,
        outdated: HashSet::new(),
        owners: vec![None],
        link_groups: HashMap::new(),
        specials: HashMap::new(),
        whiteouts: (0, 0),
    };
    for (at, node) in nodes.into_iter().enumerate() {
        builder.add_node(builder.owners[at], node);
    }
    if builder.next_spare > geometry.count_inodes() + 1 {
        return Err(refuse_size(format!("{} inodes", geometry.count_inodes())));
    }
    let IndexBuilder {
        mut index,
        renumbered,
        outdated,
        ..
    } = builder;
    for dir in outdated {
        index.edit_dir(dir);
    }
    index.tree = tree;
    index.update_totals(None);
    Ok(LoadedTree {
        index,
        lacks_numbers,
        renumbered,
    })
}

struct IndexBuilder {
    index: TreeIndex,
    /// For each loaded node, the id of its kept directory.
    kept_ids: Vec<Option<DirId>>,
    /// The numbers of the tree but for those of kept files, and whether one has been given out.
    reserved: FxHashMap<u64, bool>,
    /// Inodes without a number get the unreserved ones from here on.
    next_spare: u64,
    renumbered: usize,
    /// Directories whose stored nodes have other numbers, so that the next capture encodes them.
    outdated: HashSet<DirId>,
    /// The directory of each loaded node.
    owners: Vec<Option<DirId>>,
    link_groups: HashMap<u64, Arc<Leaf>>,
    /// Links, fifos, sockets and devices have no link groups. They go by their recorded numbers.
    specials: HashMap<u64, Arc<Leaf>>,
    /// The inode that whiteouts share at present, and the count of all whiteouts.
    whiteouts: (u64, usize),
}

impl IndexBuilder {
    fn add_node(&mut self, parent: Option<DirId>, Node { entries, kept }: Node<'_>) {
        let mut children = Vec::with_capacity(entries.len());
        for (name, entry) in entries {
            let recorded = entry.meta.identity.as_ref().map(|id| id.inode);
            let (child, ino) = match &entry.kind {
                Kind::Dir { children: node } => {
                    let (ino, mut meta) = (self.assign_number(recorded), entry.meta.clone());
                    complete_identity(&mut meta, ino);
                    let mtime = (meta.mtime_s, meta.mtime_ns);
                    let has_node = node.is_some();
                    let kept_id = node.as_ref().and_then(|_| self.kept_ids[self.owners.len()]);
                    let dir = Dir {
                        parent,
                        name: name.clone(),
                        ino,
                        generation: Some(GENERATION),
                        mtime,
                        times: meta.times(),
                        is_mtime_set: false,
                        meta,
                        children: Arc::default(),
                        node: node.clone(),
                        files: 0,
                        bytes: 0,
                        has_only_plain_files: true,
                        stale: false,
                    };
                    let id = self.index.insert_dir(kept_id, dir);
                    if parent.is_none() {
                        self.index.root = id;
                    }
                    self.owners.extend(has_node.then_some(Some(id)));
                    (Child::Dir(id), Some(ino))
                }
                Kind::CharDevice { major: 0, minor: 0 } => {
                    (Child::Leaf(self.make_whiteout(entry.kind.clone())), None)
                }
                _ => {
                    let leaf = self.find_or_make_leaf(entry, recorded);
                    let (ino, place) =
                        (leaf.ino, (parent.unwrap_or(self.index.root), name.clone()));
                    self.index.places.add_place(ino, place);
                    (Child::Leaf(leaf), Some(ino))
                }
            };
            self.outdated.extend(parent.filter(|_| ino != recorded));
            children.push((name, child));
        }
        if let Some(dir) = parent.and_then(|id| self.index.dirs.get_mut(&id)) {
            fill_dir(Arc::make_mut(dir), children, kept.map(|(_, kept)| kept));
        }
    }

    fn find_or_make_leaf(&mut self, mut leaf: Arc<Leaf>, recorded: Option<u64>) -> Arc<Leaf> {
        let (group, special) = match leaf.kind {
            Kind::File { link_group, .. } => (link_group, None),
            _ => (None, recorded),
        };
        let is_same = |first: &&Arc<Leaf>| {
            first.kind == leaf.kind && first.meta.equals_except_identity(&leaf.meta)
        };
        let first = group.and_then(|group| self.link_groups.get(&group));
        if let Some(first) = first.or_else(|| self.specials.get(&special?).filter(is_same)) {
            return first.clone();
        }
        let ino = self.assign_number(recorded);
        if (leaf.ino, recorded) != (ino, Some(ino)) || leaf.meta.times().is_none() {
            let own = Arc::make_mut(&mut leaf);
            own.ino = ino;
            complete_identity(&mut own.meta, ino);
        }
        self.link_groups
            .extend(group.map(|group| (group, leaf.clone())));
        self.specials
            .extend(special.map(|number| (number, leaf.clone())));
        leaf
    }

    fn make_whiteout(&mut self, kind: Kind) -> Arc<Leaf> {
        if self.whiteouts.1.is_multiple_of(MAX_LINKS) {
            self.whiteouts.0 = self.take_spare_number();
        }
        self.whiteouts.1 += 1;
        let (ino, meta) = (self.whiteouts.0, Meta::default());
        Arc::new(Leaf { ino, meta, kind })
    }

    /// Gives an inode its recorded number if that is free.
    fn assign_number(&mut self, recorded: Option<u64>) -> u64 {
        let take = |number: &u64| {
            let is_taken = self.reserved.get_mut(number);
            is_taken.is_some_and(|is_taken| !std::mem::replace(is_taken, true))
        };
        recorded.filter(take).unwrap_or_else(|| {
            self.renumbered += usize::from(recorded.is_some());
            self.take_spare_number()
        })
    }

    fn take_spare_number(&mut self) -> u64 {
        while self.reserved.contains_key(&self.next_spare)
            || self.index.places.get(self.next_spare).is_some()
        {
            self.next_spare += 1;
        }
        self.next_spare += 1;
        self.next_spare - 1
    }
}

/// Gives a directory these children, and the files of the `kept` one.
fn fill_dir(dir: &mut Dir, children: Vec<(Name, Child)>, kept: Option<&Dir>) {
    let Some(kept) = kept else {
        dir.children = Arc::new(BTreeMap::from_iter(children));
        return dir.update_totals();
    };
    (dir.children, dir.files, dir.bytes) = (kept.children.clone(), kept.files, kept.bytes);
    for (name, child) in children {
        match (kept.children.get(&name), &child) {
            (Some(Child::Dir(old)), Child::Dir(new)) if old == new => {}
            _ => drop(dir.edit_children().insert(name, child)),
        }
    }
}

/// Gives an inode its number, and the times that its tree lacks.
fn complete_identity(meta: &mut Meta, inode: u64) {
    let mtime = (meta.mtime_s, meta.mtime_ns);
    let times = meta.times().or(Some(InodeTimes {
        changed: mtime,
        born: mtime,
        is_copied_dir: false,
    }));
    let old = meta.identity.take().map(|old| (old.origin, old.reserved));
    let (origin, reserved) = old.unwrap_or_default();
    meta.identity = Some(Identity {
        inode,
        origin,
        times,
        reserved,
    });
}
