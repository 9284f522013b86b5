//! The pages that an address space has not got yet, and how its changes move and drop them. Pure.
//!
//! The kernel reports a change after it has made it, so the reports of two threads can come in the
//! wrong order. The ledger puts the usual cases right and refuses to guess in the others: see
//! `docs/design/58-lazy-memory.md`.

use super::ranges::{Run, Runs, overlap};
use crate::userfault::Change;
use std::ops::Range;

/// The order of changes is unknown, and the content of pages depends on it.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("threads changed the mapping at {0:#x} in an order that is not known")]
pub(super) struct UnknownOrder(u64);

/// The pages of a move, with their new addresses.
#[derive(Debug, Clone)]
struct Arrival {
    target: Range<u64>,
    owed: Vec<Run>,
}

#[derive(Debug, Default)]
pub(super) struct Ledger {
    owed: Runs,
    /// The pages that were placed since the last listing. A dump can name those still unwritten.
    placed: Runs,
    /// Addresses that are registered for sure. Growth sends no report, so there may be more.
    mapped: Runs,
    /// The targets of moves, for the tracking of writes.
    moved_to: Runs,
    recent: RecentChanges,
}

/// The possible subject of a report that is still on its way.
#[derive(Debug, Clone, Default)]
struct RecentChanges {
    /// The kernel reports the source of each move as unmapped too, maybe after it is used again.
    sources: Vec<Range<u64>>,
    /// The targets of moves of owed pages.
    targets: Vec<Range<u64>>,
    /// Moves onto addresses whose old mapping has not been reported as gone.
    early: Vec<Arrival>,
    /// Their targets, each with whether a report has concerned it since.
    contested: Vec<(Range<u64>, bool)>,
    /// Moved pages that were taken away by a report which may be older than their move.
    doubts: Vec<Range<u64>>,
}

impl Ledger {
    pub(super) fn new(areas: &[Range<u64>], owed: &[Run]) -> Self {
        Self {
            owed: owed.iter().copied().collect(),
            mapped: areas.iter().map(Run::of_range).collect(),
            ..Self::default()
        }
    }

    /// Returns the owed pages. They are exact only if the ledger [is settled](Self::is_settled).
    pub(super) fn owed(&self) -> &Runs {
        &self.owed
    }

    pub(super) fn mark_placed(&mut self, range: &Range<u64>) {
        for run in self.owed.take(range) {
            self.placed.insert(run);
        }
    }

    /// Drops pages whose content is no longer the server's concern.
    pub(super) fn forget_pages(&mut self, range: &Range<u64>) {
        self.owed.take(range);
        self.placed.take(range);
    }

    /// Returns the owed pages, and those that were placed since the last call.
    pub(super) fn take_listing(&mut self) -> Runs {
        let mut listed = std::mem::take(&mut self.placed);
        self.owed.iter().for_each(|run| listed.insert(run));
        listed
    }

    /// Drops an area that a forked child does not have.
    pub(super) fn forget_area(&mut self, range: &Range<u64>) {
        self.forget_pages(range);
        self.mapped.take(range);
    }

    pub(super) fn take_moved_to(&mut self) -> Runs {
        std::mem::take(&mut self.moved_to)
    }

    /// Returns the ledger of a forked child, which gets no further report of the parent's threads.
    pub(super) fn fork(&self) -> Self {
        let mut child = Self {
            owed: self.owed.clone(),
            mapped: self.mapped.clone(),
            recent: self.recent.clone(),
            ..Self::default()
        };
        child.settle();
        child
    }

    pub(super) fn apply(&mut self, change: Change) -> Result<(), UnknownOrder> {
        match change {
            Change::Emptied(range) => {
                self.count_report(&range)?;
                self.forget_pages(&range);
            }
            Change::Unmapped(range) => self.apply_unmap(&range)?,
            Change::Moved { from, to } => self.apply_move(from, to)?,
        }
        for arrival in std::mem::take(&mut self.recent.early) {
            if self.mapped.overlaps(&arrival.target) {
                self.recent.early.push(arrival);
            } else {
                self.land(arrival);
            }
        }
        Ok(())
    }

    fn apply_unmap(&mut self, range: &Range<u64>) -> Result<(), UnknownOrder> {
        if let Some(index) = self.recent.sources.iter().position(|own| own == range) {
            self.recent.sources.swap_remove(index);
            return Ok(());
        }
        self.count_report(range)?;
        // A range that begins inside a target is the shrinking of that very mapping.
        self.note_doubts(range, |target| range.start <= target.start);
        self.forget_area(range);
        Ok(())
    }

