//! The containers that depend on a disk server. `maintenance.rs` ends those whose disk has failed.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tidepool_runtime::{Runtime, SandboxName};

use crate::disks::sandbox_dir::SandboxDir;
use crate::disks::served_disk::ServedDisk;
use crate::error::{Context, Result};

#[derive(Default)]
pub(crate) struct ServedDisks {
    disks: Mutex<HashMap<SandboxName, Arc<ServedDisk>>>,
    /// Held during a kill, so that it cannot hit a successor of the same name.
    killing: tokio::sync::Mutex<()>,
}

impl ServedDisks {
    /// Watches the disk of a container, if it has a server.
    pub(super) fn add(
        &self,
        name: &SandboxName,
        dir: &SandboxDir,
    ) -> Result<Option<Arc<ServedDisk>>> {
        let disk = ServedDisk::open(&dir.0)
            .context("opening a served disk")?
            .map(Arc::new);
        self.disks
            .lock()
            .extend(disk.clone().map(|disk| (name.clone(), disk)));
        Ok(disk)
    }

    /// Call this before the end of a container, whose processes may be waiting for contents.
    pub(super) async fn abandon(&self, name: &SandboxName) {
        let disk = self.disks.lock().remove(name);
        if let Some(disk) = disk {
            disk.abandon();
            drop(self.killing.lock().await);
        }
    }

    pub(super) fn find_failure(&self, name: &SandboxName) -> Option<String> {
        self.disks.lock().get(name)?.find_failure()
    }

    pub(super) async fn kill_failed(&self, runtime: &Runtime) {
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
