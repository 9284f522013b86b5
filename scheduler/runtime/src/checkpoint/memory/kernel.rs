//! The kernel's write tracking: a userfaultfd with asynchronous write protection marks the pages
//! that are written, and `PAGEMAP_SCAN` reads and clears the marks. Linux 6.7 has both.
//! Without them, an [`AddressSpace`] still lists and reads pages.

use crate::checkpoint::criu::freezer::is_stopped;
use crate::checkpoint::frozen::sockets::run_on_own_thread;
use crate::pagemap::{list_empty_areas, open_pagemap, select_pages};
use crate::processes::{find_field, read_lossy};
use crate::userfault::{PAGE, PageScan, Userfault, Writes};
use linux_raw_sys::general::{
    PAGE_IS_FILE, PAGE_IS_GUARD, PAGE_IS_PFNZERO, PAGE_IS_PRESENT, PAGE_IS_WPALLOWED,
    PAGE_IS_WRITTEN, PM_SCAN_CHECK_WPASYNC, PM_SCAN_WP_MATCHING, UFFD_USER_MODE_ONLY,
};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{FromRawFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::sync::OnceLock;

/// The flags of `userfaultfd`. With `UFFD_USER_MODE_ONLY`, every process may call it.
pub(crate) const TRACKER_FLAGS: i32 = libc::O_CLOEXEC | UFFD_USER_MODE_ONLY as i32;

/// From this size on, a look at `smaps` is faster than the pagemap of an empty area.
const RESERVATION_BYTES: u64 = 16 << 30;

/// A userfaultfd of one process. Its areas are tracked for as long as it is open.
#[derive(Debug)]
pub(crate) struct Tracker(Userfault);

impl Tracker {
    pub(crate) fn new(userfaultfd: OwnedFd) -> io::Result<Self> {
        let userfault = Userfault(userfaultfd);
        userfault.enable(0, Writes::Tracked)?;
        Ok(Self(userfault))
    }

    pub(crate) fn register(&self, area: &Range<u64>) -> io::Result<()> {
        self.0.register_area(area, 0, Writes::Tracked)
    }

    /// Returns whether the process has replaced its memory by `exec`, or has ended.
    pub(crate) fn is_outdated(&self) -> bool {
        // Any page will do: at worst it counts as written afterwards.
        let result = self.unprotect(&(1 << 20..(1 << 20) + PAGE));
        result.is_err_and(|e| e.raw_os_error() == Some(libc::ESRCH))
    }

    /// Makes pages count as written, and removes the marks that discarded pages have left.
    pub(crate) fn unprotect(&self, range: &Range<u64>) -> io::Result<()> {
        self.0.mark_written(range.start, range.end - range.start)
    }
}

/// Adjacent pages that only their process has: no pages of files, and not the kernel's zero page.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct OwnPages {
    pub(crate) range: Range<u64>,
    /// They were not written since they were protected.
    pub(crate) is_clean: bool,
    /// Otherwise they are swapped, or look so.
    pub(crate) is_present: bool,
}

/// The page tables and the memory of a process.
pub(crate) struct AddressSpace {
    pid: i32,
    pagemap: File,
    memory: File,
    /// The areas without any page.
    empty_areas: OnceLock<Vec<Range<u64>>>,
}

impl AddressSpace {
    pub(crate) fn open(pid: i32) -> io::Result<Self> {
        Ok(Self {
            pid,
            pagemap: open_pagemap(pid)?,
            memory: File::open(format!("/proc/{pid}/mem"))?,
            empty_areas: OnceLock::new(),
        })
    }

    /// Lists the own pages of an area.
    pub(crate) fn list_pages(&self, area: &Range<u64>) -> io::Result<Vec<OwnPages>> {
        self.scan(area, 0)
    }

    /// As [`Self::list_pages`], with the calls of Linux 6.1. No page counts as clean. The kernel's
    /// zero page counts as an own one at the addresses where an absent page `has_other_content`.
    pub(crate) fn list_untracked_pages(
        &self,
        area: &Range<u64>,
        has_other_content: impl Fn(u64) -> bool,
    ) -> io::Result<Vec<OwnPages>> {
        if area.end - area.start >= RESERVATION_BYTES && self.is_empty(area) {
            return Ok(Vec::new());
        }
        let own = select_pages(&self.pagemap, area, |address, entry| {
            entry.has_content()
                && !entry.is_of_file()
                && (!entry.is_zero_page() || has_other_content(address))
        })?;
        let describe = |range| OwnPages {
            range,
            is_clean: false,
            is_present: true,
        };
        Ok(own.into_iter().map(describe).collect())
    }

