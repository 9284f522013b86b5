//! The process images that this host has fetched. `staged_images.rs` shares them between
//! the forks and restores of a checkpoint.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tidepool_proto::TreeId;
use tidepool_runtime::LazyMemory;

use crate::container::memory::dumps::DumpDir;
use crate::container::memory::packs::PackClaim;

/// Fetched process images: in memory, or on disk if they are too large. Restores only read them.
pub(crate) struct StagedImages {
    pub(crate) dir: DumpDir,
    /// The memory that they lack.
    pub(crate) lazy: Option<StagedMemory>,
    /// The memory that they lack instead, which each restore writes into its processes.
    pub(crate) eager: Option<Arc<LazyMemory>>,
}

pub(crate) struct StagedMemory {
    pub(crate) memory: Arc<LazyMemory>,
    pub(crate) packs: Arc<PackClaim>,
}

/// The images of each dump, behind a lock that their first user holds while it fetches them.
#[derive(Default)]
pub(crate) struct SharedImages(Mutex<HashMap<TreeId, Arc<ImageSlot>>>);

pub(crate) type ImageSlot = tokio::sync::Mutex<Weak<StagedImages>>;

impl SharedImages {
    pub(crate) fn find_slot(&self, tree: TreeId) -> Arc<ImageSlot> {
        let mut slots = self.0.lock();
        slots.retain(|_, slot| {
            Arc::strong_count(slot) > 1 || slot.try_lock().is_ok_and(|s| s.strong_count() > 0)
        });
        slots.entry(tree).or_default().clone()
    }
}