    fn apply_move(&mut self, from: Range<u64>, to: u64) -> Result<(), UnknownOrder> {
        let target = to..to + (from.end - from.start);
        self.count_report(&from)?;
        if self.recent.doubts.iter().any(|doubt| overlap(doubt, &from)) {
            return Err(UnknownOrder(from.start));
        }
        // The kernel found the target free, so pages there were really gone.
        self.recent.doubts.retain(|doubt| !overlap(doubt, &target));
        self.note_doubts(&from, |target| from.start < target.start);
        self.mapped.take(&from);
        self.placed.take(&from);
        self.placed.take(&target);
        let shift = |run: Run| Run {
            address: run.address - from.start + to,
            ..run
        };
        let owed: Vec<Run> = self.owed.take(&from).into_iter().map(shift).collect();
        self.recent.sources.push(from);
        self.moved_to.insert(Run::of_range(&target));
        let matters = !owed.is_empty() || self.owed.overlaps(&target);
        if matters && self.mapped.overlaps(&target) {
            self.recent.contested.push((target.clone(), false));
            self.recent.early.push(Arrival { target, owed });
        } else {
            self.land(Arrival { target, owed });
        }
        Ok(())
    }

    /// The first report on a contested range is the late one. With two, either may be.
    fn count_report(&mut self, range: &Range<u64>) -> Result<(), UnknownOrder> {
        for (target, was_reported) in &mut self.recent.contested {
            if overlap(target, range) && std::mem::replace(was_reported, true) {
                return Err(UnknownOrder(target.start));
            }
        }
        Ok(())
    }

    fn note_doubts(&mut self, range: &Range<u64>, may_be_late: impl Fn(&Range<u64>) -> bool) {
        for target in self.recent.targets.iter().filter(|t| may_be_late(t)) {
            let common = range.start.max(target.start)..range.end.min(target.end);
            if !common.is_empty() && self.owed.overlaps(&common) {
                self.recent.doubts.push(common);
            }
        }
    }

    fn land(&mut self, Arrival { target, owed }: Arrival) {
        self.owed.take(&target);
        self.mapped.insert(Run::of_range(&target));
        if !owed.is_empty() {
            self.recent.targets.push(target);
        }
        owed.into_iter().for_each(|run| self.owed.insert(run));
    }

    pub(super) fn is_settled(&self) -> bool {
        let recent = &self.recent;
        recent.sources.is_empty() && recent.targets.is_empty() && recent.contested.is_empty()
    }

    /// Lists the ranges that must be unmapped if the reports came in order.
    pub(super) fn list_doubts(&self) -> &[Range<u64>] {
        &self.recent.doubts
    }

    /// Notes that no report is on its way.
    pub(super) fn settle(&mut self) {
        for arrival in std::mem::take(&mut self.recent.early) {
            self.land(arrival);
        }
        self.recent = RecentChanges::default();
    }
}

impl UnknownOrder {
    pub(super) fn at(address: u64) -> Self {
        Self(address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two areas, whose pages are stored at 0 and at 10.
    fn build_ledger() -> Ledger {
        let run = |address, offset| Run {
            address,
            len: 10,
            offset,
        };
        Ledger::new(&[100..110, 200..210], &[run(100, 0), run(200, 10)])
    }

    fn moved(from: u64, to: u64) -> Change {
        let from = from..from + 10;
        Change::Moved { from, to }
    }

    /// Returns the address, length and offset of each owed run.
    fn apply(changes: &[Change]) -> Result<Vec<[u64; 3]>, UnknownOrder> {
        let mut ledger = build_ledger();
        changes.iter().try_for_each(|c| ledger.apply(c.clone()))?;
        ledger.settle();
        let owed = ledger.owed().iter();
        Ok(owed.map(|run| [run.address, run.len, run.offset]).collect())
    }

    #[test]
    fn emptied_and_unmapped_pages_are_no_longer_owed() {
        let owed = apply(&[Change::Emptied(102..104), Change::Unmapped(108..205)]);
        assert_eq!(owed, Ok(vec![[100, 2, 0], [104, 4, 4], [205, 5, 15]]));
    }

    #[test]
    fn late_unmap_of_the_source_of_a_move_spares_what_was_moved_there() {
        let [first, second] = [100..110, 200..210].map(Change::Unmapped);
        let owed = apply(&[moved(100, 300), moved(200, 100), second, first]);
        assert_eq!(owed, Ok(vec![[100, 10, 10], [300, 10, 0]]));
    }

    #[test]
    fn move_onto_a_mapping_waits_for_the_report_of_its_end() {
        let owed = apply(&[moved(200, 100), Change::Unmapped(100..110)]);
        assert_eq!(owed, Ok(vec![[100, 10, 10]]));
        let owed = apply(&[moved(200, 100), moved(100, 300)]);
        assert_eq!(owed, Ok(vec![[100, 10, 10], [300, 10, 0]]));
    }

    #[test]
    fn two_reports_of_which_either_may_be_the_late_one_are_refused() {
        let changes = [moved(200, 100), Change::Unmapped(100..110), moved(100, 300)];
        assert_eq!(apply(&changes), Err(UnknownOrder(100)));
    }

    #[test]
    fn unmap_that_may_be_older_than_a_move_into_its_grown_part_is_doubted() {
        let mut ledger = build_ledger();
        ledger.apply(moved(200, 110)).unwrap();
        ledger.apply(Change::Unmapped(115..120)).unwrap();
        assert!(ledger.list_doubts().is_empty(), "the new area shrank");
        ledger.apply(Change::Unmapped(100..130)).unwrap();
        assert_eq!(ledger.list_doubts().first(), Some(&(110..120)));
    }
}
