//! A map by inode number that is cheap to clone: clones share its parts until one changes them.
//!
//! `TreeIndex` uses it, because each incremental capture clones the previous index. The id of a
//! directory serves as a key too.

use std::sync::Arc;

use rustc_hash::FxHashMap;

/// The number of groups, and of the parts in each.
const FANOUT: usize = 64;

type Group<V> = [Arc<FxHashMap<u64, V>>; FANOUT];

#[derive(Clone)]
pub(crate) struct InodeMap<V> {
    groups: Vec<Arc<Group<V>>>,
}

/// Returns a key's group and part. Neighbours mostly share a part, since they change together.
fn locate(key: u64) -> (usize, usize) {
    // Mixed, because ext4 gives out its numbers in strides.
    let mixed = ((key / 16).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 52) as usize;
    (mixed / FANOUT, mixed % FANOUT)
}

impl<V: Clone> InodeMap<V> {
    pub(crate) fn new() -> Self {
        let part = Arc::default();
        let group = Arc::new(std::array::from_fn(|_| Arc::clone(&part)));
        let groups = vec![group; FANOUT];
        Self { groups }
    }

    fn part_mut(&mut self, key: u64) -> &mut FxHashMap<u64, V> {
        let (group, part) = locate(key);
        Arc::make_mut(&mut Arc::make_mut(&mut self.groups[group])[part])
    }

    pub(crate) fn get(&self, key: impl Into<u64>) -> Option<&V> {
        let key = key.into();
        let (group, part) = locate(key);
        self.groups[group][part].get(&key)
    }

    pub(crate) fn get_mut(&mut self, key: impl Into<u64>) -> Option<&mut V> {
        let key = key.into();
        self.part_mut(key).get_mut(&key)
    }

    pub(crate) fn insert(&mut self, key: impl Into<u64>, value: V) {
        let key = key.into();
        self.part_mut(key).insert(key, value);
    }

    pub(crate) fn remove(&mut self, key: impl Into<u64>) -> Option<V> {
        let key = key.into();
        self.part_mut(key).remove(&key)
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &V> {
        self.iter_unshared(None).map(|(_, value)| value)
    }

    /// Visits the parts that `other` does not share: all entries that differ, and some more.
    pub(crate) fn iter_unshared<'a>(
        &'a self,
        other: Option<&'a Self>,
    ) -> impl Iterator<Item = (u64, &'a V)> {
        pair_unshared(&self.groups, other.map(|other| &other.groups[..]))
            .flat_map(|(group, other)| pair_unshared(group, other.map(|other| &other[..])))
            .flat_map(|(part, _)| part.iter().map(|(key, value)| (*key, value)))
    }
}

/// Pairs the items of two lists of equal length, and leaves out the shared ones.
fn pair_unshared<'a, T>(
    own: &'a [Arc<T>],
    other: Option<&'a [Arc<T>]>,
) -> impl Iterator<Item = (&'a T, Option<&'a T>)> {
    let pairs = (0..own.len()).map(move |at| (&*own[at], other.map(|other| &*other[at])));
    pairs.filter(|(own, other)| !other.is_some_and(|other| std::ptr::eq(*own, other)))
}
