//! Freezes all sandboxes while the lease has ended. Both processes of the guard and a thread of the
//! daemon each have a [`Sentry`]. It never uses a disk, so it does not log either.

use std::collections::BTreeSet;
use std::time::Duration;

use tidepool_runtime::SandboxFreezer;

use crate::state::lease::now;
use crate::state::lease_memory::LeaseMemory;

/// The longest time between two looks at a valid lease.
const LEASE_POLL: Duration = Duration::from_millis(200);
/// The time between two requests to freeze, since processes can escape one.
pub(super) const FREEZE_AGAIN: Duration = Duration::from_millis(20);

pub(super) struct Sentry<'a> {
    lease: &'a LeaseMemory,
    freezer: &'a SandboxFreezer,
    /// The end of the lease at the last look.
    end: Duration,
    /// The cgroups that this sentry has noted since that end.
    noted: BTreeSet<String>,
    /// The last look that found a valid lease or a sandbox.
    last_needed: Duration,
}

impl<'a> Sentry<'a> {
    pub(super) fn new(lease: &'a LeaseMemory, freezer: &'a SandboxFreezer) -> Self {
        Self {
            lease,
            freezer,
            end: Duration::ZERO,
            noted: BTreeSet::new(),
            last_needed: now(),
        }
    }

    /// Returns for how long there has been neither a lease nor a sandbox.
    pub(super) fn idle_time(&self) -> Duration {
        now() - self.last_needed
    }

    /// Freezes the sandboxes if the lease has ended. Returns the time until the next call.
    pub(super) fn enforce_lease(&mut self) -> Duration {
        let (at, end) = (now(), self.lease.end());
        if std::mem::replace(&mut self.end, end) != end {
            self.noted.clear();
        }
        if at < end {
            self.last_needed = now();
            return end.saturating_sub(self.last_needed).min(LEASE_POLL);
        }
        let cgroups = self.freezer.list_cgroups();
        let is_needed = !cgroups.as_ref().is_ok_and(Vec::is_empty);
        for cgroup in cgroups.unwrap_or_default() {
            if self.freezer.is_running(&cgroup) && self.lease.end() == end {
                self.freeze_sandbox(cgroup);
            }
        }
        if is_needed {
            self.last_needed = now();
        }
        FREEZE_AGAIN
    }

    fn freeze_sandbox(&mut self, cgroup: String) {
        // The note comes first: the daemon must thaw the sandbox even if this process is killed.
        let is_noted = self.noted.contains(&cgroup) || self.lease.note_frozen(&cgroup).is_ok();
        self.freezer.freeze(&cgroup);
        // With a new lease, the daemon may have acted on that note before the freeze.
        if !is_noted || self.lease.end() != self.end {
            let _ = self.lease.note_frozen(&cgroup);
        }
        self.noted.insert(cgroup);
    }
}
