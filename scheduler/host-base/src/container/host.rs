//! The parts of the host that all containers share. `daemon/startup.rs` puts them together.

use std::path::PathBuf;
use std::sync::Arc;

use tidepool_inspector::Inspector;
use tidepool_outbound::Outbound;
use tidepool_proto::manifest::Compat;
use tidepool_runtime::Containers;
use tidepool_thread_safe::ThreadSafe;

use crate::container::memory::ProcessMemory;
use crate::container::spare_list::SpareContainers;
use crate::container::watched_disks::WatchedDisks;
use crate::disks::Disks;
use crate::images::Images;
use crate::state::limits::Limits;
use crate::store::transfer::Store;

#[derive(ThreadSafe)]
pub struct ContainerHost {
    pub runtime: Containers,
    pub inspector: Arc<Inspector>,
    pub memory: ProcessMemory,
    pub compat: Compat,
    /// The size of a thread's registers, on CPUs on which it varies.
    pub xsave_bytes: Option<u32>,
    pub store: Store,
    pub images: Arc<Images>,
    pub disks: Arc<Disks>,
    /// Has the root certificates for the downloads of builds.
    pub outbound: Outbound,
    pub limits: Limits,
    /// The directory of all sandboxes, in which staged files become theirs by a rename.
    pub staging_dir: PathBuf,
    /// The least bytes of memory that are restored lazily.
    pub lazy_memory_from: u64,
    /// The same for files. None without the shortcut.
    pub lazy_files_from: Option<u64>,
    pub watched_disks: WatchedDisks,
    pub spares: SpareContainers,
}
