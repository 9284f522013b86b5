//! Process memory on its way between CRIU and the store.
//!
//! A dump goes into one of the [`dumps`], and is packed with the [`pages`] that the store has. A
//! restore gets [`staged_images`], which forks share, and large memory from [`page_servers`] or
//! from [`eager_packs`].

pub(super) mod dumps;
pub(super) mod eager_packs;
pub(super) mod old_inits;
mod pack_feed;
mod pack_order;
pub(super) mod packs;
mod page_servers;
pub(super) mod pages;
pub(super) mod shared_images;
pub(super) mod staged_images;

use tidepool_runtime::Containers;

use self::dumps::Dumps;
use self::packs::PackCache;
use self::page_servers::PageServers;
use self::pages::RestoredPacks;
use self::shared_images::SharedImages;
use crate::disks::Disks;
use crate::error::Result;
use crate::state::limits::Limits;
use crate::state::state_dir::StateDir;
use crate::store::transfer::Store;

pub struct ProcessMemory {
    pub(super) dumps: Dumps,
    pub(super) page_servers: PageServers,
    pub(super) restored_packs: RestoredPacks,
    shared_images: SharedImages,
}

impl ProcessMemory {
    /// Removes the dumps of an earlier daemon, and takes over its page servers.
    pub async fn open(
        state: &StateDir,
        limits: &Limits,
        disks: &Disks,
        store: &Store,
        runtime: &Containers,
    ) -> Result<Self> {
        let space = disks.space.clone();
        let dumps = Dumps::new(state.dumps(), limits.dump_bytes, state.sandboxes(), space);
        dumps.clear()?;
        let packs = PackCache::open(state.root().join("packs"), store.clone())?;
        Ok(Self {
            dumps,
            page_servers: PageServers::adopt(packs, runtime.clone()).await?,
            restored_packs: RestoredPacks::default(),
            shared_images: SharedImages::default(),
        })
    }
}
