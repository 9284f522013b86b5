//! The sandboxes that this host has to give away: those that wait for memory, and all of a draining
//! host. `cluster/mover.rs` finds hosts for them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tidepool_proto::SandboxId;
use tidepool_proto::placement::Demand;
use tokio::sync::Notify;

/// The requests of an evicted sandbox have noticed its end within this time.
const EVICTION_MEMORY: Duration = Duration::from_secs(60);

#[derive(Default)]
pub struct Moves {
    waits: Mutex<BTreeMap<SandboxId, Wait>>,
    /// The time of each recent eviction, and the memory that its sandbox had.
    evictions: Mutex<BTreeMap<SandboxId, (Instant, u64)>>,
    /// Why sandboxes stay on this draining host.
    blocked: Mutex<BTreeMap<SandboxId, String>>,
    is_draining: AtomicBool,
    /// Each evacuation under way holds a reference.
    evacuations: Arc<()>,
    /// A notice whose time is nearly over holds a reference.
    closures: Arc<()>,
    changed: Notify,
}

/// A sandbox that is assigned to this host, and does not fit its memory.
#[derive(Clone)]
pub struct Wait {
    /// The version of its assignment.
    pub version: u64,
    pub demand: Demand,
    /// It has run here, and this host has evicted it.
    pub is_evicted: bool,
    /// It needs directories of this host.
    pub is_bound: bool,
}

impl Wait {
    /// Tells people why the sandbox runs nowhere.
    pub(crate) fn describe(&self) -> String {
        format!(
            "it waits until {} has {} MiB of memory free",
            if self.is_bound { "its host" } else { "a host" },
            self.demand.memory_bytes.div_ceil(1 << 20)
        )
    }
}

impl Moves {
    pub fn note_wait(&self, id: SandboxId, wait: Wait) {
        self.waits.lock().insert(id, wait);
        self.changed.notify_one();
    }

    pub fn end_wait(&self, id: SandboxId) {
        self.waits.lock().remove(&id);
    }

    /// Returns the wait of a sandbox under this version of its assignment.
    pub fn find_wait(&self, id: SandboxId, version: u64) -> Option<Wait> {
        let waits = self.waits.lock();
        waits.get(&id).filter(|w| w.version == version).cloned()
    }

    pub fn list_waits(&self) -> BTreeMap<SandboxId, Wait> {
        self.waits.lock().clone()
    }

    pub fn count_waits(&self) -> usize {
        self.waits.lock().len()
    }

    pub fn note_eviction(&self, id: SandboxId, memory_bytes: u64) {
        let mut evictions = self.evictions.lock();
        evictions.retain(|_, (at, _)| at.elapsed() < EVICTION_MEMORY);
        evictions.insert(id, (Instant::now(), memory_bytes));
    }

    /// Returns the memory that a sandbox had, if this host has evicted it lately.
    pub fn find_eviction(&self, id: SandboxId) -> Option<u64> {
        let (at, memory_bytes) = *self.evictions.lock().get(&id)?;
        (at.elapsed() < EVICTION_MEMORY).then_some(memory_bytes)
    }

    /// Replaces the reasons why sandboxes stay. Returns the earlier ones.
    pub fn replace_blocked(
        &self,
        blocked: BTreeMap<SandboxId, String>,
    ) -> BTreeMap<SandboxId, String> {
        std::mem::replace(&mut self.blocked.lock(), blocked)
    }

    pub fn find_blocked(&self, id: SandboxId) -> Option<String> {
        self.blocked.lock().get(&id).cloned()
    }

    pub fn count_blocked(&self) -> usize {
        self.blocked.lock().len()
    }

    pub(super) fn set_draining(&self, is_draining: bool) {
        if self.is_draining.swap(is_draining, Relaxed) != is_draining {
            self.changed.notify_one();
        }
    }

    pub fn is_draining(&self) -> bool {
        self.is_draining.load(Relaxed)
    }

    /// Makes sandboxes leave even if they fit nowhere, until the result is dropped.
    pub fn begin_evacuation(&self) -> Arc<()> {
        let evacuation = self.evacuations.clone();
        self.changed.notify_one();
        evacuation
    }

    /// Lets no sandbox start here again, until the result is dropped.
    pub fn close(&self) -> Arc<()> {
        self.closures.clone()
    }

    pub fn is_closed(&self) -> bool {
        Arc::strong_count(&self.closures) > 1
    }

    pub fn is_evacuating(&self) -> bool {
        self.is_draining() && Arc::strong_count(&self.evacuations) > 1
    }

    pub async fn wait_for_change(&self) {
        self.changed.notified().await;
    }
}
