//! The images that only the sealed records of sandboxes name: those of further services, and mounted
//! images. The watcher of each domain tells them to the leader of the meta group, which keeps them
//! in memory. See `docs/design/116-uses-and-pauses.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use tidepool_proto::DomainId;

/// The list of one domain.
pub(crate) struct ImageList {
    /// The uptime up to which the list has every record.
    pub(crate) complete_ms: u64,
    pub(crate) names: BTreeSet<String>,
}

#[derive(Default)]
pub(crate) struct NamedImages(Mutex<BTreeMap<DomainId, Arc<ImageList>>>);

impl NamedImages {
    /// Keeps the newer list, since two hosts may both watch for a moment.
    pub(crate) fn replace_list(&self, domain: DomainId, list: ImageList) {
        let mut lists = self.0.lock();
        if (lists.get(&domain)).is_none_or(|old| old.complete_ms <= list.complete_ms) {
            lists.insert(domain, Arc::new(list));
        }
    }

    pub(crate) fn copy_lists(&self) -> BTreeMap<DomainId, Arc<ImageList>> {
        self.0.lock().clone()
    }
}
