//! The kernel's userfaultfd and its scan of page tables. Write tracking, lazy restores and the page
//! server use them.

use linux_raw_sys::general::{self as sys, page_region, pm_scan_arg, uffdio_range};
use linux_raw_sys::ioctl;
use rustix::io::Errno;
use rustix::ioctl::opcode;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

/// Makes a userfaultfd that also gets the faults of system calls, whoever asks.
pub(crate) const DEVICE: &str = "/dev/userfaultfd";
/// `USERFAULTFD_IOC_NEW`, the request to [`DEVICE`], and its flags.
pub(crate) const NEW: i64 = 0xaa00;
pub(crate) const NEW_FLAGS: i32 = libc::O_CLOEXEC | libc::O_NONBLOCK;

pub(crate) const PAGE: u64 = 4096;

const PAGEMAP_SCAN: u32 = opcode::read_write::<pm_scan_arg>(b'f', 16);
/// The regions of one scan. Beyond 512 the kernel reports a wrong end of its walk.
const MAX_REGIONS: usize = 256;

const CHANGE_EVENTS: u32 = sys::UFFD_FEATURE_EVENT_FORK
    | sys::UFFD_FEATURE_EVENT_REMAP
    | sys::UFFD_FEATURE_EVENT_REMOVE
    | sys::UFFD_FEATURE_EVENT_UNMAP;

/// The userfaultfd of one address space.
#[derive(Debug)]
pub(crate) struct Userfault(pub(crate) OwnedFd);

/// Whether the kernel marks the pages that are written. That needs Linux 6.7.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Writes {
    Tracked,
    Untracked,
}

impl Writes {
    /// Returns `flags` if writes are tracked, and otherwise none.
    fn keep(self, flags: u32) -> u32 {
        match self {
            Self::Tracked => flags,
            Self::Untracked => 0,
        }
    }
}

pub(crate) enum Event {
    /// A thread waits for the page at this address.
    Fault(u64),
    Fork(Userfault),
    Change(Change),
}

/// A change of an address space.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Change {
    /// `mremap` has moved pages to the address `to`.
    Moved {
        from: Range<u64>,
        to: u64,
    },
    /// The pages are zeros from now on.
    Emptied(Range<u64>),
    Unmapped(Range<u64>),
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

/// `T` must be the kernel's structure for `code`.
fn request<T>(fd: impl AsFd, code: u32, argument: &mut T) -> Result<usize, Errno> {
    assert_eq!((code >> 16 & 0x3fff) as usize, size_of::<T>());
    let (fd, argument) = (fd.as_fd().as_raw_fd(), std::ptr::from_mut(argument));
    // SAFETY: the code has the size of the argument. Callers keep memory that it points to alive.
    let result = unsafe { libc::ioctl(fd, code as _, argument) };
    usize::try_from(result)
        .map_err(|_| Errno::from_io_error(&io::Error::last_os_error()).unwrap_or(Errno::IO))
}

fn span(start: u64, len: u64) -> uffdio_range {
    uffdio_range { start, len }
}

impl Userfault {
    /// Makes the missing pages of `areas` wait for this descriptor.
    pub(crate) fn register(&self, areas: &[Range<u64>], writes: Writes) -> io::Result<()> {
        self.enable(CHANGE_EVENTS, writes)?;
        let register = |area| self.register_area(area, sys::UFFDIO_REGISTER_MODE_MISSING, writes);
        areas.iter().try_for_each(register)
    }

    /// Turns on features. It must be the first request.
    pub(crate) fn enable(&self, features: u32, writes: Writes) -> io::Result<()> {
        let tracking = writes.keep(sys::UFFD_FEATURE_WP_UNPOPULATED | sys::UFFD_FEATURE_WP_ASYNC);
        let mut api = sys::uffdio_api {
            api: sys::UFFD_API.into(),
            features: (tracking | features).into(),
            ioctls: 0,
        };
        Ok(request(self, ioctl::UFFDIO_API, &mut api).map(drop)?)
    }

    pub(crate) fn register_area(
        &self,
        area: &Range<u64>,
        modes: u32,
        writes: Writes,
    ) -> io::Result<()> {
        let mut register = sys::uffdio_register {
            range: span(area.start, area.end - area.start),
            mode: (writes.keep(sys::UFFDIO_REGISTER_MODE_WP) | modes).into(),
            ioctls: 0,
        };
        Ok(request(self, ioctl::UFFDIO_REGISTER, &mut register).map(drop)?)
    }

