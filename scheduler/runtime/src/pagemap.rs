//! Reads `/proc/PID/pagemap`, which every kernel has, for dumps, restores and the page server.
//!
//! An absent page costs as much as a present one: 0.4 s for each TiB. So callers ask only about
//! ranges that may have pages.

use crate::userfault::PAGE;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::LazyLock;

const ENTRY_BYTES: u64 = 8;
/// The addresses of one read.
const STEP_BYTES: u64 = 32 << 20;

const PRESENT: u64 = 1 << 63;
const SWAPPED: u64 = 1 << 62;
const OF_FILE: u64 = 1 << 61;
const GUARD: u64 = 1 << 58;
const EXCLUSIVE: u64 = 1 << 56;
const FRAME: u64 = (1 << 55) - 1;

/// The frame of the kernel's page of zeros, unless the kernel hides frames from this process.
static ZERO_FRAME: LazyLock<Option<u64>> = LazyLock::new(find_zero_frame);

/// The state of one page.
#[derive(Clone, Copy)]
pub(crate) struct PageEntry(u64);

impl PageEntry {
    /// The page is in memory or in swap. A guard page only looks swapped.
    pub(crate) fn has_content(self) -> bool {
        self.0 & (PRESENT | SWAPPED) != 0 && self.0 & GUARD == 0
    }

    pub(crate) fn is_of_file(self) -> bool {
        self.0 & OF_FILE != 0
    }

    /// No other process maps the page.
    pub(crate) fn is_exclusive(self) -> bool {
        self.0 & EXCLUSIVE != 0
    }

    pub(crate) fn is_zero_page(self) -> bool {
        self.0 & (PRESENT | EXCLUSIVE) == PRESENT && Some(self.0 & FRAME) == *ZERO_FRAME
    }
}

pub(crate) fn open_pagemap(pid: i32) -> io::Result<File> {
    File::open(format!("/proc/{pid}/pagemap"))
}

/// Lists the pages within `range` for whose address and entry `is_wanted` holds.
pub(crate) fn select_pages(
    pagemap: &File,
    range: &Range<u64>,
    mut is_wanted: impl FnMut(u64, PageEntry) -> bool,
) -> io::Result<Vec<Range<u64>>> {
    let (mut found, mut bytes) = (Vec::<Range<u64>>::new(), Vec::<u8>::new());
    let mut address = range.start;
    while address < range.end {
        let pages = (range.end - address).min(STEP_BYTES).div_ceil(PAGE);
        bytes.resize((pages * ENTRY_BYTES) as usize, 0);
        pagemap.read_exact_at(&mut bytes, address / PAGE * ENTRY_BYTES)?;
        for entry in bytes.as_chunks::<8>().0 {
            if is_wanted(address, PageEntry(u64::from_ne_bytes(*entry))) {
                match found.last_mut() {
                    Some(last) if last.end == address => last.end += PAGE,
                    _ => found.push(address..address + PAGE),
                }
            }
            address += PAGE;
        }
    }
    Ok(found)
}

/// Lists the pages within `range` that a process has, in memory or in swap.
pub(crate) fn list_present(pid: i32, range: &Range<u64>) -> io::Result<Vec<Range<u64>>> {
    select_pages(&open_pagemap(pid)?, range, |_, entry| entry.has_content())
}

/// Reads two fresh pages. Only the page of zeros can then be in both places.
fn find_zero_frame() -> Option<u64> {
    let pagemap = open_pagemap(std::process::id() as i32).ok()?;
    let (len, flags) = (2 * PAGE as usize, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS);
    let mut frames = Vec::<u64>::new();
    // SAFETY: a new mapping, which nothing else uses.
    unsafe {
        let pages = libc::mmap(std::ptr::null_mut(), len, libc::PROT_READ, flags, -1, 0);
        if pages == libc::MAP_FAILED {
            return None;
        }
        for offset in [0, PAGE as usize] {
            pages.cast::<u8>().add(offset).read_volatile();
        }
        let range = pages as u64..pages as u64 + len as u64;
        let _ = select_pages(&pagemap, &range, |_, entry| {
            frames.extend((entry.0 & PRESENT != 0).then_some(entry.0 & FRAME));
            false
        });
        libc::munmap(pages, len);
    }
    match frames[..] {
        [first, second] if first == second && first != 0 => Some(first),
        _ => None,
    }
}

/// Lists the areas in the text of `/proc/PID/smaps` that have no page of any kind.
pub(crate) fn list_empty_areas(smaps: &str) -> Vec<Range<u64>> {
    const COUNTERS: [&str; 4] = ["Rss:", "Swap:", "Shared_Hugetlb:", "Private_Hugetlb:"];
    let (mut empty, mut area, mut zeros) = (Vec::new(), None, 0);
    for line in smaps.lines() {
        let mut words = line.split_whitespace();
        match (words.next().unwrap_or_default(), words.next()) {
            (field, Some("0")) if COUNTERS.contains(&field) => zeros += 1,
            (field, _) if field.ends_with(':') => {}
            (range, _) => (area, zeros) = (parse_range(range), 0),
        }
        empty.extend(area.take_if(|_| zeros == COUNTERS.len()));
    }
    empty
}

/// Parses the addresses of an area, as `/proc/PID/smaps` has them.
pub(crate) fn parse_range(text: &str) -> Option<Range<u64>> {
    let (start, end) = text.split_once('-')?;
    Some(u64::from_str_radix(start, 16).ok()?..u64::from_str_radix(end, 16).ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn area_is_empty_only_if_all_its_counters_say_so() {
        let describe = |range: &str, [resident, swapped, huge]: [u32; 3]| {
            format!(
                "{range} ---p 0 0:0 0\nRss: {resident} kB\nPss: 0 kB\nShared_Hugetlb: 0 kB\n\
                 Private_Hugetlb: {huge} kB\nSwap: {swapped} kB\nSwapPss: 0 kB\n"
            )
        };
        let smaps = [
            describe("1000-2000", [4, 0, 0]),
            describe("2000-3000", [0, 0, 0]),
            describe("3000-4000", [0, 4, 0]),
            describe("4000-5000", [0, 0, 2048]),
            describe("5000-6000", [0, 0, 0]),
            "6000-7000 ---p 0 0:0 0\nRss: 0 kB\n".into(),
        ];
        let empty = list_empty_areas(&smaps.concat());
        assert_eq!(empty, [0x2000..0x3000, 0x5000..0x6000]);
    }
}
