//! Finds the unchanged parts of a file from its places on the disk, and from the disk's writes.

use std::ops::Range;

use crate::chunking::BLOCK;

/// Whole blocks of a file that lie together on the disk. All fields are in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Extent {
    pub logical: u64,
    pub physical: u64,
    pub len: u64,
}

impl Extent {
    fn physical_end(&self) -> u64 {
        self.physical + self.len
    }

    /// Returns its part within a range of the disk, if it has one.
    fn clip(&self, physical: Range<u64>) -> Option<Self> {
        let start = physical.start.max(self.physical);
        let end = physical.end.min(self.physical_end());
        (start < end).then(|| Self {
            logical: self.logical + (start - self.physical),
            physical: start,
            len: end - start,
        })
    }
}

/// Bytes that two versions have in common, with their offset in each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SharedRun {
    pub(super) new: u64,
    pub(super) old: u64,
    pub(super) len: u64,
}

/// Returns the old offsets of the shared bytes from the new offset `at` on.
pub(super) fn find_shared(runs: &[SharedRun], at: u64) -> Option<Range<u64>> {
    let run = runs.get(runs.partition_point(|run| run.new + run.len <= at))?;
    Some(run.old + at.checked_sub(run.new)?..run.old + run.len)
}

pub(super) fn round_down(offset: u64) -> u64 {
    offset - offset % BLOCK as u64
}

/// The places of one version of a file.
#[derive(Debug, Clone)]
pub struct BlockMap {
    pub(super) size: u64,
    /// In the order of the file. All else reads as zeros.
    extents: Vec<Extent>,
    /// Their parts that still hold this version, in the order of the disk. The incomplete last
    /// block is never among them.
    intact: Vec<Extent>,
}

impl BlockMap {
    /// Takes the extents in the order of the file. `None` if they are not whole blocks.
    pub fn new(size: u64, extents: Vec<Extent>) -> Option<Self> {
        let is_aligned = |e: &Extent| (e.logical | e.physical | e.len).is_multiple_of(BLOCK as u64);
        let is_ordered = extents.is_sorted_by(|a, b| a.logical + a.len <= b.logical);
        let before_end =
            |e: &Extent| e.clip(0..e.physical + round_down(size).saturating_sub(e.logical));
        let mut intact: Vec<Extent> = extents.iter().filter_map(before_end).collect();
        intact.sort_unstable_by_key(|extent| extent.physical);
        (is_ordered && extents.iter().all(is_aligned)).then_some(Self {
            size,
            extents,
            intact,
        })
    }

    /// Takes note of written bytes of the disk, as sorted, separate ranges.
    pub fn note_writes(&mut self, writes: &[Range<u64>]) {
        let find_hits = |extent: Extent| {
            let first = writes.partition_point(|write| write.end <= extent.physical);
            (writes[first..].iter()).take_while(move |write| write.start < extent.physical_end())
        };
        if self.intact.iter().all(|e| find_hits(*e).next().is_none()) {
            return;
        }
        for extent in std::mem::take(&mut self.intact) {
            let mut from = 0;
            for write in find_hits(extent) {
                let before = extent.clip(from..round_down(write.start));
                self.intact.extend(before);
                from = write.end.next_multiple_of(BLOCK as u64);
            }
            self.intact.extend(extent.clip(from..u64::MAX));
        }
    }

    /// Returns the first offset from `at` on that lies in no hole, or the size.
    pub(super) fn skip_hole(&self, at: u64) -> u64 {
        let next = self.extents.partition_point(|e| e.logical + e.len <= at);
        let data = self.extents.get(next).map(|e| e.logical.max(at));
        data.unwrap_or(self.size).min(self.size)
    }

    /// Lists the whole blocks that this version has in common with an earlier one, in order.
    pub(super) fn list_shared_runs(&self, old: &Self) -> Vec<SharedRun> {
        let mut runs = Vec::new();
        for now in &self.intact {
            let first = (old.intact).partition_point(|e| e.physical_end() <= now.physical);
            let parts = old.intact[first..].iter();
            let parts = parts.map_while(|e| e.clip(now.physical..now.physical_end()));
            runs.extend(parts.map(|part| SharedRun {
                new: now.logical + (part.physical - now.physical),
                old: part.logical,
                len: part.len,
            }));
        }
        runs.sort_unstable_by_key(|run| run.new);
        // A run goes on over a hole that both versions have.
        runs.dedup_by(|next, run| {
            let distance = next.new - run.new;
            let continues = next.old == run.old + distance
                && self.skip_hole(run.new + run.len) == next.new
                && old.skip_hole(run.old + run.len) == next.old;
            if continues {
                run.len = distance + next.len;
            }
            continues
        });
        runs
    }
}
