//! The index of a captured directory, by inode: the basis for reading only dirty inodes next time.
//!
//! Directories have ids of their own, so a moved directory keeps everything known about it. An
//! index shares its parts with its successor and is never changed by it: after a failed capture it
//! is still valid.
//!
//! `capture` builds an index, and the host daemon keeps it between turns. A *place* is a parent
//! directory together with a name in it.

use std::cell::LazyCell;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use tidepool_proto::TreeId;
use tidepool_proto::recipe::BlobRef;
use tidepool_proto::tree::{Content, Entry, InodeTimes, Kind, Meta, TreeNode};
use tidepool_scheduler_core::diff::{TreeDiff, diff};

use crate::inode_map::InodeMap;
use crate::places::Places;

/// A name in a directory.
pub(crate) type Name = Arc<[u8]>;

/// Identifies a directory within an index and its successors.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct DirId(u64);

impl From<&DirId> for u64 {
    fn from(id: &DirId) -> Self {
        id.0
    }
}

/// A directory of the index.
#[derive(Debug, Clone)]
pub(crate) struct Dir {
    /// `None` for the root, and for a directory taken out of its place.
    pub(crate) parent: Option<DirId>,
    pub(crate) name: Name,
    pub(crate) ino: u64,
    /// Tells apart inodes that reuse a number. `None` if the file system has no generations.
    pub(crate) generation: Option<u32>,
    pub(crate) meta: Meta,
    /// The mtime as read last. `meta` keeps an earlier one if nothing else changed.
    pub(crate) mtime: (i64, u32),
    /// The same for its other times.
    pub(crate) times: Option<InodeTimes>,
    /// Whether a program may have set that time, as `touch` does.
    pub(crate) is_mtime_set: bool,
    pub(crate) children: Arc<BTreeMap<Name, Child>>,
    /// The node of its children, or `None` if it is empty. Invalid while `stale`.
    pub(crate) node: Option<BlobRef>,
    /// The number of direct children that are not directories. Invalid while `stale`.
    pub(crate) files: u64,
    /// The bytes of those children, without hard-linked files. Invalid while `stale`.
    pub(crate) bytes: u64,
    /// Whether all those children are [plain](Leaf::is_plain). Invalid while `stale`.
    pub(crate) has_only_plain_files: bool,
    /// Whether it, or anything below it, has changed since its node was encoded.
    pub(crate) stale: bool,
}

/// One entry of a directory.
#[derive(Debug, Clone)]
pub(crate) enum Child {
    Dir(DirId),
    Leaf(Arc<Leaf>),
}

/// A file, link or device of the index.
#[derive(Debug, Clone)]
pub(crate) struct Leaf {
    pub(crate) ino: u64,
    pub(crate) meta: Meta,
    pub(crate) kind: Kind,
}

impl Leaf {
    /// Tells whether this is an overlay's mark of a removed name.
    pub(crate) fn is_whiteout(&self) -> bool {
        matches!(self.kind, Kind::CharDevice { major: 0, minor: 0 })
    }

    /// Tells whether this is a regular file with one name, whose entry has its number and times.
    fn is_plain(&self) -> bool {
        let identity = self.meta.identity.as_ref();
        matches!(self.kind, Kind::File { link_group, .. } if link_group.is_none())
            && identity.is_some_and(|id| id.inode == self.ino && id.times.is_some())
    }

    pub(crate) fn content(&self) -> Option<&Content> {
        match &self.kind {
            Kind::File { content, .. } => Some(content),
            _ => None,
        }
    }

    pub(crate) fn len(&self) -> u64 {
        self.content().map_or(0, Content::len)
    }
}

/// The index of a captured directory.
#[derive(Clone)]
pub struct TreeIndex {
    pub(crate) dev: u64,
    pub(crate) root: DirId,
    pub(crate) dirs: InodeMap<Arc<Dir>>,
    next_dir_id: u64,
    pub(crate) dirs_by_ino: InodeMap<DirId>,
    /// All names of all inodes that are not directories. Whiteouts share one inode and are left
    /// out.
    pub(crate) places: InodeMap<Places<(DirId, Name)>>,
    pub(crate) tree: TreeId,
    pub(crate) bytes: u64,
    pub(crate) files: u64,
}

impl std::fmt::Debug for TreeIndex {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TreeIndex")
            .field("tree", &self.tree)
            .field("bytes", &self.bytes)
            .field("files", &self.files)
            .field("directories", &self.directories())
            .finish_non_exhaustive()
    }
}

