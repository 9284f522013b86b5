//! The memory that outlives a disk server: its open requests, and the marks of written sectors.
//! All zeros are its first state. Only servers of one binary share it.

use std::cell::UnsafeCell;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::sync::atomic::{AtomicBool, AtomicU64};

use super::fuse::{MAX_BYTES, MAX_REQUESTS};

const THREADS: usize = 2;

#[repr(C)]
pub(super) struct State {
    pub(super) has_ended: AtomicBool,
    pub(super) parked: [ParkedRead; 2 * MAX_REQUESTS],
    pub(super) slots: [Slot; THREADS],
}

/// The request of one thread. The kernel writes it here, so it is never in a process alone.
#[repr(C)]
pub(super) struct Slot {
    /// The id of the last write that is complete. Its repetition could undo a later one.
    pub(super) done: AtomicU64,
    pub(super) request: UnsafeCell<[u8; MAX_BYTES + 4096]>,
}

// SAFETY: one thread of one process at a time uses a slot.
unsafe impl Sync for Slot {}

/// A read that waits for contents.
#[repr(C)]
pub(super) struct ParkedRead {
    /// 0 if the entry is free. It is set last.
    pub(super) id: AtomicU64,
    pub(super) start: AtomicU64,
    pub(super) end: AtomicU64,
}

pub(super) struct SharedMemory {
    pub(super) state: &'static State,
    pub(super) marks: &'static [AtomicU64],
}

impl SharedMemory {
    pub(super) fn map(file: BorrowedFd<'_>, mark_words: usize) -> io::Result<Self> {
        let len = size_of::<State>() + mark_words * size_of::<u64>();
        rustix::fs::ftruncate(file, len as u64)?;
        let (access, anywhere) = (libc::PROT_READ | libc::PROT_WRITE, std::ptr::null_mut());
        // SAFETY: the mapping is new, long enough and never unmapped. It holds zeros, or values
        // that this code has written.
        unsafe {
            let start = libc::mmap(anywhere, len, access, libc::MAP_SHARED, file.as_raw_fd(), 0);
            // The kernel fails a request if a killed thread has to fault in its buffer.
            if start == libc::MAP_FAILED
                || libc::madvise(start, size_of::<State>(), libc::MADV_POPULATE_WRITE) != 0
                || libc::mlock(start, size_of::<State>()) != 0
            {
                return Err(io::Error::last_os_error());
            }
            let state = start.cast::<State>();
            let marks = std::slice::from_raw_parts(state.add(1).cast(), mark_words);
            Ok(Self {
                state: &*state,
                marks,
            })
        }
    }
}
