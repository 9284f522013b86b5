//! The disks of all containers. `maintenance.rs` ends a container whose disk has failed.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tidepool_runtime::{Containers, SandboxName};

use crate::disks::failures::{DiskFailure, DiskMonitor};
use crate::disks::sandbox_dir::SandboxDir;
use crate::error::Result;

#[derive(Default)]
pub(crate) struct WatchedDisks {
    disks: Mutex<HashMap<SandboxName, Arc<DiskMonitor>>>,
    /// Held during a kill, so that it cannot hit a successor of the same name.
    killing: tokio::sync::Mutex<()>,
}

impl WatchedDisks {
    /// Watches the disk of a container. Those of the earliest releases have none.
    pub(super) fn add(
        &self,
        name: &SandboxName,
        dir: &SandboxDir,
    ) -> Result<Option<Arc<DiskMonitor>>> {
        let disk = DiskMonitor::open(&dir.0)?.map(Arc::new);
        self.disks
            .lock()
            .extend(disk.clone().map(|disk| (name.clone(), disk)));
        Ok(disk)
    }

    /// Call this before the end of a container, whose processes may be waiting for contents.
    pub(super) async fn abandon(&self, name: &SandboxName) {
        let disk = self.disks.lock().remove(name);
        if let Some(disk) = disk {
            if let Some(served) = &disk.served {
                served.abandon();
            }
            drop(self.killing.lock().await);
        }
    }

    pub(super) fn find_failure(&self, name: &SandboxName) -> Option<DiskFailure> {
        self.disks.lock().get(name)?.find_failure()
    }

    /// Lets [`Self::kill_failed`] know also of disks that have lost only tables. Blocks.
    pub(super) fn search_lost_tables(&self) {
        let disks = Vec::from_iter(self.disks.lock().values().cloned());
        for disk in disks {
            if let Err(e) = disk.search_lost_tables() {
                tracing::debug!(error = %e, "cannot search a disk for lost writes");
            }
        }
    }

    pub(super) async fn kill_failed(&self, runtime: &Containers) {
        let names = Vec::from_iter(self.disks.lock().keys().cloned());
        for name in names {
            let _killing = self.killing.lock().await;
            if self.find_failure(&name).is_some()
                && let Err(e) = runtime.kill(&name).await
            {
                tracing::warn!(%name, error = %e, "cannot end a sandbox whose disk has failed");
            }
        }
    }
}
