//! The images of one process's memory: the areas and pages that CRIU has listed, and the complete
//! list that replaces them.

use super::layout::{PageSource, Run, join_ranges};
use crate::checkpoint::images::edits::Images;
use crate::checkpoint::images::format::{Image, Message};
use crate::userfault::PAGE;
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::path::Path;

/// Tags of `mm_entry` and of its `vma_entry`.
const AREAS: u32 = 14;
const START: u32 = 1;
const END: u32 = 2;
const MAP_FLAGS: u32 = 6;
const STATUS: u32 = 7;
/// Bits of an area's status.
const REGULAR: u64 = 1 << 0;
const PRIVATE_FILE: u64 = 1 << 6;
const PRIVATE_MEMORY: u64 = 1 << 9;
const AIO_RING: u64 = 1 << 13;
const SHADOW_STACK: u64 = 1 << 15;
/// The kernel's `vsyscall`, `vdso` and `vvar`, and CRIU's notes of guard pages.
const NOT_THE_PROCESSES: u64 = 1 << 2 | 1 << 3 | 1 << 12 | 1 << 16;
/// The kernel may drop these pages at any time, so no dump has them.
const MAP_DROPPABLE: u64 = 0x08;

/// The tag of `pagemap_head`, and those of `pagemap_entry`.
const IMAGE_ID: u32 = 1;
const ADDRESS: u32 = 1;
const OLD_PAGE_COUNT: u32 = 2;
const FLAGS: u32 = 4;
const PAGE_COUNT: u32 = 5;
const PRESENT: u64 = 4;
const MAX_ENTRY_BYTES: u64 = 64 << 20;

/// A private area of memory.
pub(super) struct Area {
    pub(super) range: Range<u64>,
    pub(super) is_of_file: bool,
}

/// The images of a process, as CRIU has written them.
pub(super) struct PageImages {
    pagemap_name: String,
    /// With its head only.
    pagemap: Image,
    /// The N of `pages-N.img`.
    pub(super) id: u32,
    /// The areas whose own pages belong into a dump.
    pub(super) areas: Vec<Area>,
    /// The pages that CRIU has dumped outside those areas.
    pub(super) others: Vec<Range<u64>>,
    /// A device may write into its memory without leaving a mark.
    pub(super) has_asynchronous_io: bool,
}

impl PageImages {
    /// `pid` is that inside the sandbox.
    pub(super) fn read(images: &Images, pid: i32) -> io::Result<Self> {
        let pagemap_name = format!("pagemap-{pid}.img");
        let mut pagemap = images.read(&pagemap_name)?;
        let head = pagemap.entries.first().ok_or(io::ErrorKind::InvalidData)?;
        let id = head.number(IMAGE_ID) as u32;
        let (mut areas, mut whole_areas, mut has_asynchronous_io) = (Vec::new(), Vec::new(), false);
        for area in images
            .read_entry(&format!("mm-{pid}.img"))?
            .messages(AREAS)?
        {
            let (status, range) = (area.number(STATUS), area.number(START)..area.number(END));
            let is_private = status & REGULAR != 0 && status & (PRIVATE_FILE | PRIVATE_MEMORY) != 0;
            has_asynchronous_io |= status & AIO_RING != 0;
            if status & (NOT_THE_PROCESSES | AIO_RING) != 0 {
                whole_areas.push(range);
            } else if (is_private || status & SHADOW_STACK != 0)
                && area.number(MAP_FLAGS) & MAP_DROPPABLE == 0
            {
                let is_of_file = status & PRIVATE_FILE != 0;
                areas.push(Area { range, is_of_file });
            }
        }
        let mut others = Vec::new();
        for entry in pagemap.entries.split_off(1) {
            let start = entry.number(ADDRESS);
            let end = start + entry.number(PAGE_COUNT).max(entry.number(OLD_PAGE_COUNT)) * PAGE;
            let cut = |area: &Range<u64>| area.start.max(start)..area.end.min(end);
            others.extend(whole_areas.iter().map(cut).filter(|cut| !cut.is_empty()));
        }
        Ok(Self {
            pagemap_name,
            pagemap,
            id,
            areas,
            others,
            has_asynchronous_io,
        })
    }

    /// Replaces CRIU's file of pages with an empty one.
    pub(super) fn create_file(&self, dir: &Path) -> io::Result<File> {
        File::create(dir.join(format!("pages-{}.img", self.id)))
    }

    /// Lists all runs in the pagemap. Returns the places of all pages in the whole image.
    pub(super) fn replace_pagemap(
        mut self,
        dir: &Path,
        areas: &[Vec<Run>],
    ) -> io::Result<Vec<Run>> {
        let (mut places, mut offset) = (Vec::new(), 0);
        for range in areas.iter().flat_map(|runs| join_ranges(runs)) {
            for start in range.clone().step_by(MAX_ENTRY_BYTES as usize) {
                let pages = (range.end - start).min(MAX_ENTRY_BYTES) / PAGE;
                self.pagemap.entries.push(Message::from_numbers(&[
                    (ADDRESS, start),
                    (OLD_PAGE_COUNT, pages),
                    (FLAGS, PRESENT),
                    (PAGE_COUNT, pages),
                ]));
            }
            let image = self.id;
            let source = PageSource::LastDump { image, offset };
            offset += range.end - range.start;
            places.push(Run { range, source });
        }
        fs::write(dir.join(&self.pagemap_name), self.pagemap.encode())?;
        Ok(places)
    }
}
