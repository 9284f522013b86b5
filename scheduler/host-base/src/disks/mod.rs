//! The disks of sandboxes, and the free space that they share with the store. Back ends take disks
//! from [`Disks`]. See `docs/design/46-sandbox-disks.md`.

pub mod computed;
pub(crate) mod daemon_note;
pub(crate) mod detached_mount;
pub mod failures;
pub mod free_space;
pub(crate) mod loop_device;
mod read_ahead;
mod recent_trees;
pub(crate) mod replaced_disk;
pub(crate) mod replaced_disks;
pub mod sandbox_dir;
pub mod sandbox_disk;
pub(crate) mod served_disk;
pub mod server;
mod spare_disks;
pub(crate) mod supplier;
pub mod trash;

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tidepool_basics::tasks;
use tidepool_thread_safe::ThreadSafe;

use crate::disks::computed::ComputedDisks;
use crate::disks::free_space::DiskSpace;
use crate::disks::replaced_disks::ReplacedDisks;
use crate::disks::sandbox_dir::SandboxDir;
use crate::disks::sandbox_disk::Disk;
use crate::disks::spare_disks::SpareDisks;
use crate::disks::trash::Trash;
use crate::error::{Context, Result};
use crate::state::limits::Limits;
use crate::state::state_dir::StateDir;
use crate::store::transfer::Store;

/// A failed disk is a condition of its host for so long.
pub const FAILURE_MEMORY: Duration = Duration::from_secs(600);

#[derive(ThreadSafe)]
pub struct Disks {
    pub space: Arc<DiskSpace>,
    pub computed: ComputedDisks,
    pub replaced: Arc<ReplacedDisks>,
    pub trash: Arc<Trash>,
    spares: Arc<SpareDisks>,
    of_builds: Mutex<Vec<Weak<SandboxDir>>>,
    /// The recent times at which a sandbox ended because of its disk.
    failures: Mutex<Vec<Instant>>,
}

impl Disks {
    pub fn open(state: &StateDir, limits: &Limits, store: &Store) -> Result<Self> {
        let space = DiskSpace::new(state.root(), limits.kept_disk_bytes);
        let space = Arc::new(space.without(limits.foreign_disk_bytes));
        let trash = Arc::new(Trash::open(state.trash())?);
        let replaced = ReplacedDisks::open(state.replaced(), store.clone(), trash.clone())?;
        let store = &Store {
            rescuer: Some(replaced.clone()),
            ..store.clone()
        };
        Ok(Self {
            replaced,
            computed: ComputedDisks::open(store, space.clone(), &state.sandboxes())?,
            space,
            of_builds: Mutex::default(),
            failures: Mutex::default(),
            trash,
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

    pub fn note_failure(&self) {
        self.failures.lock().push(Instant::now());
    }

    pub fn count_recent_failures(&self) -> usize {
        let mut failures = self.failures.lock();
        failures.retain(|at| at.elapsed() < FAILURE_MEMORY);
        failures.len()
    }

    /// Makes the disk of a sandbox, unless it has one.
    pub(crate) async fn create_disk(&self, dir: &SandboxDir, limit: u64) -> Result<()> {
        let (spares, dir) = (self.spares.clone(), dir.clone());
        tasks::spawn_blocking(move || {
            std::fs::create_dir_all(&dir.0).context(format!("making {}", dir.0.display()))?;
            spares.create(&dir.0, limit)
        })
        .await?
    }
}
