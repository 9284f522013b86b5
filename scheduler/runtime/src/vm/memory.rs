//! The memory of a guest, which is QEMU's private mapping of a file. Forks share the file, and the
//! host's kernel knows which pages each has written. All ranges are offsets in that file.

use crate::checkpoint::frozen::ptrace::StoppedThreads;
use crate::checkpoint::frozen::sandbox::duplicate_from;
use crate::checkpoint::frozen::sockets::run_on_own_thread;
use crate::checkpoint::{AddressSpace, TRACKER_FLAGS, Tracker};
use crate::userfault::PAGE;
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

/// In the last byte of an entry of `pagemap`: present or swapped, and a page of a file.
const HAS_PAGE: u8 = 0xc0;
const IS_OF_FILE: u8 = 0x20;

pub struct GuestMemory {
    pid: u32,
    area: Range<u64>,
    space: AddressSpace,
    /// The memory with which this instance began.
    pub first: File,
}

impl GuestMemory {
    pub(super) fn open(pid: u32, path: &Path) -> io::Result<Self> {
        let first = File::open(path)?;
        let status = first.metadata()?;
        let find_start = |line: &str| {
            let fields = Vec::from_iter(line.split(' ').take(5));
            let [range, "rw-p", "00000000", _, inode] = fields[..] else {
                return None;
            };
            let start = u64::from_str_radix(range.split('-').next()?, 16).ok();
            start.filter(|_| inode.parse() == Ok(status.ino()))
        };
        let start = fs::read_to_string(format!("/proc/{pid}/maps"))?
            .lines()
            .find_map(find_start);
        let start =
            start.ok_or_else(|| io::Error::other("QEMU does not map its guest's memory"))?;
        let (area, space) = (start..start + status.len(), AddressSpace::open(pid as i32)?);
        Ok(Self {
            pid,
            area,
            space,
            first,
        })
    }

    /// QEMU keeps the descriptor, so that the tracking outlives the daemon.
    pub(super) fn begin_tracking(&self) -> io::Result<()> {
        let pid = self.pid as i32;
        let fd = run_on_own_thread(|| {
            let stopped = StoppedThreads::stop(&[pid], || Ok(())).map_err(io::Error::other)?;
            stopped.call(pid, libc::SYS_userfaultfd, &[TRACKER_FLAGS.into()])
        })?;
        Tracker::new(duplicate_from(pid, fd as i32)?)?.register(&self.area)
    }

    /// Takes the pages that a stopped guest has written since the last take. None without tracking.
    pub fn take_written_pages(&self) -> io::Result<Option<Vec<Range<u64>>>> {
        let mut written = Vec::new();
        // Protecting the whole area at once would cost KVM all its page tables.
        for pages in self
            .space
            .list_pages(&self.area)?
            .iter()
            .filter(|pages| !pages.is_clean)
        {
            if self.space.protect_pages(&pages.range)?.is_none() {
                return Ok(None);
            }
            written.push(pages.range.start - self.area.start..pages.range.end - self.area.start);
        }
        Ok(Some(written))
    }

    /// Lists all pages that may differ from [`Self::first`]. Every kernel can tell.
    pub fn list_own_pages(&self) -> io::Result<Vec<Range<u64>>> {
        const STEP: u64 = 64 << 20;
        let (pagemap, size) = (
            File::open(format!("/proc/{}/pagemap", self.pid))?,
            self.area.end - self.area.start,
        );
        let mut own: Vec<Range<u64>> = Vec::new();
        for mut at in (0..size).step_by(STEP as usize) {
            let mut entries = vec![0; (STEP.min(size - at) / PAGE * 8) as usize];
            pagemap.read_exact_at(&mut entries, (self.area.start + at) / PAGE * 8)?;
            for entry in entries.as_chunks::<8>().0 {
                if entry[7] & HAS_PAGE != 0 && entry[7] & IS_OF_FILE == 0 {
                    match own.last_mut() {
                        Some(last) if last.end == at => last.end += PAGE,
                        _ => own.push(at..at + PAGE),
                    }
                }
                at += PAGE;
            }
        }
        Ok(own)
    }

    pub fn read(&self, at: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.space.read(self.area.start + at, buffer)
    }
}
