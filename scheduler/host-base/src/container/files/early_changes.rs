//! The changes of a computed disk before the inspector watched it: those of the overlay, the
//! container's start and the daemon. With them, the first capture need not read all files.

use std::fs::File;
use std::io;
use std::sync::Arc;

use tidepool_basics::tasks::{self, BlockingTask};
use tidepool_fs::ext4::InodeStamps;
use tidepool_inspector::{DirtyInode, FileEffects};

use crate::disks::sandbox_disk::Disk;

/// A search that runs beside the first command.
pub(crate) struct EarlyChanges(BlockingTask<io::Result<Vec<DirtyInode>>>);

impl EarlyChanges {
    /// Call this once the inspector reports all further changes.
    pub(super) fn search(disk: &Disk, stamps: Arc<InodeStamps>) -> Self {
        let device = disk.find_device().and_then(File::open);
        Self(tasks::spawn_blocking(move || {
            let changed = stamps.find_changed(&device?)?.into_iter();
            Ok(changed
                .map(|d| DirtyInode {
                    ino: d.ino,
                    dev: d.dev,
                    generation: d.generation,
                })
                .collect())
        }))
    }

    pub(super) async fn finish(self) -> FileEffects {
        match self.0.await.unwrap_or_else(|e| Err(e.into())) {
            Ok(changed) => FileEffects::Inodes(changed),
            Err(e) => FileEffects::Everything {
                reason: format!("the inodes of the disk cannot be read: {e}"),
            },
        }
    }
}
