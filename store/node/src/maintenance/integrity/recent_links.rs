//! The links of the chunks that `difference` has met lately. The chunks that a turn replaces were
//! mostly new in a turn shortly before, so the base side of a walk needs few requests.
//!
//! A name fixes its links. This says nothing about whether the store has the chunk.

use std::collections::HashMap;

use parking_lot::Mutex;
use tidepool_proto::ChunkName;

/// Limit of all names, those in links included.
const MAX_NAMES: usize = 1 << 18;

#[derive(Default)]
pub(super) struct RecentLinks(Mutex<Known>);

#[derive(Default)]
struct Known {
    links: HashMap<ChunkName, Vec<ChunkName>>,
    names: usize,
}

impl Known {
    /// A table has a seventh more slots than its capacity, and the allocator takes 16 bytes a
    /// block.
    fn estimate_memory(&self) -> usize {
        let slot = size_of::<(ChunkName, Vec<ChunkName>)>() + 1;
        let used = self.links.values().filter(|links| !links.is_empty());
        let lists: usize = used.map(|links| size_of_val(&links[..]) + 16).sum();
        lists + self.links.capacity() * 8 / 7 * slot
    }
}

impl RecentLinks {
    pub(super) fn insert(&self, chunks: &HashMap<ChunkName, Vec<ChunkName>>) {
        let names: usize = chunks.values().map(|links| 1 + links.len()).sum();
        // One large turn must not displace the small ones of all other sandboxes.
        if names > MAX_NAMES / 64 {
            return;
        }
        let mut known = self.0.lock();
        if known.names + names > MAX_NAMES {
            *known = Known::default();
        }
        known.names += names;
        known.links.extend(chunks.clone());
        // `ops/bench month` reads this line.
        tracing::trace!(target: "caches", recent_links = known.estimate_memory());
    }

    /// Takes the known chunks out of `names`, and returns their links.
    pub(super) fn resolve(&self, names: &mut Vec<ChunkName>) -> Vec<ChunkName> {
        let (known, mut all) = (self.0.lock(), Vec::new());
        names.retain(|name| {
            let links = known.links.get(name);
            all.extend(links.into_iter().flatten());
            links.is_none()
        });
        all
    }
}
