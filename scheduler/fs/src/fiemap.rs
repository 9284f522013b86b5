//! Asks the file system where a file lies on its disk, for the capture of large files and of
//! reserved space.

use std::os::fd::{AsRawFd, BorrowedFd};

use rustix::io::Errno;
use tidepool_scheduler_core::rechunking::{BlockMap, Extent};

use crate::block_set::BlockSet;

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
    let (mut extents, mut is_plain) = (Vec::new(), true);
    let visited = visit_extents(fd, FLAG_SYNC, |raw| {
        match raw.flags & !(EXTENT_LAST | EXTENT_MERGED) {
            0 if extents.len() < MAX_EXTENTS => extents.push(Extent {
                logical: raw.logical,
                physical: raw.physical,
                len: raw.len,
            }),
            // Reserved space reads as zeros.
            EXTENT_UNWRITTEN => {}
            _ => is_plain = false,
        }
        is_plain && raw.logical + raw.len < size
    });
    BlockMap::new(size, extents).filter(|_| is_plain && visited.is_ok())
}

/// Returns the blocks for which a file has space: also unwritten ones, those beyond its end, and
/// those whose place is not chosen yet. With `sync`, its dirty pages go to the disk first.
pub(crate) fn list_allocated(fd: BorrowedFd<'_>, sync: bool) -> Result<BlockSet, Errno> {
    let mut blocks = BlockSet::default();
    visit_extents(fd, if sync { FLAG_SYNC } else { 0 }, |raw| {
        blocks.add_bytes(raw.logical..raw.logical + raw.len);
        true
    })?;
    Ok(blocks)
}

/// Visits a file's extents in order, as long as `visit` returns true.
fn visit_extents(
    fd: BorrowedFd<'_>,
    flags: u32,
    mut visit: impl FnMut(&RawExtent) -> bool,
) -> Result<(), Errno> {
    let mut start = 0;
    loop {
        let mut request = Request {
            start,
            len: u64::MAX,
            flags,
            mapped: 0,
            capacity: EXTENTS_PER_CALL as u32,
            reserved: 0,
            extents: [RawExtent::default(); EXTENTS_PER_CALL],
        };
        // SAFETY: the request has room for as many extents as it says, and outlives the call.
        if unsafe { libc::ioctl(fd.as_raw_fd(), FS_IOC_FIEMAP as _, &raw mut request) } != 0 {
            return Err(Errno::from_io_error(&std::io::Error::last_os_error()).unwrap_or(Errno::IO));
        }
        let found = request.extents.get(..request.mapped as usize);
        let found = found.ok_or(Errno::IO)?;
        let goes_on = found.iter().all(&mut visit);
        match found.last() {
            Some(last) if goes_on && last.flags & EXTENT_LAST == 0 => {
                start = last.logical + last.len
            }
            _ => return Ok(()),
        }
    }
}
