//! Copies pages of a frozen process into the file of its image or a buffer: all, or only the
//! changed ones.

use super::comparison::{PrintedRun, ReadPrints, compare_pages};
use super::kernel::AddressSpace;
use super::layout::{PageSource, Run};
use super::workers::{count_cores, run_tasks};
use crate::fingerprints::Fingerprinter;
use parking_lot::{Condvar, Mutex};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

/// Small enough to stay in the processor's cache between the read and the write.
const BATCH_BYTES: u64 = 256 << 10;
/// A further thread is worth its start for this many batches.
const BATCHES_PER_THREAD: usize = 16;
const MAX_THREADS: usize = 4;
/// Limit of the batches that wait in memory for an earlier one.
const MAX_EARLY_BATCHES: usize = 128;

/// The stored pages with which a dump compares those of a process.
pub(super) struct Comparison<'a> {
    pub(super) printer: &'a Fingerprinter,
    pub(super) stored: &'a [Vec<PrintedRun>],
}

/// The result of a comparison, by ascending address.
#[derive(Default)]
pub(super) struct Compared {
    pub(super) runs: Vec<Run>,
    pub(super) prints: Vec<ReadPrints>,
}

/// Writes the contents of ranges into a file, one after the other.
pub(super) fn copy_pages(
    space: &AddressSpace,
    ranges: impl Iterator<Item = Range<u64>>,
    file: &File,
) -> io::Result<()> {
    let batches = split_into_batches(ranges);
    let copied = run_tasks(batches.len(), count_threads(&batches), |number, buffer| {
        let pages = read_batch(&batches[number], buffer, |at, part| space.read(at, part))?;
        file.write_all_at(pages, number as u64 * BATCH_BYTES)
    });
    copied.map(drop)
}

/// As [`copy_pages`], but leaves out the pages that are stored. A page is read once, so its
/// fingerprint is that of the written bytes even if a device changes it.
pub(super) fn copy_changed_pages(
    space: &AddressSpace,
    ranges: impl Iterator<Item = Range<u64>>,
    file: &File,
    comparison: &Comparison<'_>,
) -> io::Result<Compared> {
    let (batches, file) = (split_into_batches(ranges), OrderedFile::new(file));
    let parts = run_tasks(batches.len(), count_threads(&batches), |number, buffer| {
        let batch = &batches[number];
        let read = read_batch(batch, buffer, |at, part| space.read_quickly(at, part));
        let kept = read.map(|pages| comparison.keep_changed(batch, pages));
        // Also after a failure, since later batches wait for this one.
        let changed = kept.as_ref().map(|(changed, _)| *changed);
        file.append(number, changed.unwrap_or_default())?;
        kept.map(|(_, compared)| compared)
    })?;
    let mut all = Compared::default();
    for part in parts {
        all.runs.extend(part.runs);
        all.prints.extend(part.prints);
    }
    Ok(all)
}

/// Reads ranges into `room`, which has their length. With a comparison, only the changed pages
/// stay. Returns the number of the bytes that stay.
pub(super) fn read_pages_into(
    space: &AddressSpace,
    ranges: &[Range<u64>],
    room: &mut [u8],
    comparison: Option<&Comparison<'_>>,
) -> io::Result<(usize, Option<Compared>)> {
    let Some(comparison) = comparison else {
        read_ranges(ranges, room, |at, part| space.read(at, part))?;
        return Ok((room.len(), None));
    };
    read_ranges(ranges, room, |at, part| space.read_quickly(at, part))?;
    let (changed, compared) = comparison.keep_changed(ranges, room);
    Ok((changed.len(), Some(compared)))
}

impl Comparison<'_> {
    /// Moves the changed pages of a batch to its start, and returns them.
    fn keep_changed<'a>(&self, batch: &[Range<u64>], pages: &'a mut [u8]) -> (&'a [u8], Compared) {
        let (mut compared, mut seen, mut kept) = (Compared::default(), 0, 0);
        for range in batch {
            let read = ReadPrints {
                address: range.start,
                prints: (self.printer).print_pages(&pages[seen..][..count_bytes(range)]),
            };
            for run in compare_pages(&read, self.stored) {
                let len = count_bytes(&run.range);
                if run.source == PageSource::Read {
                    pages.copy_within(seen..seen + len, kept);
                    kept += len;
                }
                seen += len;
                compared.runs.push(run);
            }
            compared.prints.push(read);
        }
        (&pages[..kept], compared)
    }
}

