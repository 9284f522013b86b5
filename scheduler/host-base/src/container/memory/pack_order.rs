//! The order in which `packs.rs` fetches memory in the background. A process is likely to touch
//! the pages again that it wrote in its last turns, and those lie in packs that earlier dumps lack.

use std::collections::HashSet;

use tidepool_basics::tasks;
use tidepool_fs::dump_tree::DumpTree;
use tidepool_proto::recipe::Recipe;
use tidepool_proto::{CheckpointId, ChunkName, SandboxId, TreeId};

use crate::store::transfer::Store;

/// The earlier checkpoints that are compared.
const MAX_CHECKPOINTS: usize = 3;

/// The checkpoint before the one that is restored.
#[derive(Clone, Copy)]
pub(crate) struct EarlierCheckpoint {
    pub(crate) sandbox: SandboxId,
    pub(crate) id: CheckpointId,
}

impl EarlierCheckpoint {
    /// Puts the newest packs first, as far as the store still has the earlier dumps.
    pub(super) async fn sort_packs(self, store: &Store, packs: &mut [ChunkName]) {
        let (mut next, mut dumps) = (Some(self.id), Vec::new());
        while let Some(id) = next.filter(|_| dumps.len() < MAX_CHECKPOINTS)
            && let Ok(manifest) = store.manifest(self.sandbox, id).await
            && let Some(processes) = &manifest.processes
            && let Some(dump) = list_packs(store, processes.tree).await
        {
            dumps.push(dump);
            next = manifest.parent;
        }
        tracing::debug!(dumps = dumps.len(), "sorting packs by earlier dumps");
        sort_by_age(packs, &dumps);
    }
}

async fn list_packs(store: &Store, dump: TreeId) -> Option<HashSet<ChunkName>> {
    let source = store.fetcher();
    let list = move || {
        let mut dump = DumpTree::load(dump, source).ok()?;
        let recipes = dump.read_recipes(|name| name.starts_with("pages-")).ok()?;
        Some(recipes.values().flat_map(Recipe::chunks).collect())
    };
    tasks::spawn_blocking(list).await.ok()?
}

fn sort_by_age(packs: &mut [ChunkName], earlier: &[HashSet<ChunkName>]) {
    packs.sort_by_cached_key(|pack| earlier.iter().filter(|dump| dump.contains(pack)).count());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newer_packs_come_first_and_those_of_one_age_keep_their_order() {
        let [a, b, c, d] = [1, 2, 3, 4].map(|n| ChunkName([n; 32]));
        let mut packs = [b, c, a, d];
        sort_by_age(&mut packs, &[[a, b, c].into(), [a, b].into()]);
        assert_eq!(packs, [d, c, b, a]);
    }
}
