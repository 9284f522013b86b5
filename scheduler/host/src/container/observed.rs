//! A container, and all that its last turn saw of it. The steps of a capture work on this.

use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use tidepool_fs::TreeIndex;
use tidepool_fs::capture::LargeFiles;
use tidepool_inspector::memory::MemoryFiles;
use tidepool_inspector::observation::Baseline;
use tidepool_inspector::{Inspector, Mark, SandboxSlot, TouchWatch};
use tidepool_proto::{SandboxId, TreeId};
use tidepool_runtime::{HeldFile, SandboxName};

use crate::container::early_changes::EarlyChanges;
use crate::container::ignored_changes::IgnoredChanges;
use crate::container::memory::pages::SandboxPages;
use crate::disks::failures::DiskMonitor;
use crate::disks::sandbox_dir::SandboxDir;

pub(crate) struct ObservedContainer {
    pub(crate) id: SandboxId,
    pub(crate) name: SandboxName,
    pub(crate) init_pid: u32,
    pub(crate) dir: SandboxDir,
    pub(crate) disk: Option<Arc<DiskMonitor>>,
    /// Set from a restore until the first capture.
    pub(crate) early_changes: Option<EarlyChanges>,
    pub(crate) image: TreeId,
    /// Its memory-backed files right after a fresh start. While they are unchanged, they need no
    /// process image. None if it was restored with processes.
    pub(crate) pristine: Option<MemoryFiles>,
    pub(crate) observed: Registration,
    /// The upper as of the last capture. Without it the next capture walks all files.
    pub(crate) index: Option<Arc<TreeIndex>>,
    /// The upper as of the last checkpoint, to tell ignorable changes from others.
    pub(crate) committed_index: Option<Arc<TreeIndex>>,
    /// Set while `index` is ahead of `committed_index`.
    pub(crate) ignored: Option<IgnoredChanges>,
    /// None if the writes of its disk are not watched.
    pub(crate) large_files: Option<Arc<Mutex<LargeFiles>>>,
    /// The state besides files at the end of the last turn. Unknown parts count as changed.
    pub(crate) baseline: Baseline,
    /// The inspector's counters at the last turn.
    pub(crate) mark: Mark,
    /// The dump of the last checkpoint if turns may keep it, or why it cannot be watched.
    pub(crate) watched_dump: Option<Result<WatchedDump, String>>,
    pub(crate) pages: Arc<Mutex<SandboxPages>>,
}

/// A dump whose processes are watched for touches. `untouched.rs` works with it.
pub(crate) struct WatchedDump {
    pub(crate) at: Instant,
    pub(crate) watch: TouchWatch,
    /// The files that its processes held or watched.
    pub(crate) held: Vec<HeldFile>,
}

/// A registration with the inspector. Dropping it ends the observation.
pub(crate) struct Registration {
    pub(crate) inspector: Arc<Inspector>,
    pub(crate) slot: SandboxSlot,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.inspector.unregister(self.slot);
    }
}