    fn is_empty(&self, area: &Range<u64>) -> bool {
        let empty_areas = self.empty_areas.get_or_init(|| {
            let smaps = read_lossy(format!("/proc/{}/smaps", self.pid));
            list_empty_areas(&smaps.unwrap_or_default())
        });
        (empty_areas.iter()).any(|empty| empty.start <= area.start && area.end <= empty.end)
    }

    /// Lists the own pages of an area and protects them. Returns nothing if it is not tracked.
    pub(crate) fn protect_pages(&self, area: &Range<u64>) -> io::Result<Option<Vec<OwnPages>>> {
        match self.scan(area, PM_SCAN_WP_MATCHING | PM_SCAN_CHECK_WPASYNC) {
            Err(e) if e.raw_os_error() == Some(libc::EPERM) => Ok(None),
            other => other.map(Some),
        }
    }

    fn scan(&self, area: &Range<u64>, flags: u32) -> io::Result<Vec<OwnPages>> {
        let clean = PAGE_IS_WPALLOWED | PAGE_IS_PRESENT;
        let scan = PageScan {
            flags,
            excluded: PAGE_IS_FILE | PAGE_IS_PFNZERO,
            reported: clean | PAGE_IS_WRITTEN | self.find_guard_category(),
        };
        let regions = scan.run(&self.pagemap, area)?.into_iter();
        let own = regions.filter(|region| region.categories & u64::from(PAGE_IS_GUARD) == 0);
        let own = own.map(|region| OwnPages {
            range: region.start..region.end,
            is_clean: region.categories == u64::from(clean),
            is_present: region.categories & u64::from(PAGE_IS_PRESENT) != 0,
        });
        Ok(own.collect())
    }

    /// Returns the category of guard pages, or none if the kernel does not know it.
    fn find_guard_category(&self) -> u32 {
        static CATEGORY: OnceLock<u32> = OnceLock::new();
        let trial = PageScan {
            reported: PAGE_IS_GUARD,
            ..PageScan::default()
        };
        *CATEGORY.get_or_init(|| match trial.run(&self.pagemap, &(0..0)) {
            Err(e) if e.raw_os_error() == Some(libc::EINVAL) => 0,
            _ => PAGE_IS_GUARD,
        })
    }

    /// Reads memory, whatever its protection.
    ///
    /// `process_vm_readv` would give a process its own copy of each page that it shares with a
    /// fork. It is only the second choice, for pages that a page server has yet to supply.
    pub(crate) fn read(&self, mut address: u64, mut buffer: &mut [u8]) -> io::Result<()> {
        while !buffer.is_empty() {
            let len = match self.memory.read_at(buffer, address) {
                Ok(len) if len > 0 => len,
                _ => match self.fetch(address, buffer) {
                    Ok(len) => len,
                    Err(_) => self.read_as_tracer(address, buffer)?,
                },
            };
            (address, buffer) = (address + len as u64, &mut buffer[len..]);
        }
        Ok(())
    }

    /// As [`Self::read`] for whole pages, but with the faster call where it ends no sharing.
    pub(crate) fn read_quickly(&self, address: u64, buffer: &mut [u8]) -> io::Result<()> {
        let range = address..address + buffer.len() as u64;
        let mut done = 0;
        for exclusive in select_pages(&self.pagemap, &range, |_, entry| entry.is_exclusive())? {
            let [start, end] = [exclusive.start, exclusive.end].map(|at| (at - address) as usize);
            self.read(address + done as u64, &mut buffer[done..start])?;
            // It refuses inaccessible pages.
            let fetched = self.fetch(exclusive.start, &mut buffer[start..end]);
            done = start + fetched.unwrap_or(0);
        }
        self.read(address + done as u64, &mut buffer[done..])
    }

    /// Some kernels, such as Debian's newer ones, let only a tracer read inaccessible pages.
    fn read_as_tracer(&self, address: u64, buffer: &mut [u8]) -> io::Result<usize> {
        // Seizing a frozen thread in a signal stop would hang.
        if is_stopped(self.pid) {
            let text = "it is stopped by a signal and has inaccessible pages; continue it";
            return Err(io::Error::other(text));
        }
        // The tracing ends with this thread. The process is not interrupted.
        run_on_own_thread(|| {
            // SAFETY: no pointers.
            if unsafe { libc::ptrace(libc::PTRACE_SEIZE, self.pid, 0usize, 0usize) } != 0 {
                return Err(io::Error::last_os_error());
            }
            let read = self.memory.read_at(buffer, address);
            Ok((read, rustix::thread::gettid()))
        })
        .and_then(|(read, tracer)| {
            wait_for_release(self.pid, tracer.as_raw_nonzero().get());
            match read? {
                0 => Err(io::ErrorKind::UnexpectedEof.into()),
                len => Ok(len),
            }
        })
    }

