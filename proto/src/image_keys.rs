//! The images that a host has on its disk. Each report of the host carries one short range of
//! them, and the store puts the ranges together. See `docs/design/87-placement.md`.

use std::collections::BTreeSet;

use crate::TreeId;
pub use crate::messages::ImageRange;

/// The most keys of one range.
pub const MAX_RANGE_KEYS: usize = 64;
/// Further images count as absent.
const MAX_KEYS: usize = 1 << 16;

/// Derives the short name of an image in reports and demands. It is never 0.
pub fn derive_image_key(image: TreeId) -> u32 {
    u32::from_be_bytes(*image.0.first_chunk().expect("an id has 32 bytes")).max(1)
}

/// The keys of the images of one host.
#[derive(Debug, Default)]
pub struct ImageKeys {
    keys: BTreeSet<u32>,
    /// The start of the next range.
    next: u32,
}

impl ImageKeys {
    pub fn contains(&self, key: u32) -> bool {
        self.keys.contains(&key)
    }

    pub fn insert(&mut self, key: u32) {
        if key != 0 && self.keys.len() < MAX_KEYS {
            self.keys.insert(key);
        }
    }

    pub fn remove(&mut self, key: u32) {
        self.keys.remove(&key);
    }

    /// Returns the range that follows the last one. After the highest key, the ranges begin anew.
    pub fn take_next_range(&mut self) -> ImageRange {
        let first = self.next;
        let mut rest = self.keys.range(first..).copied();
        let keys = rest.by_ref().take(MAX_RANGE_KEYS).collect();
        let last = rest.next().map_or(u32::MAX, |following| following - 1);
        self.next = last.wrapping_add(1);
        ImageRange { first, last, keys }
    }

    /// Replaces the keys within a range by those that it names.
    pub fn accept_range(&mut self, range: &ImageRange) {
        let span = range.first..=range.last;
        if span.is_empty() {
            return;
        }
        for key in Vec::from_iter(self.keys.range(span.clone()).copied()) {
            self.remove(key);
        }
        let named = range.keys.iter().take(MAX_RANGE_KEYS);
        for key in named.filter(|key| span.contains(*key)) {
            self.insert(*key);
        }
    }
}
