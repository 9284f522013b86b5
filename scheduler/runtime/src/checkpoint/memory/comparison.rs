//! Finds the stored place of a page by its address and its fingerprint. Pure.

use super::layout::{PageSource, Run, StoredRun};
use crate::fingerprints::{Fingerprint, PackPrints};
use crate::userfault::PAGE;

/// Stored pages that a process once had from `address` on. Each fingerprint describes the content
/// at its place in `source`, so it stays true whatever the process does.
pub(super) struct PrintedRun {
    address: u64,
    source: PageSource,
    prints: Vec<Option<Fingerprint>>,
}

/// The fingerprints of adjacent pages, as a dump has read them.
pub(super) struct ReadPrints {
    pub(super) address: u64,
    pub(super) prints: Vec<Fingerprint>,
}

/// Returns the parts of sorted `runs` that have fingerprints.
pub(super) fn describe_packs(runs: &[StoredRun], known: &PackPrints) -> Vec<PrintedRun> {
    let describe = |run: &StoredRun| {
        let StoredRun { pack, offset, .. } = *run;
        let prints = known.find(&pack, offset, run.len);
        (!prints.is_empty()).then(|| PrintedRun {
            address: run.address,
            source: PageSource::Pack { pack, offset },
            prints: prints.to_vec(),
        })
    };
    runs.iter().filter_map(describe).collect()
}

/// Joins the fingerprints of a dump to the sorted `places` of its pages in that dump.
pub(super) fn describe_dump(read: Vec<ReadPrints>, places: &[Run]) -> Vec<PrintedRun> {
    let describe = |ReadPrints { address, prints }| {
        let end = address + prints.len() as u64 * PAGE;
        let place = places.get(places.partition_point(|run| run.range.end <= address))?;
        (place.range.start <= address && end <= place.range.end).then(|| PrintedRun {
            address,
            source: place.source.skip(address - place.range.start),
            prints: prints.into_iter().map(Some).collect(),
        })
    };
    read.into_iter().filter_map(describe).collect()
}

/// Gives each page the place of its content in one of the sorted lists, or [`PageSource::Read`].
pub(super) fn compare_pages(read: &ReadPrints, lists: &[Vec<PrintedRun>]) -> Vec<Run> {
    let (mut runs, mut address) = (Vec::<Run>::new(), read.address);
    for print in &read.prints {
        let found = (lists.iter()).find_map(|list| find_place(list, address, *print));
        let source = found.unwrap_or(PageSource::Read);
        match runs.last_mut() {
            Some(last) if last.source.skip(address - last.range.start) == source => {
                last.range.end += PAGE;
            }
            _ => runs.push(Run {
                range: address..address + PAGE,
                source,
            }),
        }
        address += PAGE;
    }
    runs
}

fn find_place(list: &[PrintedRun], address: u64, print: Fingerprint) -> Option<PageSource> {
    let run = list[..list.partition_point(|run| run.address <= address)].last()?;
    let skipped = address - run.address;
    let known = (*run.prints.get((skipped / PAGE) as usize)?)?;
    (known == print).then(|| run.source.skip(skipped))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fingerprints::{FingerprintKey, Fingerprinter};

    #[test]
    fn page_keeps_only_a_place_that_has_its_content() {
        let printer = Fingerprinter::new(FingerprintKey::draw());
        let print = |page: u64, contents: &[u8]| {
            let pages = contents.iter().flat_map(|byte| [*byte; PAGE as usize]);
            ReadPrints {
                address: page * PAGE,
                prints: printer.print_pages(&Vec::from_iter(pages)),
            }
        };
        let run = |first: u64, end: u64, source| Run {
            range: first * PAGE..end * PAGE,
            source,
        };
        let in_dump = |page: u64| PageSource::LastDump {
            image: 1,
            offset: page * PAGE,
        };
        let (pack, offset) = ([7; 32], 5 << 12);
        let mut known = PackPrints::default();
        known.note(pack, offset, &print(0, &[8, 9]).prints);
        let served = StoredRun {
            address: 13 * PAGE,
            len: 3 * PAGE,
            pack,
            offset,
        };
        let lists = [
            describe_dump(vec![print(10, &[1, 2, 3, 4])], &[run(8, 20, in_dump(100))]),
            describe_packs(&[served], &known),
        ];
        let expected = [
            run(9, 10, PageSource::Read),
            run(10, 12, in_dump(102)),
            run(12, 13, PageSource::Read),
            run(13, 14, PageSource::Pack { pack, offset }),
            run(14, 16, PageSource::Read),
        ];
        let compared = compare_pages(&print(9, &[1, 1, 2, 4, 8, 8, 9]), &lists);
        assert_eq!(compared, expected);
    }
}
