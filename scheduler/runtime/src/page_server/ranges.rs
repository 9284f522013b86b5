//! Runs of pages by their address, for the ledger of an address space.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Range;

/// Pages that follow one another in memory and in their stored image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Run {
    pub(crate) address: u64,
    /// In bytes.
    pub(crate) len: u64,
    /// The position in the stored image.
    pub(crate) offset: u64,
}

impl Run {
    /// Returns a run of which only the addresses matter.
    pub(crate) fn of_range(range: &Range<u64>) -> Self {
        Self {
            address: range.start,
            len: range.end - range.start,
            offset: 0,
        }
    }

    pub(crate) fn range(&self) -> Range<u64> {
        self.address..self.address + self.len
    }

    /// Returns the part within `range`, which must overlap the run.
    fn clip(&self, range: &Range<u64>) -> Self {
        let address = self.address.max(range.start);
        Self {
            address,
            len: self.range().end.min(range.end) - address,
            offset: self.offset + (address - self.address),
        }
    }
}

pub(crate) fn overlap(one: &Range<u64>, other: &Range<u64>) -> bool {
    one.start.max(other.start) < one.end.min(other.end)
}

/// Runs that do not overlap.
#[derive(Debug, Clone, Default)]
pub(crate) struct Runs(BTreeMap<u64, Run>);

impl Runs {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Run> {
        self.0.values().copied()
    }

    fn find_whole(&self, range: Range<u64>) -> impl Iterator<Item = Run> {
        let before = self.0.range(..range.start).next_back();
        let all = before.into_iter().chain(self.0.range(range.clone()));
        all.map(|(_, run)| *run)
            .filter(move |run| overlap(&run.range(), &range))
    }

    /// Returns the parts of runs within `range`, in order.
    pub(crate) fn find(&self, range: Range<u64>) -> impl Iterator<Item = Run> {
        self.find_whole(range.clone())
            .map(move |run| run.clip(&range))
    }

    pub(crate) fn overlaps(&self, range: &Range<u64>) -> bool {
        self.find_whole(range.clone()).next().is_some()
    }

    /// Removes the parts of runs within `range`, and returns them.
    pub(crate) fn take(&mut self, range: &Range<u64>) -> Vec<Run> {
        let hit: Vec<Run> = self.find_whole(range.clone()).collect();
        for run in &hit {
            self.0.remove(&run.address);
            for outside in [0..range.start, range.end..u64::MAX] {
                if overlap(&run.range(), &outside) {
                    let rest = run.clip(&outside);
                    self.0.insert(rest.address, rest);
                }
            }
        }
        hit.iter().map(|run| run.clip(range)).collect()
    }

    /// Adds a run in place of whatever had its addresses.
    pub(crate) fn insert(&mut self, run: Run) {
        self.take(&run.range());
        self.0.insert(run.address, run);
    }
}

impl FromIterator<Run> for Runs {
    fn from_iter<I: IntoIterator<Item = Run>>(runs: I) -> Self {
        let mut this = Self::default();
        runs.into_iter().for_each(|run| this.insert(run));
        this
    }
}
