//! Which packs a process reads in one go, and when it needs them no more. Pure. `slots.rs` asks it.

use super::job::{LazyMemory, PackSlice};
use std::ops::Range;

/// The pages of a pack that lie farther apart in their image would hold a slot for too long.
const MAX_SPAN_BYTES: u64 = 4 << 20;

#[derive(Clone)]
struct Need {
    /// `None` if several processes have pages in the pack.
    process: Option<usize>,
    /// The offsets in the image of that process.
    span: Range<u64>,
    unplaced_bytes: u64,
}

pub(super) struct PackNeeds(Vec<Option<Need>>);

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Progress {
    /// All pages of the pack are placed.
    pub(super) is_spent: bool,
    /// The last page of the pack is placed.
    pub(super) is_passed: bool,
}

impl PackNeeds {
    pub(super) fn new(lazy: &LazyMemory) -> Self {
        let mut needs: Vec<Option<Need>> = vec![None; lazy.packs.len()];
        for (index, process) in lazy.processes.iter().enumerate() {
            for slice in &process.slices {
                let need = needs[slice.pack as usize].get_or_insert(Need {
                    process: Some(index),
                    span: slice.offset..slice.offset,
                    unplaced_bytes: 0,
                });
                need.process.take_if(|first| *first != index);
                need.span.end = slice.offset + u64::from(slice.len);
                need.unplaced_bytes += u64::from(slice.len);
            }
        }
        Self(needs)
    }

    /// Whether all pages of a pack lie close together in one process.
    pub(super) fn is_compact(&self, pack: u32) -> bool {
        self.0[pack as usize].as_ref().is_some_and(|need| {
            need.process.is_some() && need.span.end - need.span.start <= MAX_SPAN_BYTES
        })
    }

    pub(super) fn is_spent(&self, pack: u32) -> bool {
        (self.0[pack as usize].as_ref()).is_none_or(|need| need.unplaced_bytes == 0)
    }

    /// Counts a part of an image. No part may be counted twice.
    pub(super) fn note_placed(&mut self, placed: PackSlice) -> Progress {
        let Some(need) = &mut self.0[placed.pack as usize] else {
            return Progress::default();
        };
        need.unplaced_bytes = need.unplaced_bytes.saturating_sub(placed.len.into());
        Progress {
            is_spent: need.unplaced_bytes == 0,
            is_passed: placed.offset + u64::from(placed.len) == need.span.end,
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::super::job::LazyProcess;
    use super::*;

    const MIB: u32 = 1 << 20;

    /// Returns the memory of processes with these slices, in 40 packs.
    pub(crate) fn lay_out(processes: &[&[PackSlice]]) -> LazyMemory {
        let describe = |slices: &&[PackSlice]| LazyProcess {
            pid: 1,
            image: 1,
            areas: Vec::new(),
            runs: Vec::new(),
            slices: slices.to_vec(),
        };
        LazyMemory {
            packs: Vec::from_iter((1..=40).map(|n| [n; 32])),
            processes: processes.iter().map(describe).collect(),
        }
    }

    /// Returns a pack at its place in an image of whole packs.
    pub(crate) fn whole(pack: u32) -> PackSlice {
        at(pack, pack)
    }

    fn at(mebibyte: u32, pack: u32) -> PackSlice {
        PackSlice {
            offset: u64::from(mebibyte * MIB),
            len: MIB,
            pack,
            pack_offset: 0,
        }
    }

    #[test]
    fn scattered_shared_and_unused_packs_are_not_compact() {
        let first = [at(0, 0), at(1, 1), at(2, 0), at(3, 2), at(9, 1)];
        let needs = PackNeeds::new(&lay_out(&[&first, &[at(0, 2), at(1, 3)]]));
        let compact = [0, 1, 2, 3, 4].map(|pack| needs.is_compact(pack));
        assert_eq!(compact, [true, false, false, true, false]);
    }

    #[test]
    fn pack_is_spent_only_when_each_of_its_places_has_its_pages() {
        let mut needs = PackNeeds::new(&lay_out(&[&[at(0, 0), at(1, 0)]]));
        let last = needs.note_placed(at(1, 0));
        assert!(last.is_passed && !last.is_spent);
        assert!(needs.note_placed(at(0, 0)).is_spent);
    }
}
