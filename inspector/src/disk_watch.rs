//! Tells which ranges of a sandbox's disk were written, so that a capture can skip the others.
//!
//! Each take is checked against the device's own statistics: `docs/design/06-changed-ranges.md`.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use crate::ebpf::disk_writes::DiskId;
use crate::error::InspectorError;
use crate::registry::{Registry, lock};

pub(crate) const PURPOSE: &str = "watch a disk";

/// The watch of one loop device. See [`Inspector::watch_disk`](crate::Inspector::watch_disk).
#[must_use = "dropping it ends the watch"]
pub struct DiskWatch {
    registry: Arc<Mutex<Registry>>,
    id: DiskId,
    statistics: PathBuf,
    /// At least so many of the device's written sectors had passed the hook by at the last take.
    unseen_sectors: i128,
    /// How often the kernel had skipped the hook then, for any device.
    skipped_hooks: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Statistics {
    /// Discarded sectors count too.
    written_sectors: u64,
    is_idle: bool,
}

fn read_statistics(path: &Path) -> Option<Statistics> {
    let text = std::fs::read_to_string(path).ok()?;
    let field = |n| text.split_whitespace().nth(n)?.parse::<u64>().ok();
    let (written, in_flight, discarded) = (field(6)?, field(8)?, field(13)?);
    Some(Statistics {
        written_sectors: written + discarded,
        // A device that keeps no statistics shows zeros.
        is_idle: in_flight == 0 && field(0)? > 0,
    })
}

impl DiskWatch {
    pub(crate) fn begin(registry: &Arc<Mutex<Registry>>, dev: u64) -> Result<Self, InspectorError> {
        let number = format!("{}:{}", libc::major(dev), libc::minor(dev));
        let device = Path::new("/sys/dev/block").join(&number);
        // The requests of a partition or a stacked device have other sectors than its files.
        if !device.join("loop").exists() {
            let text = format!("device {number} is no loop device");
            return Err(InspectorError::lacking(text));
        }
        let id = lock(registry).require_probes(PURPOSE)?.watch_disk(dev)?;
        let mut watch = Self {
            registry: registry.clone(),
            id,
            statistics: device.join("stat"),
            unseen_sectors: i128::MIN,
            skipped_hooks: 0,
        };
        watch.take_writes();
        Ok(watch)
    }

    /// Takes the writes that ended since the last take, as sorted, separate ranges of bytes.
    /// `None` means that any part of the disk may have been written.
    pub fn take_writes(&mut self) -> Option<Vec<Range<u64>>> {
        // The device counts a request after the hook has seen it, so this reading comes first.
        let before = read_statistics(&self.statistics)?;
        let mut registry = lock(&self.registry);
        let probes = registry.require_probes(PURPOSE).ok()?;
        let logged = probes.disks.take_writes(self.id)?;
        let skipped = probes.count_skipped_disk_hooks().ok()?;
        drop(registry);

        let unseen = i128::from(before.written_sectors) - i128::from(logged.seen_sectors);
        let is_whole = if skipped == self.skipped_hooks {
            unseen <= self.unseen_sectors
        } else {
            // Only the count of a device at rest proves that the skip was for another one.
            let is_at_rest = before.is_idle && read_statistics(&self.statistics) == Some(before);
            is_at_rest && unseen == self.unseen_sectors
        };
        self.unseen_sectors = self.unseen_sectors.max(unseen);
        self.skipped_hooks = skipped;
        logged.ranges.filter(|_| is_whole)
    }

    /// Whether the device has no request under way.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        read_statistics(&self.statistics).is_some_and(|now| now.is_idle)
    }
}

impl Drop for DiskWatch {
    fn drop(&mut self) {
        if let Ok(probes) = lock(&self.registry).require_probes(PURPOSE) {
            probes.disks.remove_disk(self.id);
        }
    }
}
