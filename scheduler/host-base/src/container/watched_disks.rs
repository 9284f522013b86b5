//! The disks of all containers. `maintenance.rs` ends a container whose disk has failed.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tidepool_runtime::{Containers, SandboxName};

use crate::disks::failures::{DiskFailure, DiskMonitor};
use crate::disks::sandbox_dir::SandboxDir;
use crate::error::Result;

/// The disks that one look covers, unless the host's disk is short of space.
const DISKS_PER_LOOK: usize = 16;

/// One of the periodic looks at the disks. Each commit probes its own disk, so a failure that a
/// look leaves out loses nothing.
#[derive(Clone, Copy)]
pub(super) struct Look {
    pub(super) number: usize,
    /// Writes may be failing, so the look covers all disks.
    pub(super) is_space_short: bool,
}

impl Look {
    fn covers(self, index: usize, count: usize) -> bool {
        let stride = count.div_ceil(DISKS_PER_LOOK);
        self.is_space_short || index % stride == self.number % stride
    }
}

#[derive(Default)]
pub struct WatchedDisks {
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

    /// Each look covers the served disks too, since programs hang once a server has ended.
    fn select_disks(&self, look: Look) -> Vec<(SandboxName, Arc<DiskMonitor>)> {
        let disks = self.disks.lock();
        let chosen = (disks.iter().enumerate())
            .filter(|(index, (_, disk))| disk.has_servers() || look.covers(*index, disks.len()));
        let own = chosen.map(|(_, (name, disk))| (name.clone(), disk.clone()));
        own.collect()
    }

    /// Lets [`Self::kill_failed`] know also of disks that have lost only tables. Blocks.
    pub(super) fn search_lost_tables(&self, look: Look) {
        for (_, disk) in self.select_disks(look) {
            if let Err(e) = disk.search_lost_tables() {
                tracing::debug!(error = %e, "cannot search a disk for lost writes");
            }
        }
    }

    pub(super) async fn kill_failed(&self, runtime: &Containers, look: Look) {
        for (name, _) in self.select_disks(look) {
            let _killing = self.killing.lock().await;
            if self.find_failure(&name).is_some()
                && let Err(e) = runtime.kill(&name).await
            {
                tracing::warn!(%name, error = %e, "cannot end a sandbox whose disk has failed");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn looks_are_bounded_and_cover_each_disk_in_turn() {
        for count in [1, 16, 17, 1000] {
            let cover = |number, is_space_short| {
                let look = Look {
                    number,
                    is_space_short,
                };
                Vec::from_iter((0..count).filter(|index| look.covers(*index, count)))
            };
            let looks = (0..usize::div_ceil(count, DISKS_PER_LOOK)).map(|n| cover(n + 5, false));
            let looks = Vec::from_iter(looks);
            assert!(looks.iter().all(|look| look.len() <= DISKS_PER_LOOK));
            let mut covered = looks.concat();
            covered.sort_unstable();
            assert_eq!(covered, Vec::from_iter(0..count));
            assert_eq!(cover(0, true), covered);
        }
    }
}
