//! Finds the sandboxes that wait for CPUs, for contents from the store, or for the host's lease.
//! `chores.rs` starts this. See `docs/design/119-lost-time.md`.

use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tidepool_basics::tasks;
use tidepool_proto::api::SandboxState;
use tidepool_runtime::Blocker;
use tidepool_scheduler_core::lost_time::{Span, weigh_cpu_wait};

use crate::clock::now_ms;
use crate::cluster::lease_keeper::find_late_renewal;
use crate::host::Host;
use crate::sandbox::Sandbox;
use crate::state::hangs::PULSE;
use crate::state::lease::{self, HostLease};
use crate::store::fetch_waits::Fetched;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);

pub(super) fn start_sharing_cpus(host: &Arc<Host>) {
    let (owner, runtime) = (Arc::downgrade(host), tokio::runtime::Handle::current());
    (host.backends).start_sharing_cpus(host.config.mask_cpu_wait, move |name, wait| {
        // The names of instances and of a group's services begin with the sandbox's id.
        let id = name.as_str().get(..32).and_then(|id| id.parse().ok());
        if let Some((host, id)) = owner.upgrade().zip(id)
            && let Some(sandbox) = host.sandboxes.get(id)
            && sandbox.state() == SandboxState::Running
        {
            let _inside = runtime.enter();
            let lost = weigh_cpu_wait(wait.waited, host.config.mask_cpu_wait);
            sandbox.note_loss(&host, lost);
            if let Some(incident) = wait.incident {
                sandbox.report_incident(&host, incident);
            }
        }
    });
}

pub(super) async fn keep_finding_hangs(host: Arc<Host>) {
    loop {
        host.hangs.note_life(Instant::now());
        tokio::time::sleep(PULSE).await;
    }
}

pub(super) async fn keep_finding_waits(host: Arc<Host>) {
    let mut lapse_from = None;
    loop {
        let since = Instant::now();
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        if let Some(lease) = &host.lease {
            count_lapse(&host, lease, &mut lapse_from);
            count_late_renewal(&host);
        }
        let fetched = host.store.fetch_waits.take_recent();
        if !fetched.is_empty() {
            let host = host.clone();
            let count = move || count_fetch_waits(&host, &fetched, since.elapsed());
            let _ = tasks::spawn_blocking(count).await;
        }
    }
}

/// A late renewal shows that the store or this daemon is slow, whichever step a request waits in.
fn count_late_renewal(host: &Host) {
    if let Some(age) = find_late_renewal(host) {
        (list_running(host).iter()).for_each(|sandbox| sandbox.note_stall(age));
    }
}

/// Without a lease, all sandboxes are frozen. `from` is the start of the lapse under way.
fn count_lapse(host: &Host, lease: &HostLease, from: &mut Option<u64>) {
    let (to, overdue) = (now_ms(), lease::now().saturating_sub(lease.memory.end()));
    // A lease that was given up has no end to count from.
    let is_known = !lease.memory.end().is_zero();
    let start = Span::ending_at(to, if is_known { overdue } else { Duration::ZERO }).from;
    let from = match lease.is_valid() {
        true => from.take(),
        false => Some(*from.get_or_insert(start)),
    };
    let Some(lapse) = from.map(|from| Span { from, to }) else {
        return;
    };
    *host.last_lapse.lock() = Some(lapse);
    let time = Duration::from_millis(lapse.length());
    for sandbox in list_running(host) {
        sandbox.note_stall(time);
        if (sandbox.try_lock_turn_state()).is_none_or(|state| sandbox.may_have_programs(&state)) {
            sandbox.note_loss(host, time);
        }
    }
}

/// A thread that waits now has waited for the whole `time` on average. Blocks.
fn count_fetch_waits(host: &Host, fetched: &[Fetched], time: Duration) {
    for sandbox in list_running(host) {
        let Some(instance) = sandbox.instance() else {
            continue;
        };
        let images = sandbox.record.list_images();
        let is_own = |subject: &Fetched| match *subject {
            Fetched::Image(tree) => images.iter().any(|(_, own)| *own == tree),
            Fetched::Disk(inode) => sandbox.dir.0.metadata().is_ok_and(|dir| dir.ino() == inode),
            Fetched::Memory => false,
        };
        let is_blocked = |by| {
            host.backends
                .resources
                .has_blocked_thread(instance.name(), by)
        };
        if (fetched.iter().any(is_own) && is_blocked(Blocker::Disk))
            || (fetched.contains(&Fetched::Memory) && is_blocked(Blocker::PageServer))
        {
            sandbox.note_loss(host, time.min(2 * SAMPLE_INTERVAL));
        }
    }
}

fn list_running(host: &Host) -> Vec<Arc<Sandbox>> {
    let mut living = host.sandboxes.list_living();
    living.retain(|sandbox| sandbox.state() == SandboxState::Running);
    living
}
