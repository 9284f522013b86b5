//! The kernel's interfaces for memory that comes on demand: a userfaultfd, and the scan of page
//! tables. The page server and `checkpoint/lazy` use them.

use super::PAGE;
use super::ledger::Change;
use super::ranges::Run;
use rustix::io::Errno;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

/// Makes a userfaultfd that also gets the faults of system calls, whoever asks.
pub(crate) const DEVICE: &str = "/dev/userfaultfd";
/// `USERFAULTFD_IOC_NEW`, the request to [`DEVICE`], and its flags.
pub(crate) const NEW: i64 = 0xaa00;
pub(crate) const NEW_FLAGS: i32 = libc::O_CLOEXEC | libc::O_NONBLOCK;

// Requests without the size of their argument: direction, kind and number.
const API: u32 = 0xc000_aa3f;
const REGISTER: u32 = 0xc000_aa00;
const WAKE: u32 = 0x8000_aa02;
const COPY: u32 = 0xc000_aa03;
const ZEROPAGE: u32 = 0xc000_aa04;
const WRITEPROTECT: u32 = 0xc000_aa06;
const CONTINUE: u32 = 0xc000_aa07;
const PAGEMAP_SCAN: u32 = 0xc000_6610;

const API_VERSION: u64 = 0xaa;
/// `EVENT_FORK`, `EVENT_REMAP`, `EVENT_REMOVE`, `EVENT_UNMAP`, `WP_UNPOPULATED` and `WP_ASYNC`.
const FEATURES: u64 = 1 << 1 | 1 << 2 | 1 << 3 | 1 << 6 | 1 << 13 | 1 << 15;
const MODE_MISSING_AND_WP: u64 = 0b11;
const COPY_MODE_WP: u64 = 1 << 1;
const PAGE_IS_PRESENT_OR_SWAPPED: u64 = 1 << 3 | 1 << 4;

// The first byte of a message.
const EVENT_PAGEFAULT: u8 = 0x12;
const EVENT_FORK: u8 = 0x13;
const EVENT_REMAP: u8 = 0x14;
const EVENT_REMOVE: u8 = 0x15;
const EVENT_UNMAP: u8 = 0x16;

/// The userfaultfd of one address space.
#[derive(Debug)]
pub(crate) struct Userfault(pub(crate) OwnedFd);

pub(super) enum Event {
    /// A thread waits for the page at this address.
    Fault(u64),
    Fork(Userfault),
    Change(Change),
}

/// The state of an address, as the kernel reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Probe {
    Registered,
    Unregistered,
    /// The report of a change is unread, or its thread has not gone on yet.
    Changing,
    /// The processes of this address space have ended, or run another program.
    Gone,
}

fn request<const N: usize>(fd: impl AsFd, code: u32, words: &mut [u64; N]) -> Result<usize, Errno> {
    let code = code | (size_of_val(words) as u32) << 16;
    // SAFETY: the code has the size of the argument. Callers keep memory that it points to alive.
    let result = unsafe { libc::ioctl(fd.as_fd().as_raw_fd(), code as _, words.as_mut_ptr()) };
    usize::try_from(result)
        .map_err(|_| Errno::from_io_error(&io::Error::last_os_error()).unwrap_or(Errno::IO))
}

impl Userfault {
    /// Makes the missing pages of `areas` wait for this descriptor, and lets writes be tracked.
    pub(crate) fn register(&self, areas: &[Range<u64>]) -> io::Result<()> {
        request(self, API, &mut [API_VERSION, FEATURES, 0])?;
        for area in areas {
            let len = area.end - area.start;
            request(
                self,
                REGISTER,
                &mut [area.start, len, MODE_MISSING_AND_WP, 0],
            )?;
        }
        Ok(())
    }

