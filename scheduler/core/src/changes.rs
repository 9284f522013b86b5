//! Compares the files that processes see in two checkpoints. The host's `operations/changes.rs`
//! calls it.
//!
//! Unlike [`crate::diff`], it looks through the upper at the image, so an edited file of the image
//! has its old content. A new modification time alone is no change.

use std::collections::{BTreeMap, btree_map};

use tidepool_proto::api::ChangeKind;
use tidepool_proto::api::changes::{ChangedPath, PathKind, PathVersion};
use tidepool_proto::recipe::BlobRef;
use tidepool_proto::tree::{Kind, TreeNode};

use crate::diff::{join, printable, printable_or_root, same_content, size};
use crate::overlay::{Entries, VisibleEntry, overlay_nodes};

/// The root directory of a checkpoint, which is its upper over its image, or an entry below it. The
/// default has no entry at all.
#[derive(Debug, Clone, Default)]
pub struct VisibleRoot(Entries);

impl VisibleRoot {
    /// Takes the root nodes of both trees.
    pub fn new(image: TreeNode, upper: TreeNode) -> Self {
        Self(overlay_nodes(image, upper))
    }

    /// Finds the entry at a path in the form of [`printable`]. It follows no links.
    pub fn find_entry<E>(
        &self,
        path: &str,
        load: impl FnMut(&BlobRef) -> Result<TreeNode, E>,
    ) -> Result<Option<Kind>, E> {
        let found = self.enter(path, load)?;
        Ok(found.and_then(|root| root.kind().cloned()))
    }

    /// Like [`Self::find_entry`], and makes the entry the root.
    pub fn enter<E>(
        &self,
        path: &str,
        mut load: impl FnMut(&BlobRef) -> Result<TreeNode, E>,
    ) -> Result<Option<Self>, E> {
        let mut found = self.0.values().next().cloned();
        for wanted in path.split('/').filter(|name| !matches!(*name, "" | ".")) {
            let Some(dir) = found else { break };
            let mut entries = dir.children.list(&mut load)?.into_iter();
            found = entries.find_map(|(name, entry)| (printable(&name) == wanted).then_some(entry));
        }
        Ok(found.map(|entry| Self(Entries::from([(Vec::new(), entry)]))))
    }

    pub fn kind(&self) -> Option<&Kind> {
        self.0.values().next().map(|entry| &entry.kind)
    }
}

/// Lists at most `limit` changes after the first `skip`, in path order.
///
/// `load` reads the node of a directory's children. Equal directories are never loaded.
pub fn list_changes<E>(
    before: VisibleRoot,
    after: VisibleRoot,
    mut skip: usize,
    limit: usize,
    load: impl FnMut(&BlobRef) -> Result<TreeNode, E>,
) -> Result<Vec<ChangedPath>, E> {
    let mut changes = Vec::new();
    walk_pairs(before, after, load, |path, pair| {
        if changes.len() >= limit {
            return Next::Stop;
        }
        match classify_change(pair) {
            Some(_) if skip > 0 => skip -= 1,
            Some(change) => changes.push(ChangedPath {
                path: printable_or_root(path),
                change,
                before: pair[0].as_ref().map(describe_version),
                after: pair[1].as_ref().map(describe_version),
            }),
            None => {}
        }
        Next::Enter
    })?;
    Ok(changes)
}

/// An entry before and after.
pub(crate) type EntryPair = [Option<VisibleEntry>; 2];

/// The step of a walk after an entry.
#[derive(PartialEq, Eq)]
pub(crate) enum Next {
    /// Goes on with the entry's children, if it has any.
    Enter,
    Skip,
    Stop,
}

/// Visits the entries of both roots in path order, except those within equal directories.
pub(crate) fn walk_pairs<E>(
    before: VisibleRoot,
    after: VisibleRoot,
    mut load: impl FnMut(&BlobRef) -> Result<TreeNode, E>,
    mut visit: impl FnMut(&[u8], &EntryPair) -> Next,
) -> Result<(), E> {
    let mut levels = vec![(Vec::new(), pair_entries(before.0, after.0))];
    while let Some((dir, entries)) = levels.last_mut() {
        let Some((name, pair)) = entries.next() else {
            levels.pop();
            continue;
        };
        let path = join(dir, &name);
        let next = visit(&path, &pair);
        if next == Next::Stop {
            break;
        }
        let [before, after] = pair.map(|entry| entry.map(|e| e.children).unwrap_or_default());
        if next == Next::Enter && before != after {
            let entries = pair_entries(before.list(&mut load)?, after.list(&mut load)?);
            levels.push((path, entries));
        }
    }
    Ok(())
}

fn pair_entries(before: Entries, after: Entries) -> btree_map::IntoIter<Vec<u8>, EntryPair> {
    let mut pairs: BTreeMap<Vec<u8>, EntryPair> = BTreeMap::new();
    for (side, entries) in [before, after].into_iter().enumerate() {
        for (name, entry) in entries {
            pairs.entry(name).or_default()[side] = Some(entry);
        }
    }
    pairs.into_iter()
}

fn classify_change(pair: &EntryPair) -> Option<ChangeKind> {
    match pair {
        [None, None] => None,
        [None, Some(_)] => Some(ChangeKind::Added),
        [Some(_), None] => Some(ChangeKind::Removed),
        [Some(a), Some(b)] if !same_content(&a.kind, &b.kind) => Some(ChangeKind::Modified),
        [Some(a), Some(b)] => (!a.resembles(b)).then_some(ChangeKind::Metadata),
    }
}

fn describe_version(entry: &VisibleEntry) -> PathVersion {
    PathVersion {
        kind: match entry.kind {
            Kind::File { .. } => PathKind::File,
            Kind::Dir { .. } => PathKind::Directory,
            Kind::Symlink { .. } => PathKind::Symlink,
            _ => PathKind::Special,
        },
        bytes: size(&entry.kind),
        mode: entry.meta.mode,
        uid: entry.meta.uid,
        gid: entry.meta.gid,
    }
}