    /// Reads the next event, if there is one. The thread that caused a change goes on then.
    pub(crate) fn read_event(&self) -> Result<Option<Event>, Errno> {
        let mut message = [[0; 8]; 4];
        match rustix::io::read(self, message.as_flattened_mut()) {
            Err(Errno::AGAIN | Errno::INTR) => return Ok(None),
            read => read?,
        };
        let [_, first, second, third] = message.map(u64::from_ne_bytes);
        Ok(Some(match u32::from(message[0][0]) {
            sys::UFFD_EVENT_PAGEFAULT => Event::Fault(second & !(PAGE - 1)),
            sys::UFFD_EVENT_FORK => {
                // SAFETY: the kernel has just made this descriptor for the reader.
                Event::Fork(Self(unsafe { OwnedFd::from_raw_fd(first as i32) }))
            }
            sys::UFFD_EVENT_REMAP => Event::Change(Change::Moved {
                from: first..first + third,
                to: second,
            }),
            sys::UFFD_EVENT_REMOVE => Event::Change(Change::Emptied(first..second)),
            sys::UFFD_EVENT_UNMAP => Event::Change(Change::Unmapped(first..second)),
            _ => return Err(Errno::PROTO),
        }))
    }

    /// Places pages that count as unwritten. Returns how many bytes it placed, at least a page.
    pub(crate) fn copy(&self, address: u64, pages: &[u8], writes: Writes) -> Result<u64, Errno> {
        let mut copy = sys::uffdio_copy {
            dst: address,
            src: pages.as_ptr() as u64,
            len: pages.len() as u64,
            mode: writes.keep(sys::UFFDIO_COPY_MODE_WP).into(),
            copy: 0,
        };
        count_placed(request(self, ioctl::UFFDIO_COPY, &mut copy), copy.copy)
    }

    /// As [`Self::copy`], for pages of zeros. They take no memory until they are written.
    pub(crate) fn place_zeros(&self, address: u64, len: u64) -> Result<u64, Errno> {
        let mut zeros = sys::uffdio_zeropage {
            range: span(address, len),
            mode: 0,
            zeropage: 0,
        };
        let result = request(self, ioctl::UFFDIO_ZEROPAGE, &mut zeros);
        count_placed(result, zeros.zeropage)
    }

    /// Makes pages count as written.
    pub(crate) fn mark_written(&self, address: u64, len: u64) -> io::Result<()> {
        let range = span(address, len);
        let mut unprotect = sys::uffdio_writeprotect { range, mode: 0 };
        Ok(request(self, ioctl::UFFDIO_WRITEPROTECT, &mut unprotect).map(drop)?)
    }

    /// Makes the threads that wait for a page try again.
    pub(crate) fn wake(&self, address: u64) -> io::Result<()> {
        Ok(request(self, ioctl::UFFDIO_WAKE, &mut span(address, PAGE)).map(drop)?)
    }

    /// Asks about a page with a request that always fails for anonymous memory.
    pub(crate) fn probe(&self, address: u64) -> io::Result<Probe> {
        let mut page = sys::uffdio_continue {
            range: span(address, PAGE),
            mode: 0,
            mapped: 0,
        };
        match request(self, ioctl::UFFDIO_CONTINUE, &mut page) {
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
fn count_placed(result: Result<usize, Errno>, placed: i64) -> Result<u64, Errno> {
    match result {
        Err(e) if placed <= 0 => Err(e),
        _ => Ok(placed as u64),
    }
}

/// A search among the pages that a process has, in memory or in swap. It never includes absent
/// pages: protecting one would leave a mark that looks like a swapped page.
#[derive(Default)]
pub(crate) struct PageScan {
    pub(crate) flags: u32,
    /// The categories of pages to leave out.
    pub(crate) excluded: u32,
    /// The categories that tell regions apart.
    pub(crate) reported: u32,
}

impl PageScan {
    /// Lists the matching regions. The kernel checks the categories even for an empty range.
    pub(crate) fn run(&self, pagemap: &File, range: &Range<u64>) -> io::Result<Vec<page_region>> {
        let (mut found, mut start) = (Vec::new(), range.start);
        let mut regions = [page_region {
            start: 0,
            end: 0,
            categories: 0,
        }; MAX_REGIONS];
        loop {
            let mut scan = pm_scan_arg {
                size: size_of::<pm_scan_arg>() as u64,
                flags: self.flags.into(),
                start,
                end: range.end,
                walk_end: 0,
                vec: regions.as_mut_ptr() as u64,
                vec_len: MAX_REGIONS as u64,
                max_pages: 0,
                category_inverted: self.excluded.into(),
                category_mask: self.excluded.into(),
                category_anyof_mask: (sys::PAGE_IS_PRESENT | sys::PAGE_IS_SWAPPED).into(),
                return_mask: self.reported.into(),
            };
            let count = request(pagemap, PAGEMAP_SCAN, &mut scan)?;
            found.extend_from_slice(&regions[..count]);
            let next = scan.walk_end.max(found.last().map_or(start, |r| r.end));
            if next >= range.end {
                return Ok(found);
            }
            if next <= start {
                return Err(io::Error::other("a scan of pages makes no progress"));
            }
            start = next;
        }
    }
}