    fn fetch(&self, address: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let [local, remote] = [buffer.as_mut_ptr(), address as *mut u8].map(|base| libc::iovec {
            iov_base: base.cast(),
            iov_len: buffer.len(),
        });
        // SAFETY: the kernel writes only into `buffer`.
        match unsafe { libc::process_vm_readv(self.pid, &local, 1, &remote, 1, 0) } {
            len if len > 0 => Ok(len as usize),
            _ => Err(io::Error::last_os_error()),
        }
    }
}

/// Waits until a thread that has ended no longer traces `pid`. A join returns a moment before.
fn wait_for_release(pid: i32, tracer: i32) {
    let tracer = tracer.to_string();
    while read_lossy(format!("/proc/{pid}/status"))
        .is_some_and(|status| find_field(&status, "TracerPid:") == Some(&tracer))
    {
        std::thread::yield_now();
    }
}

/// Tries write tracking on three pages of this process. Returns the reason if it does not work.
pub(crate) fn try_write_tracking() -> Result<(), String> {
    if rustix::param::page_size() as u64 != PAGE || !crate::checkpoint::frozen::ptrace::CAN_CALL {
        return Err("it needs x86-64".into());
    }
    let (len, protection) = (3 * PAGE as usize, libc::PROT_READ | libc::PROT_WRITE);
    let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
    // SAFETY: a new mapping, which nothing else uses.
    let tried = unsafe {
        match libc::mmap(std::ptr::null_mut(), len, protection, flags, -1, 0) {
            libc::MAP_FAILED => Err(io::Error::last_os_error()),
            pages => {
                let tried = try_on_pages(pages.cast());
                libc::munmap(pages, len);
                tried
            }
        }
    };
    match tried {
        Ok(true) => Ok(()),
        Ok(false) => Err("the kernel reports other pages than were written".into()),
        Err(e) => Err(format!("it needs Linux 6.7 with userfaultfd: {e}")),
    }
}

/// # Safety
/// `pages` are three fresh pages that nothing else uses.
unsafe fn try_on_pages(pages: *mut u8) -> io::Result<bool> {
    let at = |page: u64| pages as u64 + page * PAGE;
    // SAFETY: no pointers, and the descriptor is new.
    let tracker = Tracker::new(unsafe {
        match libc::syscall(libc::SYS_userfaultfd, TRACKER_FLAGS) {
            -1 => return Err(io::Error::last_os_error()),
            fd => OwnedFd::from_raw_fd(fd as i32),
        }
    })?;
    let (area, space) = (at(0)..at(3), AddressSpace::open(std::process::id() as i32)?);
    // SAFETY: within the pages.
    unsafe { pages.write_bytes(1, 2 * PAGE as usize) };
    tracker.register(&area)?;
    space.protect_pages(&area)?;
    // SAFETY: as above.
    unsafe {
        pages.write_volatile(2);
        libc::mprotect(pages.cast(), 3 * PAGE as usize, libc::PROT_NONE);
    }
    let expected = [(0, false), (1, true)].map(|(page, is_clean)| OwnPages {
        range: at(page)..at(page + 1),
        is_clean,
        is_present: true,
    });
    let is_tracked = space.protect_pages(&area)? == Some(expected.to_vec());
    let mut bytes = [0; 2];
    with_waiting_child(|child| child.read(at(0), &mut bytes))?;
    Ok(is_tracked && bytes == [2, 1])
}

/// Gives `work` a copy of this process's memory. No process can be its own tracer.
fn with_waiting_child<T>(work: impl FnOnce(&AddressSpace) -> io::Result<T>) -> io::Result<T> {
    // SAFETY: the child only makes system calls, and its pid is not reused before it is reaped.
    unsafe {
        match libc::fork() {
            -1 => Err(io::Error::last_os_error()),
            0 => {
                libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
                libc::syscall(libc::SYS_close_range, 0, libc::c_uint::MAX, 0);
                loop {
                    libc::pause();
                }
            }
            child => {
                let done = AddressSpace::open(child).and_then(|space| work(&space));
                libc::kill(child, libc::SIGKILL);
                libc::waitpid(child, std::ptr::null_mut(), 0);
                done
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tracer_reads_memory_again_and_again() {
        static TEXT: [u8; 4] = *b"text";
        let read_often = |child: &AddressSpace| {
            (0..50).try_for_each(|_| {
                let mut bytes = [0; 4];
                child.read_as_tracer(TEXT.as_ptr() as u64, &mut bytes)?;
                assert_eq!(bytes, TEXT);
                Ok(())
            })
        };
        with_waiting_child(read_often).unwrap();
    }
}
