//! Finds the blocks that a file has allocated but whose bytes no tree stores, for `entry`: written
//! zeros, and space from `fallocate`. See `docs/design/50-chunking.md`.

use std::cmp::Reverse;
use std::ops::Range;
use std::os::fd::BorrowedFd;

use rustix::io::Errno;
use tidepool_proto::tree::MAX_RESERVED;

use crate::block_set::BlockSet;
use crate::fiemap::list_allocated;

/// Returns the reserved blocks of a file whose content has `data`, and which takes `taken_bytes`.
pub(super) fn find_reserved(
    fd: BorrowedFd<'_>,
    size: u64,
    taken_bytes: u64,
    data: &BlockSet,
) -> Result<Vec<Range<u32>>, Errno> {
    if data.covers(size) && taken_bytes <= data.count_bytes() {
        return Ok(Vec::new());
    }
    let mut allocated = match list_allocated(fd, false) {
        Err(Errno::OPNOTSUPP | Errno::NOTTY) => return Ok(Vec::new()),
        allocated => allocated?,
    };
    if !allocated.covers(size) && allocated.count_bytes() < taken_bytes {
        // The kernel can miss blocks that it is just writing back.
        allocated = list_allocated(fd, true).unwrap_or(allocated);
    }
    Ok(choose_ranges(&allocated, data))
}

/// Returns one range for each allocated run: from its first block without data to its last.
fn choose_ranges(allocated: &BlockSet, data: &BlockSet) -> Vec<Range<u32>> {
    let span_gaps = |run: &Range<u64>| {
        let gaps = data.list_gaps(run.clone());
        Some(u32::try_from(gaps.first()?.start).ok()?..u32::try_from(gaps.last()?.end).ok()?)
    };
    let mut ranges = Vec::from_iter(allocated.ranges().iter().filter_map(span_gaps));
    if ranges.len() > MAX_RESERVED {
        ranges.sort_by_key(|range| Reverse(range.len()));
        ranges.truncate(MAX_RESERVED);
        ranges.sort_unstable_by_key(|range| range.start);
    }
    ranges.shrink_to_fit();
    ranges
}
