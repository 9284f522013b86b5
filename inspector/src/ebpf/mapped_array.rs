//! An eBPF array map in this process's memory. `sandbox_table` and `host_writes` build on it.

use std::io;
use std::ops::Deref;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::ptr::NonNull;

/// A value that the eBPF programs and this process access at the same time.
///
/// # Safety
/// The type must consist of atomics only, in the layout that the programs use.
pub(super) unsafe trait SharedWithKernel: Sync {}

/// The values of an array map, mapped until this is dropped.
pub(super) struct MappedArray<T> {
    start: NonNull<T>,
    len: usize,
}

// SAFETY: `T` consists of atomics, and the memory belongs to this value alone.
unsafe impl<T: SharedWithKernel> Send for MappedArray<T> {}

impl<T: SharedWithKernel> MappedArray<T> {
    /// Maps the first `len` values of a map that was created with `BPF_F_MMAPABLE`.
    pub(super) fn map(map: BorrowedFd<'_>, len: usize) -> io::Result<Self> {
        // SAFETY: a new mapping at an address of the kernel's choice.
        let start = unsafe {
            libc::mmap(
                std::ptr::null_mut(),
                len * size_of::<T>(),
                libc::PROT_READ | libc::PROT_WRITE,
                libc::MAP_SHARED,
                map.as_raw_fd(),
                0,
            )
        };
        if start == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        let start = NonNull::new(start.cast()).ok_or(io::ErrorKind::InvalidData)?;
        Ok(Self { start, len })
    }
}

impl<T: SharedWithKernel> Deref for MappedArray<T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        // SAFETY: the mapping has `len` values and lives as long as `self`. Every bit pattern is a
        // valid atomic.
        unsafe { std::slice::from_raw_parts(self.start.as_ptr(), self.len) }
    }
}

impl<T> Drop for MappedArray<T> {
    fn drop(&mut self) {
        // SAFETY: mapped in `map` with this length; no reference to it outlives `self`.
        unsafe { libc::munmap(self.start.as_ptr().cast(), self.len * size_of::<T>()) };
    }
}
