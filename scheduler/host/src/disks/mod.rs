//! The disks of sandboxes, and the free space that they share with the store. Back ends take disks
//! from [`Disks`]. See `docs/design/46-sandbox-disks.md`.

pub(crate) mod detached_mount;
mod empty_disks;
pub mod free_space;
pub(crate) mod loop_device;
pub mod sandbox_dir;
pub mod sandbox_disk;
mod spare_disks;
mod sparse_copy;
pub(crate) mod staged_disks;
pub mod trash;

use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use crate::disks::free_space::DiskSpace;
use crate::disks::sandbox_dir::SandboxDir;
use crate::disks::sandbox_disk::Disk;
use crate::disks::spare_disks::SpareDisks;
use crate::disks::staged_disks::StagedDisks;
use crate::disks::trash::Trash;
use crate::error::{Context, Result};
use crate::state::limits::Limits;
use crate::state::state_dir::StateDir;

pub(crate) struct Disks {
    pub(crate) space: Arc<DiskSpace>,
    pub(crate) staged: Arc<StagedDisks>,
    pub(crate) trash: Trash,
    spares: Arc<SpareDisks>,
    of_builds: Mutex<Vec<Weak<SandboxDir>>>,
}

impl Disks {
    pub(crate) fn open(state: &StateDir, limits: &Limits) -> Result<Self> {
        Ok(Self {
            space: Arc::new(DiskSpace::new(state.root(), limits.kept_disk_bytes)),
            staged: Arc::default(),
            of_builds: Mutex::default(),
            trash: Trash::open(state.trash())?,
            spares: SpareDisks::start(state.sandboxes(), limits.disk_bytes).into(),
        })
    }

    /// Lets the disk of a build share the free space like that of a sandbox, while `dir` lives.
    pub(crate) fn add_build(&self, dir: &Arc<SandboxDir>) {
        self.of_builds.lock().push(Arc::downgrade(dir));
    }

    pub(crate) fn list_builds(&self) -> Vec<Disk> {
        let mut dirs = self.of_builds.lock();
        dirs.retain(|dir| dir.strong_count() > 0);
        dirs.iter()
            .filter_map(Weak::upgrade)
            .map(|dir| dir.disk())
            .collect()
    }

    /// Makes the disk of a sandbox, unless it has one.
    pub(crate) async fn create_disk(&self, dir: &SandboxDir, limit: u64) -> Result<()> {
        let (spares, dir) = (self.spares.clone(), dir.clone());
        tokio::task::spawn_blocking(move || {
            std::fs::create_dir_all(&dir.0).context(format!("making {}", dir.0.display()))?;
            spares.create(&dir.disk(), limit)
        })
        .await?
    }
}
