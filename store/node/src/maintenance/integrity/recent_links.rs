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
