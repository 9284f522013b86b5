//! Empty disks that are mounted before a sandbox needs one. `Disks::create_disk` takes them.
//!
//! A spare disk has neither a file name nor a mount point, so it vanishes with the daemon.

use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::Duration;

use parking_lot::Mutex;

use crate::disks::failures::probe_disk;
use crate::disks::sandbox_disk::{Disk, UnplacedDisk};
use crate::error::{Context, Result};

/// One more disk waits in the thread that makes them.
const QUEUED_DISKS: usize = 1;
/// The next disk is made after this, when the sandbox that took one has probably started.
const REFILL_PAUSE: Duration = Duration::from_millis(150);
const PAUSE_AFTER_ERROR: Duration = Duration::from_secs(30);

/// Disks of one limit.
pub(crate) struct SpareDisks {
    limit: u64,
    ready: Mutex<Receiver<UnplacedDisk>>,
}

impl SpareDisks {
    /// Starts to make disks of `limit` bytes on the file system of `dir`.
    pub(crate) fn start(dir: PathBuf, limit: u64) -> Self {
        let (made, ready) = sync_channel(QUEUED_DISKS);
        std::thread::spawn(move || {
            loop {
                match make_disk(&dir, limit).map(|disk| made.send(disk)) {
                    Ok(Ok(())) => std::thread::sleep(REFILL_PAUSE),
                    Ok(Err(_)) => return,
                    Err(e) => {
                        tracing::debug!(error = %e, "cannot make a spare disk");
                        std::thread::sleep(PAUSE_AFTER_ERROR);
                    }
                }
            }
        });
        Self {
            limit,
            ready: Mutex::new(ready),
        }
    }

    /// Makes and mounts an empty disk in `dir`, unless it is there. It is a spare one if one fits.
    pub(crate) fn create(&self, dir: &Path, limit: u64) -> Result<()> {
        let disk = Disk::new(dir);
        let fits = limit == self.limit && !disk.is_mounted();
        let spare = fits.then(|| self.ready.lock().try_recv().ok()).flatten();
        let place = |spare| {
            disk.place(spare, limit).context("placing it")?;
            probe_disk(dir, "a new sandbox")
        };
        if let Some(Err(e)) = spare.map(place) {
            tracing::warn!(error = %e, "cannot use a spare disk, making a new one");
            disk.discard();
        }
        disk.create(limit)
    }
}

fn make_disk(dir: &Path, limit: u64) -> Result<UnplacedDisk> {
    let mut options = File::options();
    options.read(true).write(true).mode(0o600);
    let image = options.custom_flags(libc::O_TMPFILE).open(dir);
    UnplacedDisk::create(image.context("making a file without a name")?, limit)
}
