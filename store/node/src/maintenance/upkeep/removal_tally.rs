//! Counts the checkpoints that automatic retention removes. Rules run every few seconds, so a
//! domain gets one event a minute for them; more would push all others out of its log.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tidepool_proto::{DomainId, SandboxId};
use tidepool_store_client::event_queue::NewEvent;

use crate::context::NodeContext;

const INTERVAL: Duration = Duration::from_secs(60);

#[derive(Default)]
struct Removals {
    checkpoints: u64,
    sandboxes: BTreeSet<SandboxId>,
    logged_at: Option<Instant>,
}

#[derive(Default)]
pub(super) struct RemovalTally(Mutex<BTreeMap<DomainId, Removals>>);

impl RemovalTally {
    pub(super) fn add(&self, domain: Option<&DomainId>, sandbox: SandboxId, checkpoints: u64) {
        if checkpoints > 0 {
            let mut domains = self.0.lock();
            let removals = domains
                .entry(domain.cloned().unwrap_or_default())
                .or_default();
            removals.checkpoints += checkpoints;
            removals.sandboxes.insert(sandbox);
        }
    }

    /// Logs the removals of the domains whose last such event is old enough.
    pub(super) fn log_due(&self, context: &NodeContext) {
        for (domain, removals) in self.0.lock().iter_mut() {
            let is_early = removals.logged_at.is_some_and(|at| at.elapsed() < INTERVAL);
            if is_early || removals.checkpoints == 0 {
                continue;
            }
            let (checkpoints, sandboxes) = (removals.checkpoints, removals.sandboxes.len());
            let message = format!("retention rules removed checkpoints: {checkpoints}");
            let event = NewEvent::new("retention.applied", message)
                .with("checkpoints", checkpoints)
                .with("sandboxes", sandboxes);
            context.log_event(domain, event);
            *removals = Removals {
                logged_at: Some(Instant::now()),
                ..Removals::default()
            };
        }
    }
}
