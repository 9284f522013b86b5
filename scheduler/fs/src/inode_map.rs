//! A map by inode number that is cheap to clone: clones share its parts until one changes them.
//!
//! `TreeIndex` uses it, because each incremental capture clones the previous index.

use std::collections::HashMap;
use std::sync::Arc;

const PARTS: usize = 256;

#[derive(Clone)]
pub(crate) struct InodeMap<V> {
    parts: Vec<Arc<HashMap<u64, V>>>,
}

impl<V: Clone> InodeMap<V> {
    pub(crate) fn new() -> Self {
        Self {
            parts: (0..PARTS).map(|_| Arc::default()).collect(),
        }
    }

    fn part_mut(&mut self, ino: u64) -> &mut HashMap<u64, V> {
        Arc::make_mut(&mut self.parts[ino as usize % PARTS])
    }

    pub(crate) fn get(&self, ino: u64) -> Option<&V> {
        self.parts[ino as usize % PARTS].get(&ino)
    }

    pub(crate) fn insert(&mut self, ino: u64, value: V) {
        self.part_mut(ino).insert(ino, value);
    }

    pub(crate) fn remove(&mut self, ino: u64) {
        self.part_mut(ino).remove(&ino);
    }
}

impl<T: Clone> InodeMap<Vec<T>> {
    /// Adds an item to an inode's list. Returns the list's new length.
    pub(crate) fn push_item(&mut self, ino: u64, item: T) -> usize {
        let items = self.part_mut(ino).entry(ino).or_default();
        items.push(item);
        items.len()
    }

    /// Removes items from an inode's list, and the list once it is empty.
    pub(crate) fn retain_items(&mut self, ino: u64, keep: impl FnMut(&T) -> bool) {
        let part = self.part_mut(ino);
        if let Some(items) = part.get_mut(&ino) {
            items.retain(keep);
            if items.is_empty() {
                part.remove(&ino);
            }
        }
    }
}
