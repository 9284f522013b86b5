//! The index of each sandbox's newest checkpoint. A rollback, a fork and a restore soon after a
//! death find most of their directories there.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tidepool_basics::tasks;
use tidepool_fs::TreeIndex;
use tidepool_proto::{SandboxId, TreeId};

/// An index outlives its sandbox by one to two of these.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

struct Recent {
    index: Arc<TreeIndex>,
    was_unused: bool,
}

#[derive(Default)]
pub struct RecentTrees(Mutex<HashMap<SandboxId, Recent>>);

impl RecentTrees {
    pub(super) fn start() -> Arc<Self> {
        let this = Arc::default();
        let weak: Weak<Self> = Arc::downgrade(&this);
        tasks::spawn(async move {
            while let Some(this) = weak.upgrade() {
                tasks::spawn_blocking(move || drop(this.take_unused()));
                tokio::time::sleep(SWEEP_INTERVAL).await;
            }
        });
        this
    }

    pub(crate) fn note(&self, sandbox: SandboxId, index: Arc<TreeIndex>) {
        let was_unused = false;
        let older = self.0.lock().insert(sandbox, Recent { index, was_unused });
        // Freeing a large index takes a while.
        tasks::spawn_blocking(move || drop(older));
    }

    pub fn find_own(&self, sandbox: SandboxId) -> Option<Arc<TreeIndex>> {
        Some(self.0.lock().get(&sandbox)?.index.clone())
    }

    /// Finds the index of this very tree, or else that of the sandbox.
    pub(super) fn find(&self, sandbox: SandboxId, tree: TreeId) -> Option<Arc<TreeIndex>> {
        let all = self.0.lock();
        let same = all.values().find(|recent| recent.index.tree() == tree);
        Some(same.or(all.get(&sandbox))?.index.clone())
    }

    fn take_unused(&self) -> Vec<(SandboxId, Recent)> {
        let has_expired = |_: &SandboxId, recent: &mut Recent| {
            let is_unused = Arc::strong_count(&recent.index) == 1;
            std::mem::replace(&mut recent.was_unused, is_unused) && is_unused
        };
        self.0.lock().extract_if(has_expired).collect()
    }
}
