//! Asks the file system where a file lies on its disk, for the capture of large files.

use std::os::fd::{AsRawFd, BorrowedFd};

use tidepool_scheduler_core::rechunking::{BlockMap, Extent};

// From `linux/fiemap.h`.
const FS_IOC_FIEMAP: u32 = 0xC020_660B;
const FLAG_SYNC: u32 = 1;
const EXTENT_LAST: u32 = 1;
const EXTENT_UNWRITTEN: u32 = 0x800;
const EXTENT_MERGED: u32 = 0x1000;

const EXTENTS_PER_CALL: usize = 256;
/// A file in more pieces has no map.
const MAX_EXTENTS: usize = 1 << 18;

/// `struct fiemap`.
#[repr(C)]
struct Request {
    start: u64,
    len: u64,
    flags: u32,
    mapped: u32,
    capacity: u32,
    reserved: u32,
    extents: [RawExtent; EXTENTS_PER_CALL],
}

/// `struct fiemap_extent`.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct RawExtent {
    logical: u64,
    physical: u64,
    len: u64,
    reserved: [u64; 2],
    flags: u32,
    more_reserved: [u32; 3],
}

/// Writes a file's dirty pages to the disk, and returns its places there. `None` if that fails, or
/// if some data lies in no plain block.
pub(crate) fn sync_and_map(fd: BorrowedFd<'_>, size: u64) -> Option<BlockMap> {
    let (mut extents, mut start) = (Vec::new(), 0);
    for _ in 0..MAX_EXTENTS / EXTENTS_PER_CALL {
        let mut request = Request {
            start,
            len: u64::MAX,
            flags: FLAG_SYNC,
            mapped: 0,
            capacity: EXTENTS_PER_CALL as u32,
            reserved: 0,
            extents: [RawExtent::default(); EXTENTS_PER_CALL],
        };
        // SAFETY: the request has room for as many extents as it says, and outlives the call.
        if unsafe { libc::ioctl(fd.as_raw_fd(), FS_IOC_FIEMAP as _, &raw mut request) } != 0 {
            return None;
        }
        let found = request.extents.get(..request.mapped as usize)?;
        for raw in found {
            match raw.flags & !(EXTENT_LAST | EXTENT_MERGED) {
                0 => extents.push(Extent {
                    logical: raw.logical,
                    physical: raw.physical,
                    len: raw.len,
                }),
                // Reserved space reads as zeros.
                EXTENT_UNWRITTEN => {}
                _ => return None,
            }
            start = raw.logical + raw.len;
        }
        if start >= size || (found.last()).is_none_or(|raw| raw.flags & EXTENT_LAST != 0) {
            return BlockMap::new(size, extents);
        }
    }
    None
}