    /// Reads the next event, if there is one. The thread that caused a change goes on then.
    pub(super) fn read_event(&self) -> Result<Option<Event>, Errno> {
        let mut message = [[0; 8]; 4];
        match rustix::io::read(self, message.as_flattened_mut()) {
            Err(Errno::AGAIN | Errno::INTR) => return Ok(None),
            read => read?,
        };
        let [_, first, second, third] = message.map(u64::from_ne_bytes);
        Ok(Some(match message[0][0] {
            EVENT_PAGEFAULT => Event::Fault(second & !(PAGE - 1)),
            // SAFETY: the kernel has just made this descriptor for the reader.
            EVENT_FORK => Event::Fork(Self(unsafe { OwnedFd::from_raw_fd(first as i32) })),
            EVENT_REMAP => Event::Change(Change::Moved {
                from: first..first + third,
                to: second,
            }),
            EVENT_REMOVE => Event::Change(Change::Emptied(first..second)),
            EVENT_UNMAP => Event::Change(Change::Unmapped(first..second)),
            _ => return Err(Errno::PROTO),
        }))
    }

    /// Places pages that count as unwritten. Returns how many bytes it placed, at least a page.
    pub(crate) fn copy(&self, address: u64, pages: &[u8]) -> Result<u64, Errno> {
        let (source, len) = (pages.as_ptr() as u64, pages.len() as u64);
        let mut words = [address, source, len, COPY_MODE_WP, 0];
        count_placed(request(self, COPY, &mut words), words[4])
    }

    /// As [`Self::copy`], for pages of zeros. They take no memory until they are written.
    pub(super) fn place_zeros(&self, address: u64, len: u64) -> Result<u64, Errno> {
        let mut words = [address, len, 0, 0];
        count_placed(request(self, ZEROPAGE, &mut words), words[3])
    }

    /// Makes pages count as written.
    pub(super) fn mark_written(&self, run: Run) -> io::Result<()> {
        Ok(request(self, WRITEPROTECT, &mut [run.address, run.len, 0]).map(drop)?)
    }

    /// Makes the threads that wait for a page try again.
    pub(super) fn wake(&self, address: u64) -> io::Result<()> {
        Ok(request(self, WAKE, &mut [address, PAGE]).map(drop)?)
    }

    /// Asks about a page with a request that always fails for anonymous memory.
    pub(crate) fn probe(&self, address: u64) -> io::Result<Probe> {
        match request(self, CONTINUE, &mut [address, PAGE, 0, 0]) {
            Ok(_) | Err(Errno::INVAL) => Ok(Probe::Registered),
            Err(Errno::NOENT) => Ok(Probe::Unregistered),
            Err(Errno::AGAIN) => Ok(Probe::Changing),
            Err(Errno::SRCH) => Ok(Probe::Gone),
            Err(e) => Err(e.into()),
        }
    }
}

impl AsFd for Userfault {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// A request that placed only some pages fails, but tells their bytes.
fn count_placed(result: Result<usize, Errno>, placed: u64) -> Result<u64, Errno> {
    match result {
        Err(e) if placed as i64 <= 0 => Err(e),
        _ => Ok(placed),
    }
}

/// Lists the pages within `range` that a process has, in memory or in swap.
pub(crate) fn list_present(pid: i32, range: &Range<u64>) -> io::Result<Vec<Range<u64>>> {
    let pagemap = File::open(format!("/proc/{pid}/pagemap"))?;
    let (mut present, mut regions) = (Vec::<Range<u64>>::new(), [[0u64; 3]; 128]);
    loop {
        // `struct pm_scan_arg`
        let mut words = [0; 12];
        words[0] = size_of_val(&words) as u64;
        words[2] = present.last().map_or(range.start, |last| last.end);
        words[3] = range.end;
        (words[5], words[6]) = (regions.as_mut_ptr() as u64, regions.len() as u64);
        (words[10], words[11]) = (PAGE_IS_PRESENT_OR_SWAPPED, PAGE_IS_PRESENT_OR_SWAPPED);
        let count = request(&pagemap, PAGEMAP_SCAN, &mut words)?;
        present.extend(regions[..count].iter().map(|[start, end, _]| *start..*end));
        if count < regions.len() {
            return Ok(present);
        }
    }
}