impl TreeIndex {
    /// Returns an empty index for device `dev`. The first directory added becomes its root.
    pub(crate) fn new(dev: u64) -> Self {
        Self {
            dev,
            root: DirId(0),
            dirs: InodeMap::new(),
            next_dir_id: 0,
            dirs_by_ino: InodeMap::new(),
            places: InodeMap::new(),
            tree: TreeId([0; 32]),
            bytes: 0,
            files: 0,
        }
    }

    /// Returns whether the index has an entry at a path, or a non-directory on the way there.
    pub fn may_have_path<'a>(&self, names: impl IntoIterator<Item = &'a [u8]>) -> bool {
        let mut dir = self.root;
        for name in names {
            match self.dirs.get(&dir).and_then(|own| own.children.get(name)) {
                Some(Child::Dir(child)) => dir = *child,
                Some(Child::Leaf(_)) => return true,
                None => return false,
            }
        }
        true
    }

    /// Returns an empty index whose new directories get none of the ids of this one.
    pub(crate) fn begin_successor(&self) -> Self {
        Self {
            next_dir_id: self.next_dir_id,
            ..Self::new(0)
        }
    }

    pub fn tree(&self) -> TreeId {
        self.tree
    }

    /// Returns the logical bytes of all files, each inode once.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the number of names, directories left out.
    pub fn files(&self) -> u64 {
        self.files
    }

    /// Returns the number of directories, the root included.
    pub fn directories(&self) -> u64 {
        self.dirs.values().count() as u64
    }

    pub fn dev(&self) -> u64 {
        self.dev
    }

    /// Returns the paths of an inode, relative to the root. The root's own path is `.`.
    pub fn paths_of(&self, ino: u64) -> Vec<Vec<u8>> {
        if let Some(id) = self.dirs_by_ino.get(ino) {
            let path = self.path(*id).unwrap_or_default();
            return vec![if path.is_empty() { b".".to_vec() } else { path }];
        }
        self.places
            .list(ino)
            .filter_map(|(dir, name)| Some(join(&self.path(*dir)?, name)))
            .collect()
    }

    /// Lists at most `limit` changes from `before` to this index of the same directory.
    pub fn changes_since(&self, before: &TreeIndex, limit: usize) -> TreeDiff {
        let (old_root, new_root) = (before.root_node(), self.root_node());
        if old_root == new_root {
            return TreeDiff::default();
        }
        let changed = IndexNodes::of_dirs([(before, Some(self)), (self, Some(before))]);
        // Only a moved directory needs the nodes of unchanged ones.
        let all = LazyCell::new(|| IndexNodes::new([before, self]));
        let load = |blob: &BlobRef| -> Result<TreeNode, !> {
            let node = changed.find(blob).or_else(|| all.find(blob));
            Ok(node.unwrap_or_default())
        };
        match diff(&old_root, &new_root, limit, load) {
            Ok(changes) => changes,
            Err(never) => never,
        }
    }

    /// Returns the root node of the captured tree.
    pub fn root_node(&self) -> TreeNode {
        match self.dirs.get(&self.root) {
            Some(dir) => TreeNode::root(dir.meta.clone(), dir.node.clone()),
            None => TreeNode::default(),
        }
    }

    pub(crate) fn node_of(&self, dir: &Dir) -> TreeNode {
        let entries = dir
            .children
            .iter()
            .filter_map(|(name, child)| {
                let (meta, kind) = match child {
                    Child::Leaf(leaf) => (leaf.meta.clone(), leaf.kind.clone()),
                    Child::Dir(id) => {
                        let sub = self.dirs.get(id)?;
                        let children = sub.node.clone();
                        (sub.meta.clone(), Kind::Dir { children })
                    }
                };
                let name = name.to_vec();
                Some(Entry { name, meta, kind })
            })
            .collect();
        TreeNode { entries }
    }

    /// Returns the path of a directory, or `None` if it has no place in the tree any more.
    pub(crate) fn path(&self, id: DirId) -> Option<Vec<u8>> {
        let mut names = Vec::new();
        let mut at = id;
        while at != self.root {
            let dir = self.dirs.get(&at)?;
            names.push(&dir.name);
            at = dir.parent?;
        }
        let mut path = Vec::new();
        for name in names.into_iter().rev() {
            if !path.is_empty() {
                path.push(b'/');
            }
            path.extend_from_slice(name);
        }
        Some(path)
    }

    /// Returns the depth of a directory, or `None` if it has no place in the tree any more.
    pub(crate) fn depth(&self, id: DirId) -> Option<usize> {
        let mut depth = 0;
        let mut at = id;
        while at != self.root {
            at = self.dirs.get(&at)?.parent?;
            depth += 1;
        }
        Some(depth)
    }

    /// Adds a directory, with its id in a predecessor or a new one. Leaves its parent as it is.
    pub(crate) fn insert_dir(&mut self, id: Option<DirId>, dir: Dir) -> DirId {
        let id = id.unwrap_or_else(|| {
            self.next_dir_id += 1;
            DirId(self.next_dir_id - 1)
        });
        self.dirs_by_ino.insert(dir.ino, id);
        self.dirs.insert(&id, Arc::new(dir));
        id
    }

    /// Adds an empty directory at its place.
    pub(crate) fn add_dir(&mut self, dir: Dir) -> DirId {
        let (parent, name) = (dir.parent, dir.name.clone());
        let id = self.insert_dir(None, dir);
        match parent.and_then(|p| self.edit_dir(p)) {
            Some(parent) => {
                parent.edit_children().insert(name, Child::Dir(id));
            }
            None => self.root = id,
        }
        id
    }

    /// Returns a directory to change. It and all directories above it become stale.
    pub(crate) fn edit_dir(&mut self, id: DirId) -> Option<&mut Dir> {
        let mut at = Some(id);
        while let Some(up) = at {
            let dir = self.dirs.get_mut(&up)?;
            // The ancestors of a stale directory are stale already.
            if dir.stale && up != id {
                break;
            }
            let dir = Arc::make_mut(dir);
            dir.stale = true;
            at = dir.parent;
        }
        self.dirs.get_mut(&id).map(Arc::make_mut)
    }

    /// Puts a leaf at a place and replaces the entry there.
    pub(crate) fn put_leaf(&mut self, dir: DirId, name: Name, leaf: Arc<Leaf>) {
        self.take_child(dir, &name);
        if !leaf.is_whiteout() {
            self.places.add_place(leaf.ino, (dir, name.clone()));
        }
        if let Some(dir) = self.edit_dir(dir) {
            dir.edit_children().insert(name, Child::Leaf(leaf));
        }
    }

    /// Takes an entry out. A directory stays known until [`Self::drop_orphans`]: it may have moved.
    pub(crate) fn take_child(&mut self, dir: DirId, name: &[u8]) {
        let Some((name, child)) = self
            .edit_dir(dir)
            .and_then(|d| d.edit_children().remove_entry(name))
        else {
            return;
        };
        match child {
            Child::Leaf(leaf) => self.forget_place(&leaf, dir, name),
            Child::Dir(id) => {
                if let Some(gone) = self.dirs.get_mut(&id).map(Arc::make_mut) {
                    gone.parent = None;
                }
            }
        }
    }

    pub(crate) fn move_dir(&mut self, id: DirId, parent: DirId, name: Name) {
        let old = self.dirs.get(&id).map(|d| (d.parent, d.name.clone()));
        if let Some((Some(old_parent), old_name)) = old {
            self.take_child(old_parent, &old_name);
        }
        if let Some(dir) = self.dirs.get_mut(&id).map(Arc::make_mut) {
            dir.parent = Some(parent);
            dir.name = name.clone();
        }
        if let Some(parent) = self.edit_dir(parent) {
            parent.edit_children().insert(name, Child::Dir(id));
        }
        // The moved directory may be stale. `edit_dir` has made its new ancestors stale too.
    }

    /// Returns this index for the disk that was computed from it, on device `dev`.
    pub fn for_device(&self, dev: u64) -> Self {
        Self {
            dev,
            ..self.clone()
        }
    }

    /// Forgets directories that lost their place since `previous`, and everything in them.
    pub(crate) fn drop_orphans(&mut self, previous: &Self) {
        let mut gone: Vec<DirId> = self
            .iter_changed_dirs(Some(previous))
            .filter(|(id, dir)| dir.parent.is_none() && *id != self.root)
            .map(|(id, _)| id)
            .collect();
        while let Some(id) = gone.pop() {
            let Some(dir) = self.dirs.remove(&id) else {
                continue;
            };
            if self.dirs_by_ino.get(dir.ino) == Some(&id) {
                self.dirs_by_ino.remove(dir.ino);
            }
            for (name, child) in dir.children.iter() {
                match child {
                    Child::Dir(sub) => gone.push(*sub),
                    Child::Leaf(leaf) => self.forget_place(leaf, id, name.clone()),
                }
            }
        }
    }

    fn forget_place(&mut self, leaf: &Leaf, dir: DirId, name: Name) {
        if !leaf.is_whiteout() {
            self.places.remove_place(leaf.ino, &(dir, name));
        }
    }

    /// Returns the entry of an inode that is no directory.
    pub(crate) fn find_leaf(&self, ino: u64) -> Option<&Leaf> {
        let (dir, name) = self.places.list(ino).next()?;
        match self.dirs.get(dir)?.children.get(name)? {
            Child::Leaf(leaf) => Some(leaf),
            Child::Dir(_) => None,
        }
    }

    /// Visits at least the directories that differ from those of `other`; without it, all.
    pub(crate) fn iter_changed_dirs<'a>(
        &'a self,
        other: Option<&'a Self>,
    ) -> impl Iterator<Item = (DirId, &'a Dir)> {
        let dirs = self.dirs.iter_unshared(other.map(|other| &other.dirs));
        dirs.map(|(id, dir)| (DirId(id), &**dir))
    }

    /// Visits the inodes with several names in the same way.
    pub(crate) fn iter_changed_links<'a>(
        &'a self,
        other: Option<&'a Self>,
    ) -> impl Iterator<Item = u64> {
        let inodes = self.places.iter_unshared(other.map(|other| &other.places));
        inodes.filter_map(|(ino, places)| places.are_many().then_some(ino))
    }

    /// Counts files and bytes. The parts that it shares with `previous` are not visited.
    pub(crate) fn update_totals(&mut self, previous: Option<&Self>) {
        (self.files, self.bytes) = self.sum_changed(previous);
        if let Some(previous) = previous {
            let (files, bytes) = previous.sum_changed(Some(self));
            self.files += previous.files.saturating_sub(files);
            self.bytes += previous.bytes.saturating_sub(bytes);
        }
    }

    /// Returns the files and bytes in the parts that `other` does not share.
    fn sum_changed(&self, other: Option<&Self>) -> (u64, u64) {
        // Directories do not count the bytes of hard-linked files: add each such inode once.
        let linked = self.iter_changed_links(other);
        let linked = linked.filter_map(|ino| self.find_leaf(ino).map(Leaf::len));
        let (mut files, mut bytes) = (0, linked.sum());
        for (_, dir) in self.iter_changed_dirs(other) {
            files += dir.files;
            bytes += dir.bytes;
        }
        (files, bytes)
    }
}

