//! Plans the merge of one sandbox's file changes into another. The host's `operations/merge.rs`
//! calls it, and `scheduler/fs` applies the edits.
//!
//! Three versions of the files are compared: the state that both sandboxes began with (`base`), the
//! sandbox that receives the changes (`ours`) and the one that made them (`theirs`).
//!
//! | changed in | result |
//! |---|---|
//! | `theirs` | an edit |
//! | `ours`, or both in the same way | nothing |
//! | both, differently | a conflict |
//!
//! Directories that both sandboxes have are merged entry by entry. If one of them removed or
//! replaced a directory, it counts as one entry with everything in it.
//!
//! The merge compares files as processes see them, whether they lie in the upper or in the image.
//!
//! - *Modification times*: a new one alone is an edit only if nothing else happened to the file.
//!   For directories, sockets and FIFOs it means nothing.
//! - *Sockets*: new permissions or a new owner are a conflict, since the edit would replace the
//!   socket, and so cut its server off.
//! - *Hard links*: a new name is linked to the file's other names. Whether two old names are one
//!   file is not compared.

use std::collections::{BTreeMap, BTreeSet, btree_map};

use tidepool_proto::api::{ChangeKind, MergeConflict, MergeSide, PathChange};
use tidepool_proto::recipe::BlobRef;
use tidepool_proto::tree::{Kind, Meta, TreeNode};

use crate::diff::{join, printable_or_root, same_content, size};
use crate::groups::volumes::VOLUMES_DIR;
use crate::overlay::{Entries, LayeredDir, VisibleEntry, overlay_nodes};

/// Files that identify a sandbox. They are never merged.
const IDENTITY_FILES: [&[u8]; 3] = [b"etc/hostname", b"etc/hosts", b"etc/machine-id"];

/// The three versions of something.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Versions<T> {
    pub base: T,
    pub ours: T,
    pub theirs: T,
}

/// The way to bring the changes of `theirs` into `ours`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Merge {
    /// In path order, a directory before its entries. A conflict yields an edit only if `theirs` is
    /// preferred.
    pub edits: Vec<Edit>,
    /// All conflicts, also those that a preferred side resolves.
    pub conflicts: Vec<MergeConflict>,
    /// For a link group in the edits, the path of a file in `ours` to which the new names link.
    pub kept_links: BTreeMap<u64, Vec<u8>>,
}

impl Merge {
    /// Selects the edits at and below a directory at the top, with paths relative to it.
    pub fn select_below(&self, top: &[u8]) -> Self {
        let strip = |path: &[u8]| match path.strip_prefix(top)? {
            [] => Some(Vec::new()),
            [b'/', rest @ ..] => Some(rest.to_vec()),
            _ => None,
        };
        let select_edit = |edit: &Edit| {
            Some(Edit {
                path: strip(&edit.path)?,
                ..edit.clone()
            })
        };
        let links = self.kept_links.iter();
        Self {
            edits: self.edits.iter().filter_map(select_edit).collect(),
            conflicts: Vec::new(),
            kept_links: links
                .filter_map(|(group, path)| Some((*group, strip(path)?)))
                .collect(),
        }
    }
}

/// The places of the roots in the merged trees.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Roots {
    /// The top is the only root.
    One,
    /// The top of a group has the root of each service, and the directory of the volumes.
    ByService,
}

impl Roots {
    fn is_identity_file(self, path: &[u8]) -> bool {
        let mut parts = path.splitn(2, |byte| *byte == b'/');
        if self == Self::ByService {
            let is_service = parts.next() != Some(VOLUMES_DIR.as_bytes());
            return is_service && parts.any(|rest| IDENTITY_FILES.contains(&rest));
        }
        IDENTITY_FILES.contains(&path)
    }
}

/// A change to one entry of `ours`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Edit {
    /// Relative to the root, whose own path is empty.
    pub path: Vec<u8>,
    pub action: EditAction,
    /// The edit as it is shown to users.
    pub change: PathChange,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EditAction {
    /// Removes the entry with everything in it.
    Remove,
    /// Sets the metadata of a file or directory.
    SetMeta(Meta),
    /// Puts an entry in place of any other. A directory is empty at first: its entries follow.
    Put { meta: Meta, kind: Kind },
}

