//! Counts the time in which a sandbox had no instance, or no daemon. Restores and adoptions call
//! this. See `docs/design/119-lost-time.md`.

use std::time::Duration;

use tidepool_proto::hosts::{Assignment, LEASE};
use tidepool_proto::turn::TurnRecord;
use tidepool_scheduler_core::lost_time::Span;

use crate::clock::now_ms;
use crate::context::HostContext;
use crate::events::PageRequest;
use crate::sandbox::members::INIT_TIME;
use crate::sandbox::{RunningSandbox, Sandbox};

/// The newest losses of hosts that are searched for that of a sandbox's host.
const MAX_LOSSES: u32 = 200;
/// The hosts of a cluster lose their leases within this time of each other.
const LAPSE_SPREAD_MS: u64 = LEASE.as_millis() as u64;

/// Returns the time of the last sign of life of the host that an assignment replaces, or 0 if that
/// time is unknown.
pub(crate) async fn find_loss_ms(host: &HostContext, assignment: &Assignment) -> u64 {
    let Some(name) = assignment.find_lost_host() else {
        return 0;
    };
    let request = PageRequest {
        kind: "host.lost".into(),
        limit: MAX_LOSSES,
        for_operators: true,
        ..PageRequest::default()
    };
    let Ok(page) = host.events.read_page(&request).await else {
        return 0;
    };
    let lease_ms = LEASE.as_millis() as u64;
    let loss = page
        .events
        .iter()
        .rfind(|event| event.host.as_deref() == Some(name));
    let since_ms = loss.map_or(assignment.changed_ms.saturating_sub(lease_ms), |event| {
        let silent_ms = event
            .details
            .get("silent_ms")
            .and_then(|ms| ms.parse().ok());
        event.time_ms.saturating_sub(silent_ms.unwrap_or(lease_ms))
    });
    // A leader counts no silence during an outage of the store, which has frozen every host. That
    // outage began a lease before the lapse, and the lost host may have ended right then.
    match *host.last_lapse.lock() {
        Some(lapse) if lapse.to + LAPSE_SPREAD_MS >= since_ms => {
            since_ms.min(lapse.from.saturating_sub(lease_ms))
        }
        _ => since_ms,
    }
}

/// Counts the time between the end of the earlier daemon and the adoption of a living instance.
pub(crate) async fn count_restart(
    host: &HostContext,
    sandbox: &Sandbox,
    running: &RunningSandbox,
    newest: &TurnRecord,
) {
    sandbox.lost_time.lock().resume(newest);
    let Some(from) = host.predecessor_ended_ms.filter(|_| !running.local.paused) else {
        return;
    };
    let gap = Span { from, to: now_ms() };
    let has_calls = (running.proxy.as_ref()).is_some_and(|own| !own.calls.list().is_empty());
    // The programs have run on, unless the lease has ended.
    let frozen = match host.lease {
        _ if has_calls => Duration::MAX,
        Some(_) => running
            .read_longest_freeze(INIT_TIME)
            .await
            .unwrap_or_default(),
        None => Duration::ZERO,
    };
    let lost_time = &mut *sandbox.lost_time.lock();
    lost_time.note_loss(Span::ending_at(gap.to, frozen).intersect(gap));
    lost_time.note_stall(gap);
}
