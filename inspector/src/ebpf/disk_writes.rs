//! The maps of `bpf/disk_writes.h`, and the writes of each watched disk until they are taken.
//! `LoadedProbes` owns them, and `DiskWatch` reads them.

use std::any::Any;
use std::collections::HashMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use aya::maps::{self, MapData, MapError, RingBuf};

use super::programs::Hook;

pub(super) const DISK_HOOK: Hook = Hook::new("tp_disk_write", "block_rq_complete");

const SECTOR: u64 = 512;
/// The most separate ranges that are kept for one disk.
const MAX_RANGES: usize = 1 << 16;
/// How long a take waits for an entry that is just being written.
const MAX_WAIT: Duration = Duration::from_millis(200);

/// The number of one watch. The number of its device may be used again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct DiskId(u32);

/// `DISKS`, whose values are the fields of `struct watched_disk`.
type DiskMap = maps::HashMap<MapData, u32, [u64; 3]>;

pub(crate) struct DiskLog {
    watched: DiskMap,
    log: RingBuf<MapData>,
    disks: HashMap<DiskId, PendingWrites>,
    last_id: u32,
    /// Keeps the hook attached while a disk is watched.
    pub(super) link: Option<Box<dyn Any + Send>>,
    /// Why the hook cannot be used.
    pub(crate) obstacle: Option<String>,
    /// Only for tests: the hook is never attached.
    pub(super) is_left_out: bool,
}

#[derive(Default)]
struct PendingWrites {
    dev: u32,
    ranges: Vec<Range<u64>>,
    has_overflowed: bool,
    drained_sectors: u64,
    /// The sectors for which the log had no room, as of the last take.
    lost_sectors: u64,
}

pub(crate) struct LoggedWrites {
    /// Sorted, separate ranges of bytes. `None` if some were lost.
    pub(crate) ranges: Option<Vec<Range<u64>>>,
    /// All sectors that the hook has seen since the watch began.
    pub(crate) seen_sectors: u64,
}

impl DiskLog {
    pub(super) fn new(watched: DiskMap, log: RingBuf<MapData>) -> Self {
        Self {
            watched,
            log,
            disks: HashMap::new(),
            last_id: 0,
            link: None,
            obstacle: None,
            is_left_out: false,
        }
    }

    /// Begins to log a device's writes. An earlier watch of that device ends.
    pub(super) fn add_disk(&mut self, dev: u32) -> Result<DiskId, MapError> {
        self.last_id = self.last_id.wrapping_add(1);
        let id = DiskId(self.last_id);
        self.watched.insert(&dev, &[u64::from(id.0), 0, 0], 0)?;
        self.disks.retain(|_, disk| disk.dev != dev);
        self.disks.entry(id).or_default().dev = dev;
        Ok(id)
    }

    pub(crate) fn remove_disk(&mut self, id: DiskId) {
        if let Some(disk) = self.disks.remove(&id) {
            let _ = self.watched.remove(&disk.dev);
        }
        if self.disks.is_empty() {
            self.link = None;
        }
    }

    pub(crate) fn drain(&mut self) {
        while let Some(entry) = self.log.next() {
            if let Some((id, sectors)) = decode_write(&entry)
                && let Some(disk) = self.disks.get_mut(&id)
            {
                disk.add_write(sectors);
            }
        }
    }

    /// Takes at least the writes that were complete before this call.
    pub(crate) fn take_writes(&mut self, id: DiskId) -> Option<LoggedWrites> {
        let (dev, began) = (self.disks.get(&id)?.dev, Instant::now());
        let [_, seen_sectors, _] = self.watched.get(&dev, 0).ok()?;
        while began.elapsed() < MAX_WAIT {
            self.drain();
            let [_, _, lost] = self.watched.get(&dev, 0).ok()?;
            let disk = self.disks.get_mut(&id)?;
            if disk.drained_sectors + lost >= seen_sectors {
                return Some(LoggedWrites {
                    ranges: disk.take_ranges(lost),
                    seen_sectors,
                });
            }
            std::thread::yield_now();
        }
        None
    }
}

/// Decodes a `struct disk_write` to its disk and sectors.
fn decode_write(entry: &[u8]) -> Option<(DiskId, Range<u64>)> {
    let (first, rest) = entry.split_first_chunk()?;
    let (count, rest) = rest.split_first_chunk()?;
    let id = DiskId(u32::from_ne_bytes(*rest.first_chunk()?));
    let first = u64::from_ne_bytes(*first);
    let end = first.checked_add(u32::from_ne_bytes(*count).into())?;
    end.checked_mul(SECTOR).map(|_| (id, first..end))
}

impl PendingWrites {
    fn add_write(&mut self, sectors: Range<u64>) {
        self.drained_sectors += sectors.end - sectors.start;
        if self.has_overflowed {
            return;
        }
        if self.ranges.len() == self.ranges.capacity() {
            self.merge_ranges();
            if self.ranges.len() > MAX_RANGES {
                (self.ranges, self.has_overflowed) = (Vec::new(), true);
                return;
            }
            self.ranges.reserve_exact(self.ranges.len());
        }
        let bytes = sectors.start * SECTOR..sectors.end * SECTOR;
        self.ranges.push(bytes);
    }

    fn merge_ranges(&mut self) {
        self.ranges.sort_by_key(|range| range.start);
        self.ranges.dedup_by(|next, kept| {
            let touches = next.start <= kept.end;
            if touches {
                kept.end = kept.end.max(next.end);
            }
            touches
        });
    }

    fn take_ranges(&mut self, lost_sectors: u64) -> Option<Vec<Range<u64>>> {
        let is_whole = !self.has_overflowed && lost_sectors == self.lost_sectors;
        (self.has_overflowed, self.lost_sectors) = (false, lost_sectors);
        self.merge_ranges();
        is_whole.then_some(std::mem::take(&mut self.ranges))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_or_too_many_writes_spoil_one_take() {
        let mut disk = PendingWrites::default();
        (0..2 * MAX_RANGES as u64 + 1).for_each(|n| disk.add_write(2 * n..2 * n + 1));
        assert_eq!(disk.take_ranges(0), None);
        assert_eq!(disk.take_ranges(8), None);
        for sectors in [8..9, 0..3, 1..2, 3..4] {
            disk.add_write(sectors);
        }
        assert_eq!(disk.take_ranges(8), Some(vec![0..2048, 4096..4608]));
    }
}