/// Compares three uppers over one image, given by their root nodes.
///
/// `load` reads the node of a directory's children.
pub fn merge<E>(
    image: &TreeNode,
    uppers: Versions<&TreeNode>,
    roots: Roots,
    prefer: Option<MergeSide>,
    load: impl FnMut(&BlobRef) -> Result<TreeNode, E>,
) -> Result<Merge, E> {
    let mut walk = MergeWalk {
        load,
        roots,
        prefer,
        merge: Merge::default(),
    };
    let list_visible = |upper: &TreeNode| overlay_nodes(image.clone(), upper.clone());
    let tops = align_entries(Versions {
        base: list_visible(uppers.base),
        ours: list_visible(uppers.ours),
        theirs: list_visible(uppers.theirs),
    });
    let mut levels = vec![(Vec::new(), tops)];
    while let Some((dir, entries)) = levels.last_mut() {
        let Some((name, entry)) = entries.next() else {
            levels.pop();
            continue;
        };
        let path = join(dir, &name);
        if let Some(children) = walk.merge_entry(&path, entry)? {
            levels.push((path, align_entries(walk.list(&children)?)));
        }
    }
    walk.find_kept_links(list_visible(uppers.ours), list_visible(uppers.theirs))?;
    Ok(walk.merge)
}

/// The three versions of one entry; `None` where the entry does not exist.
type EntryVersions = Versions<Option<VisibleEntry>>;

/// Lists the versions of each entry of a directory, by name.
fn align_entries(lists: Versions<Entries>) -> btree_map::IntoIter<Vec<u8>, EntryVersions> {
    let mut aligned: BTreeMap<Vec<u8>, EntryVersions> = BTreeMap::new();
    for (name, entry) in lists.base {
        aligned.entry(name).or_default().base = Some(entry);
    }
    for (name, entry) in lists.ours {
        aligned.entry(name).or_default().ours = Some(entry);
    }
    for (name, entry) in lists.theirs {
        aligned.entry(name).or_default().theirs = Some(entry);
    }
    aligned.into_iter()
}

/// Tells whether a file has the same content in all versions, and a new time in `theirs` alone.
fn only_theirs_has_new_time(entry: &EntryVersions) -> bool {
    let (Some(base), Some(ours), Some(theirs)) = (&entry.base, &entry.ours, &entry.theirs) else {
        return false;
    };
    let has_time = !theirs.is_dir() && !theirs.is_endpoint();
    let is_same_file = has_time && theirs.resembles(base) && ours.resembles(base);
    is_same_file && ours.meta == base.meta && theirs.meta != base.meta
}

fn is_socket(entry: &Option<VisibleEntry>) -> bool {
    entry.as_ref().is_some_and(|e| e.kind == Kind::Socket)
}

/// The merge's decision about one entry of `ours`.
enum Outcome {
    Stays,
    BecomesTheirs,
    Conflict,
}

struct MergeWalk<L> {
    load: L,
    roots: Roots,
    prefer: Option<MergeSide>,
    merge: Merge,
}

impl<E, L: FnMut(&BlobRef) -> Result<TreeNode, E>> MergeWalk<L> {
    /// Merges one entry. Returns its children if they have to be merged too.
    fn merge_entry(
        &mut self,
        path: &[u8],
        entry: EntryVersions,
    ) -> Result<Option<Versions<LayeredDir>>, E> {
        if self.roots.is_identity_file(path) {
            return Ok(None);
        }
        let is_dir = |entry: &Option<VisibleEntry>| entry.as_ref().is_some_and(|e| e.is_dir());
        let both_dirs = is_dir(&entry.ours) && is_dir(&entry.theirs);
        let takes_theirs = match self.compare(&entry, both_dirs)? {
            Outcome::Stays => false,
            Outcome::BecomesTheirs => true,
            Outcome::Conflict => {
                self.merge.conflicts.push(MergeConflict {
                    path: printable_or_root(path),
                    ours: classify(&entry.base, &entry.ours),
                    theirs: classify(&entry.base, &entry.theirs),
                });
                self.prefer == Some(MergeSide::Theirs)
            }
        };
        if takes_theirs {
            self.merge.edits.push(Edit::new(path, &entry));
        }
        let children = |entry: Option<VisibleEntry>| entry.map(|e| e.children).unwrap_or_default();
        let nodes = Versions {
            base: children(entry.base),
            ours: children(entry.ours),
            theirs: children(entry.theirs),
        };
        Ok(if both_dirs {
            let may_differ = nodes.theirs != nodes.base && nodes.theirs != nodes.ours;
            may_differ.then_some(nodes)
        } else {
            // Nothing is left of the other versions: each entry of a new directory is new.
            takes_theirs.then(|| Versions {
                theirs: nodes.theirs,
                ..Versions::default()
            })
        })
    }

    /// Compares the versions of an entry; `shallow` leaves out the children of directories.
    fn compare(&mut self, entry: &EntryVersions, shallow: bool) -> Result<Outcome, E> {
        let Versions { base, ours, theirs } = entry;
        Ok(if only_theirs_has_new_time(entry) {
            Outcome::BecomesTheirs
        } else if self.are_alike(base, theirs, shallow)? || self.are_alike(ours, theirs, shallow)? {
            Outcome::Stays
        } else if self.are_alike(base, ours, shallow)? && !(is_socket(ours) && is_socket(theirs)) {
            Outcome::BecomesTheirs
        } else {
            Outcome::Conflict
        })
    }