/// The tree nodes that indexes already hold and that need not be fetched.
pub struct IndexNodes<'i>(HashMap<&'i BlobRef, (&'i TreeIndex, &'i Dir)>);

impl<'i> IndexNodes<'i> {
    pub fn new(indexes: impl IntoIterator<Item = &'i TreeIndex>) -> Self {
        Self::of_dirs(indexes.into_iter().map(|index| (index, None)))
    }

    /// Takes the directories of each index that may differ from those of its partner.
    fn of_dirs(pairs: impl IntoIterator<Item = (&'i TreeIndex, Option<&'i TreeIndex>)>) -> Self {
        let mut nodes = HashMap::new();
        for (index, other) in pairs {
            let dirs = index.iter_changed_dirs(other).map(|(_, dir)| dir);
            nodes.extend(dirs.filter_map(|dir| Some((dir.node.as_ref()?, (index, dir)))));
        }
        Self(nodes)
    }

    /// Returns the node of a directory's children.
    pub fn find(&self, blob: &BlobRef) -> Option<TreeNode> {
        let (index, dir) = self.0.get(blob)?;
        Some(index.node_of(dir))
    }
}

impl Dir {
    /// Tells whether a program has set its mtime since an earlier capture.
    pub(crate) fn is_touched_since(&self, old: &Self) -> bool {
        self.is_mtime_set && self.mtime != old.mtime
    }

    pub(crate) fn edit_children(&mut self) -> &mut BTreeMap<Name, Child> {
        Arc::make_mut(&mut self.children)
    }

    pub(crate) fn update_totals(&mut self) {
        (self.files, self.bytes, self.has_only_plain_files) = (0, 0, true);
        for child in self.children.values() {
            if let Child::Leaf(leaf) = child {
                self.files += 1;
                self.has_only_plain_files &= leaf.is_plain();
                if let Kind::File {
                    link_group: None, ..
                } = leaf.kind
                {
                    self.bytes += leaf.len();
                }
            }
        }
    }
}

/// Appends a name to a path below the root. The root's own path is empty.
pub(crate) fn join(path: &[u8], name: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(path.len() + name.len() + 1);
    out.extend_from_slice(path);
    if !path.is_empty() {
        out.push(b'/');
    }
    out.extend_from_slice(name);
    out
}
