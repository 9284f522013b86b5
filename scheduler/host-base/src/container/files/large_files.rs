//! Joins the inspector's watch of a sandbox's disk to the capture of its large files. `mod.rs`
//! begins the watch, and `reader.rs` reads by it.

use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use tidepool_basics::tasks;
use tidepool_fs::TreeIndex;
use tidepool_fs::capture::{DiskWrites, LargeFiles};
use tidepool_inspector::DiskWatch;
use tidepool_runtime::Shortcut;

use crate::container::host::ContainerHost;
use crate::error::chain;

struct WatchedDisk(DiskWatch);

impl DiskWrites for WatchedDisk {
    fn take_writes(&mut self) -> Option<Vec<Range<u64>>> {
        self.0.take_writes()
    }

    fn is_idle(&self) -> bool {
        self.0.is_idle()
    }
}

/// Begins to watch the disk of an upper. `restored` is the index of its files if nothing has run
/// on them yet. Without a result, captures read changed files whole.
pub(super) async fn watch_large_files(
    host: &ContainerHost,
    upper: PathBuf,
    restored: Option<Arc<TreeIndex>>,
) -> Option<Arc<Mutex<LargeFiles>>> {
    if !host
        .runtime
        .resources()
        .shortcuts()
        .is_on(Shortcut::ChangedRanges)
    {
        return None;
    }
    let inspector = host.inspector.clone();
    let begin = move || {
        let watch = inspector.watch_disk(std::fs::metadata(&upper).ok()?.dev());
        let watch = watch.inspect_err(|e| {
            let (upper, error) = (upper.display(), chain(e));
            tracing::info!(%upper, %error, "cannot watch a disk, reading its large files whole");
        });
        let mut files = LargeFiles::new(Box::new(WatchedDisk(watch.ok()?)));
        if let Some(index) = restored {
            files.adopt_files(&upper, &index);
        }
        Some(Arc::new(Mutex::new(files)))
    };
    tasks::spawn_blocking(begin).await.ok()?
}
