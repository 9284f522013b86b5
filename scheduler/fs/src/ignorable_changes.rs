//! Tells whether the changes between two captures of a directory are worth a checkpoint.
//!
//! Changes of paths that the caller ignores are not worth one by themselves. The next checkpoint
//! made for another reason still contains them. See `docs/design/52-capture-policy.md`.
//!
//! The host daemon asks after it has captured the files of a turn.

use std::collections::BTreeSet;
use std::sync::Arc;

use tidepool_scheduler_core::diff::printable;

use crate::index::{Child, Leaf, TreeIndex, join};

/// Changes that are not worth a checkpoint.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct IgnorableChanges {
    /// A sample of the ignored paths that changed. An added or removed directory stands for
    /// everything in it.
    pub ignored: Vec<String>,
    pub ignored_total: u64,
}

const MAX_SAMPLES: usize = 8;

/// Compares two captures of a directory.
///
/// Returns `None` if any change is, or may be, worth a checkpoint. Without any change, the result
/// is empty. `ignores` is called with a path relative to the root, and whether it is a directory.
pub fn find_ignorable_changes(
    before: &TreeIndex,
    after: &TreeIndex,
    ignores: &dyn Fn(&[u8], bool) -> bool,
) -> Option<IgnorableChanges> {
    let mut classifier = ChangeClassifier {
        ignores,
        changes: IgnorableChanges::default(),
    };
    let old_root = before.dirs.get(&before.root)?;
    let new_root = after.dirs.get(&after.root)?;
    // A directory's mtime changes with its entries, which are compared themselves.
    if !old_root.meta.equals_except_mtime(&new_root.meta) || new_root.is_touched_since(old_root) {
        return None;
    }
    let mut queue = vec![(old_root, new_root, Vec::new())];
    while let Some((old_dir, new_dir, path)) = queue.pop() {
        if Arc::ptr_eq(old_dir, new_dir) || old_dir.node == new_dir.node {
            continue;
        }
        let names = old_dir.children.keys().chain(new_dir.children.keys());
        for name in names.collect::<BTreeSet<_>>() {
            let at = join(&path, name);
            match (old_dir.children.get(name), new_dir.children.get(name)) {
                (Some(Child::Dir(old)), Some(Child::Dir(new))) => {
                    let (old, new) = (before.dirs.get(old)?, after.dirs.get(new)?);
                    if !old.meta.equals_except_mtime(&new.meta) || new.is_touched_since(old) {
                        classifier.ignore(&at, &[true])?;
                    }
                    queue.push((old, new, at));
                }
                (Some(Child::Leaf(old)), Some(Child::Leaf(new))) => {
                    classifier.compare_leaves(old, new, &at)?;
                }
                // An added or removed directory is worth a checkpoint unless it is ignored itself,
                // whatever is in it.
                (old, new) => {
                    let kinds = [old, new].into_iter().flatten();
                    let are_dirs: Vec<bool> = kinds.map(|c| matches!(c, Child::Dir(_))).collect();
                    classifier.ignore(&at, &are_dirs)?;
                }
            }
        }
    }
    Some(classifier.changes)
}

/// Collects ignorable changes. Its methods return `None` for a change that is worth a checkpoint.
struct ChangeClassifier<'a> {
    ignores: &'a dyn Fn(&[u8], bool) -> bool,
    changes: IgnorableChanges,
}

impl ChangeClassifier<'_> {
    /// Records the change of an ignored path. `are_dirs` tells whether the path is a directory,
    /// before and after the change; the path must be ignored in each case.
    fn ignore(&mut self, path: &[u8], are_dirs: &[bool]) -> Option<()> {
        if !are_dirs.iter().all(|is_dir| (self.ignores)(path, *is_dir)) {
            return None;
        }
        if self.changes.ignored.len() < MAX_SAMPLES {
            self.changes.ignored.push(printable(path));
        }
        self.changes.ignored_total += 1;
        Some(())
    }

    fn compare_leaves(&mut self, old: &Arc<Leaf>, new: &Arc<Leaf>, path: &[u8]) -> Option<()> {
        // A new change time alone, as after a `chmod` to the same mode, is no change.
        let timeless =
            |leaf: &Leaf| (leaf.meta.identity.clone()).map(|id| (id.inode, id.origin, id.reserved));
        let is_same =
            || old.meta.equals_except_identity(&new.meta) && timeless(old) == timeless(new);
        if Arc::ptr_eq(old, new) || is_same() && old.kind == new.kind {
            return Some(());
        }
        self.ignore(path, &[false])
    }
}
