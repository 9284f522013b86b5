//! Notices a state directory that takes no writes. `cluster/lease_keeper.rs` then lets the lease
//! end, so that the sandboxes go on elsewhere. The last write also tells the next daemon when this
//! daemon has ended.

use std::fs::File;
use std::io::ErrorKind::StorageFull;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use parking_lot::Mutex;
use tidepool_proto::ErrorKind;

use crate::error::{Context, HostError, Result};

const FILE: &str = "disk.probe";
const INTERVAL: Duration = Duration::from_millis(500);
/// A write without a sync takes this long only on a frozen or hung file system.
const STALL: Duration = Duration::from_secs(2);

pub struct DiskProbe {
    /// The start of the write that is under way.
    writing_since: Arc<Mutex<Option<Instant>>>,
}

impl DiskProbe {
    /// Starts a thread that writes to a file in `dir` as long as the daemon lives.
    pub fn start(dir: &Path) -> Result<Self> {
        let path = dir.join(FILE);
        let file = File::create(&path).context(format!("making {}", path.display()))?;
        let writing_since = Arc::new(Mutex::new(None));
        let since = writing_since.clone();
        std::thread::spawn(move || {
            loop {
                *since.lock() = Some(Instant::now());
                // A full disk has its own condition. After any other error the clock runs on.
                while (file.write_all_at(b"\n", 0)).is_err_and(|e| e.kind() != StorageFull) {
                    std::thread::sleep(INTERVAL);
                }
                *since.lock() = None;
                std::thread::sleep(INTERVAL);
            }
        });
        Ok(Self { writing_since })
    }

    /// Call this before [`Self::start`].
    pub fn read_last_write_ms(dir: &Path) -> Option<u64> {
        let written = dir.join(FILE).metadata().ok()?.modified().ok()?;
        Some(written.duration_since(UNIX_EPOCH).ok()?.as_millis() as u64)
    }

    /// Fails while the file system takes no writes.
    pub fn check(&self) -> Result<()> {
        if self
            .writing_since
            .lock()
            .is_none_or(|since| since.elapsed() < STALL)
        {
            return Ok(());
        }
        let text = "the state directory takes no writes; thaw its file system, or repair its disk";
        Err(HostError::new(ErrorKind::Unavailable, text))
    }
}
