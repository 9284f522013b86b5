//! Copies of disks with the verified files of a checkpoint. Further forks and restores of it clone
//! such a disk, and neither fetch nor verify. `staging.rs` calls this.
//!
//! The first staging of a tree keeps no copy, since most are the only one. A copy has no file name,
//! so it vanishes with the daemon.

use std::collections::HashMap;
use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tidepool_fs::TreeIndex;
use tidepool_proto::TreeId;
use tokio::sync::OwnedMutexGuard;
use tokio_util::task::AbortOnDropHandle;

/// A tree is forgotten after this time without a staging.
const KEPT_TIME: Duration = Duration::from_secs(60);
/// Further trees are staged without a copy.
const MAX_TREES: usize = 64;

/// A tree, and the limit of its disk.
type Key = (TreeId, u64);
type Slot = Arc<tokio::sync::Mutex<Option<Arc<StagedDisk>>>>;

/// The findings of a staging that hold for each clone of its disk.
#[derive(Clone)]
pub(crate) struct VerifiedFiles {
    pub(crate) index: Arc<TreeIndex>,
    /// Why some files have other inode numbers than at the checkpoint.
    pub(crate) lost_numbers: Option<String>,
}

pub(crate) struct StagedDisk {
    pub(crate) image: File,
    pub(crate) files: VerifiedFiles,
}

/// The way to stage a tree.
pub(crate) enum DiskSource {
    Fetch,
    /// Fetch it, and put a copy into the slot. Other stagings of the tree wait until then.
    FetchAndKeep(OwnedMutexGuard<Option<Arc<StagedDisk>>>),
    Clone(Arc<StagedDisk>),
}

/// The trees that were staged lately, each with the timer that forgets it.
#[derive(Default)]
pub(crate) struct StagedDisks(Mutex<HashMap<Key, (Slot, AbortOnDropHandle<()>)>>);

impl StagedDisks {
    pub(crate) async fn choose_source(self: &Arc<Self>, tree: TreeId, limit: u64) -> DiskSource {
        let Some(slot) = self.note_staging((tree, limit)) else {
            return DiskSource::Fetch;
        };
        let slot = slot.lock_owned().await;
        match &*slot {
            Some(disk) => DiskSource::Clone(disk.clone()),
            None => DiskSource::FetchAndKeep(slot),
        }
    }

    /// Frees the space of all copies that are not being cloned.
    pub(crate) fn clear(&self) {
        self.0.lock().clear();
    }

    /// Returns the slot of a tree that was staged lately.
    fn note_staging(self: &Arc<Self>, key: Key) -> Option<Slot> {
        let mut trees = self.0.lock();
        let slot = trees.remove(&key).map(|(slot, _)| slot);
        if trees.len() < MAX_TREES {
            let this = self.clone();
            let timer = tokio::spawn(async move {
                tokio::time::sleep(KEPT_TIME).await;
                let expired = this.0.lock().remove(&key);
                // Closing a large file takes a while.
                tokio::task::spawn_blocking(move || drop(expired));
            });
            let timer = AbortOnDropHandle::new(timer);
            trees.insert(key, (slot.clone().unwrap_or_default(), timer));
        }
        slot
    }
}
