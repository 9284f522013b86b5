//! The parts of the host that all containers share. `daemon/startup.rs` puts them together.

use std::path::PathBuf;
use std::sync::Arc;

use tidepool_inspector::Inspector;
use tidepool_outbound::Outbound;
use tidepool_proto::manifest::Compat;
use tidepool_runtime::Containers;

use crate::container::memory::ProcessMemory;
use crate::container::spare_list::SpareContainers;
use crate::container::watched_disks::WatchedDisks;
use crate::disks::Disks;
use crate::images::Images;
use crate::state::limits::Limits;
use crate::store::transfer::Store;

pub(crate) struct ContainerHost {
    pub(crate) runtime: Containers,
    pub(crate) inspector: Arc<Inspector>,
    pub(crate) memory: ProcessMemory,
    pub(crate) compat: Compat,
    /// The size of a thread's registers, on CPUs on which it varies.
    pub(crate) xsave_bytes: Option<u32>,
    pub(crate) store: Store,
    pub(crate) images: Arc<Images>,
    pub(crate) disks: Arc<Disks>,
    /// Has the root certificates for the downloads of builds.
    pub(crate) outbound: Outbound,
    pub(crate) limits: Limits,
    /// The directory of all sandboxes, in which staged files become theirs by a rename.
    pub(crate) staging_dir: PathBuf,
    /// The least bytes of memory that are restored lazily.
    pub(crate) lazy_memory_from: u64,
    /// The same for files. None without the shortcut.
    pub(crate) lazy_files_from: Option<u64>,
    pub(crate) watched_disks: WatchedDisks,
    pub(crate) spares: SpareContainers,
}