    /// Tells whether two versions of an entry are the same, but for modification times and links.
    fn are_alike(
        &mut self,
        one: &Option<VisibleEntry>,
        other: &Option<VisibleEntry>,
        shallow: bool,
    ) -> Result<bool, E> {
        let (Some(one), Some(other)) = (one, other) else {
            return Ok(one.is_none() && other.is_none());
        };
        if shallow || !one.resembles(other) {
            return Ok(one.resembles(other));
        }
        let mut pairs = vec![(one.children.clone(), other.children.clone())];
        while let Some((one, other)) = pairs.pop() {
            if one == other {
                continue;
            }
            let (one, other) = (one.list(&mut self.load)?, other.list(&mut self.load)?);
            if !one.keys().eq(other.keys()) {
                return Ok(false);
            }
            for (one, other) in one.into_values().zip(other.into_values()) {
                if !one.resembles(&other) {
                    return Ok(false);
                }
                pairs.push((one.children, other.children));
            }
        }
        Ok(true)
    }

    fn list(&mut self, dirs: &Versions<LayeredDir>) -> Result<Versions<Entries>, E> {
        Ok(Versions {
            base: dirs.base.list(&mut self.load)?,
            ours: dirs.ours.list(&mut self.load)?,
            theirs: dirs.theirs.list(&mut self.load)?,
        })
    }

    /// Finds files that stay in `ours` and to which the edits add hard links.
    fn find_kept_links(&mut self, ours: Entries, theirs: Entries) -> Result<(), E> {
        let linked = self.merge.edits.iter();
        let linked = linked.filter_map(|e| Some((e.action.link_group()?, e.path.clone())));
        let (mut wanted, replaced): (BTreeSet<u64>, BTreeSet<Vec<u8>>) = linked.unzip();
        let mut dirs = vec![(Vec::new(), ours, theirs)];
        while let Some((dir, ours, theirs)) = dirs.pop() {
            for (name, theirs) in theirs {
                let Some(ours) = ours.get(&name).filter(|_| !wanted.is_empty()) else {
                    continue;
                };
                let path = join(&dir, &name);
                if theirs.is_dir() && theirs.children.has_upper() {
                    let ours = ours.children.list(&mut self.load)?;
                    dirs.push((path, ours, theirs.children.list(&mut self.load)?));
                } else if let Kind::File { link_group, .. } = theirs.kind
                    && let Some(group) = link_group.filter(|group| wanted.contains(group))
                    && same_content(&ours.kind, &theirs.kind)
                    && !replaced.contains(&path)
                {
                    wanted.remove(&group);
                    self.merge.kept_links.insert(group, path);
                }
            }
        }
        Ok(())
    }
}

impl Edit {
    /// Builds the edit that makes `ours` the same as `theirs`.
    fn new(path: &[u8], entry: &EntryVersions) -> Self {
        let Versions { ours, theirs, .. } = entry;
        let action = match (ours, theirs) {
            (_, None) => EditAction::Remove,
            (Some(ours), Some(theirs))
                if same_content(&ours.kind, &theirs.kind) && theirs.can_be_opened() =>
            {
                EditAction::SetMeta(theirs.meta.clone())
            }
            (_, Some(theirs)) => EditAction::Put {
                meta: theirs.meta.clone(),
                kind: theirs.kind.clone(),
            },
        };
        let bytes = |entry: &Option<VisibleEntry>| entry.as_ref().map_or(0, |e| size(&e.kind));
        let change = PathChange {
            path: printable_or_root(path),
            change: classify(ours, theirs),
            bytes_before: bytes(ours),
            bytes_after: bytes(theirs),
        };
        Self {
            path: path.to_vec(),
            action,
            change,
        }
    }
}

impl EditAction {
    fn link_group(&self) -> Option<u64> {
        match self {
            EditAction::Put {
                kind: Kind::File { link_group, .. },
                ..
            } => *link_group,
            _ => None,
        }
    }
}

fn classify(before: &Option<VisibleEntry>, after: &Option<VisibleEntry>) -> ChangeKind {
    match (before, after) {
        (None, _) => ChangeKind::Added,
        (_, None) => ChangeKind::Removed,
        (Some(before), Some(after)) if !same_content(&before.kind, &after.kind) => {
            ChangeKind::Modified
        }
        // The change is in the directory's entries.
        (Some(before), Some(after)) if after.is_dir() && before.resembles(after) => {
            ChangeKind::Modified
        }
        _ => ChangeKind::Metadata,
    }
}
