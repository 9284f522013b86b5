//! Finds idle sandboxes, and puts them to sleep. `chores.rs` starts the loop.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tidepool_proto::api::SandboxState;
use tidepool_proto::{Epoch, SandboxId};
use tidepool_scheduler_core::idleness::{Counters, is_idle};

use crate::events::NewEvent;
use crate::host::Host;
use crate::operations::call_gaps::CallGap;
use crate::operations::sleep::{SleepCause, fall_asleep};
use crate::sandbox::Sandbox;

const INTERVAL: Duration = Duration::from_secs(1);
/// The wait after an attempt that has failed, since each takes a checkpoint.
const RETRY_PAUSE: Duration = Duration::from_secs(60);

/// A time in which an instance has had no request, and has not asked a model.
struct Lull {
    since: Instant,
    counters: Counters,
}

pub(super) async fn keep_finding_idle(host: Arc<Host>) {
    let mut lulls: HashMap<(SandboxId, Epoch), Lull> = HashMap::new();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let mut earlier = std::mem::take(&mut lulls);
        if host.config.sleep_after.is_zero() && !host.sandboxes.has_sleepers() {
            continue;
        }
        for sandbox in host.sandboxes.list_on_disk().unwrap_or_default() {
            let own = sandbox
                .record
                .sleep_after_s
                .map(|s| Duration::from_secs(s.into()));
            let limit = own.unwrap_or(*host.config.sleep_after);
            if !limit.is_zero() && sandbox.state() == SandboxState::Running {
                let instance = (sandbox.id, sandbox.info().epoch);
                let lull = follow_lull(&host, &sandbox, earlier.remove(&instance), limit).await;
                lulls.extend(lull.map(|lull| (instance, lull)));
            }
        }
    }
}

/// Begins, extends or ends a lull. One of the length `limit` ends in sleep.
async fn follow_lull(
    host: &Host,
    sandbox: &Sandbox,
    lull: Option<Lull>,
    limit: Duration,
) -> Option<Lull> {
    if (sandbox.egress()).is_some_and(|proxy| proxy.ledger.has_write_under_way()) {
        return None;
    }
    let unused = sandbox.sleep.lock_if_unused()?;
    let is_unbroken = |lull: &Lull| {
        !unused.was_used_since(lull.since) && !sandbox.sleep.has_worked_since(lull.since)
    };
    let lull = lull.filter(is_unbroken);
    if lull
        .as_ref()
        .is_some_and(|lull| lull.since.elapsed() < limit)
    {
        return lull;
    }
    let mut next = Lull {
        since: Instant::now(),
        counters: read_counters(sandbox).await?,
    };
    let has_rested = |lull: &Lull| is_idle(lull.counters, next.counters, lull.since.elapsed());
    let Some(lull) = lull.filter(has_rested) else {
        return Some(next);
    };
    let name = &sandbox.record.name;
    let cause = SleepCause::IdleSince(lull.since);
    let slept = fall_asleep(host, sandbox, (&unused, &CallGap::default()), cause).await;
    drop(unused);
    match slept {
        Ok(true) => {}
        Ok(false) => return None,
        Err(error) => {
            tracing::info!(sandbox = %name, %error, "an idle sandbox stays awake");
            next.since += RETRY_PAUSE;
            return Some(next);
        }
    }
    let event = NewEvent::new(
        "sandbox.slept",
        format!("put the idle sandbox {name} to sleep"),
    );
    host.events.note(event.about(name, sandbox.id));
    None
}

async fn read_counters(sandbox: &Sandbox) -> Option<Counters> {
    let instance = sandbox.instance()?;
    let traffic = instance.read_traffic().await.ok()?;
    Some(Counters {
        cpu_us: instance.read_busy_us().await.ok()?,
        packets: traffic.packets,
        bytes: traffic.bytes,
    })
}
