//! A read list in its stored form, and the rules by which it grows and is split into batches.

use std::collections::HashSet;

use serde::{Deserialize, Serialize};
use tidepool_proto::TreeId;
use tidepool_store_backup::READ_LIST_ROWS;

/// A full list learns nothing more, so each list begins anew after a week.
const LIFETIME_MS: u64 = 7 * 24 * 3600 * 1000;
/// The most parts that hosts fetch ahead for one tree, in bytes.
const MAX_BYTES: u64 = 256 << 20;
/// Of 50,000 images, two thirds have a row of their own.
const IMAGE_ROWS: u32 = 1 << 17;
const BATCH_BYTES: u64 = 4 << 20;
const BATCH_PARTS: usize = 128;

/// The kind of tree that a list belongs to. The kind decides the meaning of the list's numbers.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Subject {
    /// The parts are positions among the contents of an image.
    Image,
    /// The parts are the pieces of a served image.
    ServedImage,
    /// The parts are the pieces of a served disk.
    Disk,
    /// The parts are positions among the packs that a lazy restore leaves out.
    Memory,
}

impl Subject {
    pub(super) fn label(self) -> &'static str {
        match self {
            Self::Image | Self::ServedImage => "image",
            Self::Disk => "disk",
            Self::Memory => "memory",
        }
    }

    pub(super) fn max_parts(self) -> usize {
        match self {
            Self::Image | Self::ServedImage => 2048,
            Self::Disk => 8192,
            Self::Memory => 64,
        }
    }

    /// Trees share a fixed number of rows, so that no list ever has to be removed.
    pub(super) fn name_row(self, tree: TreeId) -> String {
        let (kind, rows) = match self {
            Self::Image => (self.label(), IMAGE_ROWS),
            Self::ServedImage => ("served-image", IMAGE_ROWS),
            Self::Disk | Self::Memory => (self.label(), 256),
        };
        let row = u32::from_le_bytes([tree.0[0], tree.0[1], tree.0[2], 0]) % rows;
        format!("{READ_LIST_ROWS}{kind}/{row:04}")
    }
}

/// The parts of a tree that programs have waited for, in the order of their first reads.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct ReadList {
    #[serde(with = "hex::serde")]
    tree: [u8; 32],
    began_ms: u64,
    parts: Vec<u64>,
}

impl ReadList {
    /// Returns no parts if the list belongs to another tree, or has expired.
    pub(super) fn list_parts(&self, tree: TreeId, now_ms: u64) -> &[u64] {
        if self.tree == tree.0 && now_ms.abs_diff(self.began_ms) < LIFETIME_MS {
            &self.parts
        } else {
            &[]
        }
    }

    /// Appends the parts that the list lacks, until it has `most`.
    pub(super) fn add_parts(&mut self, tree: TreeId, now_ms: u64, parts: &[u64], most: usize) {
        if self.list_parts(tree, now_ms).is_empty() {
            (self.tree, self.began_ms, self.parts) = (tree.0, now_ms, Vec::new());
        }
        let mut known: HashSet<u64> = self.parts.iter().copied().collect();
        let new = parts.iter().filter(|part| known.insert(**part));
        self.parts.extend(new);
        self.parts.truncate(most);
    }
}

/// Splits parts into batches, each of them sorted. `measure` returns the bytes of a part, or `None`
/// if the tree has no such part.
pub(super) fn split_into_batches(
    parts: &[u64],
    measure: impl Fn(u64) -> Option<u64>,
) -> Vec<Vec<u64>> {
    let (mut batches, mut batch_bytes, mut left) = (Vec::<Vec<u64>>::new(), 0, MAX_BYTES);
    for part in parts {
        let Some(bytes) = measure(*part).filter(|bytes| *bytes <= left) else {
            continue;
        };
        left -= bytes;
        batch_bytes += bytes;
        match batches.last_mut() {
            Some(last) if batch_bytes <= BATCH_BYTES && last.len() < BATCH_PARTS => {
                last.push(*part)
            }
            _ => {
                batches.push(vec![*part]);
                batch_bytes = bytes;
            }
        }
    }
    batches.iter_mut().for_each(|batch| batch.sort_unstable());
    batches
}

#[cfg(test)]
mod tests {
    use super::*;

    const TREE: TreeId = TreeId([1; 32]);
    const OTHER: TreeId = TreeId([2; 32]);

    #[test]
    fn list_keeps_the_order_of_first_reads_up_to_its_limit() {
        let mut list = ReadList::default();
        list.add_parts(TREE, 1, &[7, 3, 7], 4);
        list.add_parts(TREE, 2, &[3, 9, 1, 5], 4);
        assert_eq!(list.list_parts(TREE, 3), [7, 3, 9, 1]);
    }

    #[test]
    fn expired_list_or_list_of_another_tree_begins_anew() {
        for (tree, now_ms) in [(OTHER, 0), (TREE, LIFETIME_MS)] {
            let mut list = ReadList::default();
            list.add_parts(TREE, 0, &[7], 4);
            assert!(list.list_parts(tree, now_ms).is_empty());
            list.add_parts(tree, now_ms, &[8], 4);
            assert_eq!(list.list_parts(tree, now_ms), [8]);
        }
    }

    #[test]
    fn batches_are_bounded_and_leave_out_unknown_and_huge_parts() {
        let mib = [1, 3, 9, 250, 1u64];
        let measure = |part: u64| mib.get(part as usize).map(|mib| mib << 20);
        let batches = split_into_batches(&[1, 0, u64::MAX, 2, 3, 4], measure);
        assert_eq!(batches, [vec![0, 1], vec![2], vec![4]]);
        let tiny = split_into_batches(&Vec::from_iter(0..130), |_| Some(1));
        assert_eq!(Vec::from_iter(tiny.iter().map(Vec::len)), [128, 2]);
    }
}
