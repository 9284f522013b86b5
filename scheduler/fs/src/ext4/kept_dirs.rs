//! Takes unchanged directories of plain files over from a known index, for `loader.rs`. Their files
//! are not visited: each visit misses the CPU's caches.

use std::ops::RangeInclusive;

use rustc_hash::FxHashSet;

use crate::index::{Child, DirId, TreeIndex};

/// Begins an index that has only the places of the files in the `kept` directories. Returns `None`
/// unless each of those has a `possible` number of its own.
pub(super) fn keep_places(
    known: &TreeIndex,
    kept: &FxHashSet<DirId>,
    possible: &RangeInclusive<u64>,
) -> Option<TreeIndex> {
    let dirs = kept.iter().filter_map(|id| known.dirs.get(id));
    let files: u64 = dirs.map(|dir| dir.files).sum();
    let (mut index, keeps_most) = (known.begin_successor(), files >= known.files / 2);
    if keeps_most {
        index.places = known.places.clone();
    }
    let dirs = known.iter_changed_dirs(None);
    for (id, dir) in dirs.filter(|(id, _)| kept.contains(id) != keeps_most) {
        for (name, child) in dir.children.iter() {
            match child {
                Child::Leaf(leaf) if leaf.is_whiteout() => {}
                Child::Leaf(leaf) if keeps_most => drop(index.places.remove(leaf.ino)),
                Child::Leaf(leaf) => index.places.add_place(leaf.ino, (id, name.clone())),
                Child::Dir(_) => {}
            }
        }
    }
    let numbers = index.places.iter_unshared(None);
    let usable = numbers.filter(|(ino, _)| possible.contains(ino)).count();
    (usable as u64 == files).then_some(index)
}
