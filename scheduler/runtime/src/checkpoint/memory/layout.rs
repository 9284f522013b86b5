//! Decides where the content of each page of a process comes from. Pure.

use super::kernel::OwnPages;
use crate::page_server::job::PackSlice;
use std::collections::BTreeMap;
use std::ops::Range;

/// The place of the content of some pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PageSource {
    /// They are read from the process: the next bytes of the file of their image.
    Read,
    /// They are unchanged since the last dump, whose whole `pages-IMAGE.img` has them at `offset`.
    LastDump { image: u32, offset: u64 },
    /// They are stored in the pack of this name.
    Pack { pack: [u8; 32], offset: u32 },
}

/// A part of a whole `pages-N.img`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PagePart {
    /// In bytes.
    pub len: u64,
    pub source: PageSource,
}

/// Adjacent pages with adjacent contents.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Run {
    pub(super) range: Range<u64>,
    pub(super) source: PageSource,
}

/// Pages of a restored process that lie in one stored pack.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StoredRun {
    pub(crate) address: u64,
    pub(crate) len: u64,
    pub(crate) pack: [u8; 32],
    pub(crate) offset: u32,
}

/// Runs by the pid inside.
pub(crate) type ListedPages = BTreeMap<i32, Vec<StoredRun>>;

impl StoredRun {
    /// Converts a slice that has its address as its offset.
    pub(super) fn of_slice(slice: &PackSlice, packs: &[[u8; 32]]) -> Self {
        Self {
            address: slice.offset,
            len: slice.len.into(),
            pack: packs[slice.pack as usize],
            offset: slice.pack_offset,
        }
    }
}

impl PageSource {
    pub(super) fn skip(self, bytes: u64) -> Self {
        match self {
            Self::Read => Self::Read,
            Self::LastDump { image, offset } => Self::LastDump {
                image,
                offset: offset + bytes,
            },
            Self::Pack { pack, offset } => Self::Pack {
                pack,
                offset: offset + bytes as u32,
            },
        }
    }
}

/// The known contents of a process. Each list is sorted, and its runs do not overlap.
#[derive(Clone, Copy)]
pub(super) struct Known<'a> {
    /// The contents of absent pages, and of clean pages that a page server has supplied.
    pub(super) listed: &'a [Run],
    /// The contents of the other clean pages.
    pub(super) last_dump: &'a [Run],
}

/// Lists the pages of an area that belong into a dump, in order.
pub(super) fn plan_area(area: &Range<u64>, own: &[OwnPages], known: Known<'_>) -> Vec<Run> {
    let mut runs = Vec::new();
    let mut next = area.start;
    for pages in own {
        add_known(&mut runs, next..pages.range.start, &[known.listed], None);
        let lists = [known.listed, known.last_dump];
        let lists: &[_] = if pages.is_clean { &lists } else { &[] };
        add_known(
            &mut runs,
            pages.range.clone(),
            lists,
            Some(PageSource::Read),
        );
        next = pages.range.end;
    }
    add_known(&mut runs, next..area.end, &[known.listed], None);
    runs
}

/// Gives each page of a range its source in the first list that has it, or else `otherwise`.
fn add_known(
    runs: &mut Vec<Run>,
    range: Range<u64>,
    lists: &[&[Run]],
    otherwise: Option<PageSource>,
) {
    if range.is_empty() {
        return;
    }
    let Some((list, later)) = lists.split_first() else {
        runs.extend(otherwise.map(|source| Run { range, source }));
        return;
    };
    let first = list.partition_point(|run| run.range.end <= range.start);
    let mut next = range.start;
    for run in list[first..]
        .iter()
        .take_while(|r| r.range.start < range.end)
    {
        let (start, end) = (run.range.start.max(next), run.range.end.min(range.end));
        add_known(runs, next..start, later, otherwise);
        runs.push(Run {
            range: start..end,
            source: run.source.skip(start - run.range.start),
        });
        next = end;
    }
    add_known(runs, next..range.end, later, otherwise);
}

/// Gives the pages that were to be read their sources in the sorted list `compared`.
pub(super) fn replace_read_runs(planned: &[Run], compared: &[Run]) -> Vec<Run> {
    let mut runs = Vec::new();
    for run in planned {
        match run.source {
            PageSource::Read => {
                add_known(&mut runs, run.range.clone(), &[compared], Some(run.source))
            }
            _ => runs.push(run.clone()),
        }
    }
    runs
}

/// Returns whether one of the sorted runs has an address.
pub(super) fn has_address(runs: &[Run], address: u64) -> bool {
    let found = runs.get(runs.partition_point(|run| run.range.end <= address));
    found.is_some_and(|run| run.range.contains(&address))
}

/// Joins the runs of one area into the ranges without gaps.
pub(super) fn join_ranges(runs: &[Run]) -> impl Iterator<Item = Range<u64>> {
    let groups = runs.chunk_by(|a, b| a.range.end == b.range.start);
    groups.map(|group| group[0].range.start..group[group.len() - 1].range.end)
}

/// Describes the whole image of these runs.
pub(super) fn list_parts<'a>(runs: impl Iterator<Item = &'a Run>) -> Vec<PagePart> {
    let mut parts: Vec<PagePart> = Vec::new();
    for Run { range, source } in runs {
        let (len, source) = (range.end - range.start, *source);
        match parts.last_mut() {
            Some(last) if last.source.skip(last.len) == source => last.len += len,
            _ => parts.push(PagePart { len, source }),
        }
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    fn last(offset: u64) -> PageSource {
        PageSource::LastDump { image: 1, offset }
    }

    fn pack(offset: u32) -> PageSource {
        let pack = [7; 32];
        PageSource::Pack { pack, offset }
    }

    fn runs<const N: usize>(all: [(Range<u64>, PageSource); N]) -> Vec<Run> {
        all.map(|(range, source)| Run { range, source }).to_vec()
    }

    #[test]
    fn clean_and_listed_pages_keep_their_place_and_dropped_ones_go() {
        let known = Known {
            listed: &runs([(0..15, pack(100)), (45..70, pack(0))]),
            last_dump: &runs([(5..35, last(1000)), (40..100, last(2000))]),
        };
        let own = [(12..20, false), (20..50, true), (80..90, true)];
        let own = own.map(|(range, is_clean)| OwnPages {
            range,
            is_clean,
            is_present: true,
        });
        let planned = plan_area(&(10..95), &own, known);
        let expected = runs([
            (10..12, pack(110)),
            (12..20, PageSource::Read),
            (20..35, last(1015)),
            (35..40, PageSource::Read),
            (40..45, last(2000)),
            (45..50, pack(0)),
            (50..70, pack(5)),
            (80..90, last(2040)),
        ]);
        assert_eq!(planned, expected);
        assert_eq!(Vec::from_iter(join_ranges(&planned)), [10..70, 80..90]);
        let (len, source) = (25, pack(0));
        assert_eq!(list_parts(planned.iter())[5], PagePart { len, source });
    }
}
