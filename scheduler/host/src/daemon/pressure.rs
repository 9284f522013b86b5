//! Relieves a host whose sandboxes use more than its memory: some of them leave, and those that
//! grow stand still meanwhile. `chores.rs` starts the loop. See `docs/design/87-placement.md`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tidepool_basics::tasks;
use tidepool_proto::SandboxId;
use tidepool_proto::placement::{Resident, choose_evictions};
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::host::Host;
use crate::host::placement::judge_move_cost;
use crate::operations::eviction::{evict_sandbox, hold_sandbox, may_evict, rescue_sandbox};

/// The time between two looks at the sandboxes of an overfull host.
const INTERVAL: Duration = Duration::from_millis(40);
/// The same if none of them can leave.
const STUCK_INTERVAL: Duration = Duration::from_millis(500);
/// Evictions wait at most so long for the end of the ready instances.
const REMOVAL_TIME: Duration = Duration::from_millis(100);
/// A sandbox that grows by this much during a shortage is frozen.
const GROWTH_BYTES: u64 = 4 << 20;
/// Further sandboxes would stand still while they wait for their checkpoint.
const MAX_EVICTIONS: usize = 8;
/// A sandbox whose eviction has failed is left alone for this long.
const RETRY_PAUSE: Duration = Duration::from_secs(30);

/// Runs as long as the daemon lives.
pub(super) async fn keep_relieving_memory(host: Arc<Host>) {
    let mut failures = BTreeMap::new();
    loop {
        host.room.wait_for_trouble().await;
        start_rescues(&host);
        let removal = host.ready.discard_if("the host is out of memory", |_| true);
        let _ = tokio::time::timeout(REMOVAL_TIME, removal.wait()).await;
        if host.room.measure() <= host.room.total_bytes {
            continue;
        }
        failures.retain(|_, at: &mut Instant| at.elapsed() < RETRY_PAUSE);
        let mut shortage = Shortage {
            host: &host,
            failures: &mut failures,
            first_sizes: BTreeMap::new(),
            evictions: BTreeMap::new(),
            holds: BTreeMap::new(),
        };
        while shortage.relieve().await {
            tokio::time::sleep(INTERVAL).await;
            start_rescues(&host);
        }
        drop(shortage);
        if host.room.measure() > host.room.total_bytes {
            tokio::time::sleep(STUCK_INTERVAL).await;
        }
    }
}

fn start_rescues(host: &Arc<Host>) {
    let due = host.room.take_due_rescues().into_iter();
    for sandbox in due.filter_map(|id| host.sandboxes.get(id)) {
        tasks::spawn(rescue_sandbox(host.clone(), sandbox));
    }
}

/// One time of overfull memory.
struct Shortage<'a> {
    host: &'a Arc<Host>,
    failures: &'a mut BTreeMap<SandboxId, Instant>,
    /// The memory of each sandbox when the shortage first saw it.
    first_sizes: BTreeMap<SandboxId, u64>,
    /// Each returns whether its sandbox has left.
    evictions: BTreeMap<SandboxId, JoinHandle<bool>>,
    /// Dropping an entry thaws its sandbox.
    holds: BTreeMap<SandboxId, DropGuard>,
}

impl Shortage<'_> {
    /// Looks at the sandboxes once. Returns false once no eviction is under way or possible.
    async fn relieve(&mut self) -> bool {
        self.collect_evictions().await;
        let room = self.host.room.clone();
        let measure = move || (room.measure_each(|_| true), room.measure());
        let Ok((sizes, used)) = tasks::spawn_blocking(measure).await else {
            return false;
        };
        self.start_evictions(&sizes, used);
        if self.evictions.is_empty() {
            return false;
        }
        if used > self.host.room.total_bytes {
            self.hold_growing(&sizes);
        } else {
            self.holds.clear();
        }
        true
    }

    async fn collect_evictions(&mut self) {
        for (id, eviction) in std::mem::take(&mut self.evictions) {
            if !eviction.is_finished() {
                self.evictions.insert(id, eviction);
            } else if !eviction.await.unwrap_or(false) {
                self.failures.insert(id, Instant::now());
            }
        }
    }

    fn start_evictions(&mut self, sizes: &BTreeMap<SandboxId, u64>, used: u64) {
        let host = self.host;
        let leaving: u64 = self.evictions.keys().filter_map(|id| sizes.get(id)).sum();
        let describe = |(id, bytes): (&SandboxId, &u64)| {
            let is_untried = !self.evictions.contains_key(id) && !self.failures.contains_key(id);
            let sandbox = host.sandboxes.get(*id).filter(|_| is_untried)?;
            may_evict(host, &sandbox).then(|| Resident {
                id: *id,
                memory_bytes: *bytes,
                cost: judge_move_cost(&sandbox),
            })
        };
        let residents: Vec<Resident> = sizes.iter().filter_map(describe).collect();
        let staying = used.saturating_sub(leaving + host.room.count_ready());
        let chosen = choose_evictions(&residents, staying, host.room.total_bytes);
        for resident in chosen.iter().take(MAX_EVICTIONS - self.evictions.len()) {
            if let Some(sandbox) = host.sandboxes.get(resident.id) {
                self.holds.remove(&resident.id);
                let eviction = tasks::spawn(evict_sandbox(host.clone(), sandbox));
                self.evictions.insert(resident.id, eviction);
            }
        }
    }

    fn hold_growing(&mut self, sizes: &BTreeMap<SandboxId, u64>) {
        for (id, bytes) in sizes {
            let has_grown = *bytes > *self.first_sizes.entry(*id).or_insert(*bytes) + GROWTH_BYTES;
            let is_free = !self.holds.contains_key(id) && !self.evictions.contains_key(id);
            if let Some(sandbox) = (self.host.sandboxes.get(*id)).filter(|_| has_grown && is_free) {
                let release = CancellationToken::new();
                tasks::spawn(hold_sandbox(self.host.clone(), sandbox, release.clone()));
                self.holds.insert(*id, release.drop_guard());
            }
        }
    }
}