fn count_bytes(range: &Range<u64>) -> usize {
    (range.end - range.start) as usize
}

fn count_threads<T>(batches: &[T]) -> usize {
    match (batches.len() / BATCHES_PER_THREAD).min(MAX_THREADS) {
        0 | 1 => 1,
        wanted => wanted.min(count_cores()),
    }
}

fn read_batch<'a>(
    batch: &[Range<u64>],
    buffer: &'a mut Vec<u8>,
    read: impl Fn(u64, &mut [u8]) -> io::Result<()>,
) -> io::Result<&'a mut [u8]> {
    let len = batch.iter().map(count_bytes).sum();
    if buffer.len() < len {
        *buffer = vec![0; len];
    }
    read_ranges(batch, buffer, read)?;
    Ok(&mut buffer[..len])
}

fn read_ranges(
    ranges: &[Range<u64>],
    mut free: &mut [u8],
    read: impl Fn(u64, &mut [u8]) -> io::Result<()>,
) -> io::Result<()> {
    for range in ranges {
        let (part, rest) = free.split_at_mut(count_bytes(range));
        let explain = |e| io::Error::other(format!("at {:#x}: {e}", range.start));
        read(range.start, part).map_err(explain)?;
        free = rest;
    }
    Ok(())
}

/// Groups ranges so that all groups but the last have exactly [`BATCH_BYTES`].
fn split_into_batches(ranges: impl Iterator<Item = Range<u64>>) -> Vec<Vec<Range<u64>>> {
    let (mut batches, mut batch, mut room) = (Vec::new(), Vec::new(), BATCH_BYTES);
    for mut range in ranges {
        while !range.is_empty() {
            let len = room.min(range.end - range.start);
            batch.push(range.start..range.start + len);
            range.start += len;
            room -= len;
            if room == 0 {
                batches.push(std::mem::take(&mut batch));
                room = BATCH_BYTES;
            }
        }
    }
    batches.push(batch);
    batches
}

/// A file of numbered parts, whose lengths are known only when they arrive.
struct OrderedFile<'a> {
    file: &'a File,
    end: Mutex<FileEnd>,
    has_grown: Condvar,
}

#[derive(Default)]
struct FileEnd {
    next_part: usize,
    offset: u64,
    /// The parts that have overtaken the next one.
    early: BTreeMap<usize, Vec<u8>>,
}

impl<'a> OrderedFile<'a> {
    fn new(file: &'a File) -> Self {
        Self {
            file,
            end: Mutex::default(),
            has_grown: Condvar::new(),
        }
    }

    /// Writes a part and the early ones behind it, or leaves it to the thread of an earlier part.
    fn append(&self, part: usize, bytes: &[u8]) -> io::Result<()> {
        let mut end = self.end.lock();
        while part > end.next_part + MAX_EARLY_BATCHES {
            self.has_grown.wait(&mut end);
        }
        if part != end.next_part {
            end.early.insert(part, bytes.to_vec());
            return Ok(());
        }
        let offset = end.advance(bytes);
        let mut later = Vec::new();
        while let Some(bytes) = end.take_next() {
            later.push((end.advance(&bytes), bytes));
        }
        drop(end);
        self.has_grown.notify_all();
        self.file.write_all_at(bytes, offset)?;
        (later.iter()).try_for_each(|(offset, bytes)| self.file.write_all_at(bytes, *offset))
    }
}

impl FileEnd {
    /// Returns the offset of the next part, and moves behind it.
    fn advance(&mut self, bytes: &[u8]) -> u64 {
        let offset = self.offset;
        self.offset += bytes.len() as u64;
        self.next_part += 1;
        offset
    }

    fn take_next(&mut self) -> Option<Vec<u8>> {
        self.early.remove(&self.next_part)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_that_arrive_in_any_order_are_written_in_theirs() {
        let temp = tempfile::NamedTempFile::new().unwrap();
        let file = OrderedFile::new(temp.as_file());
        for (part, text) in [(2, "ccc"), (1, ""), (4, "e"), (0, "a"), (3, "dd")] {
            file.append(part, text.as_bytes()).unwrap();
        }
        assert_eq!(std::fs::read(temp.path()).unwrap(), b"acccdde");
    }
}
