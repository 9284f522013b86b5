//! The host's part of retention: it follows the store's reports, and stops sandboxes that stay
//! paused. `chores.rs` starts both loops.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tidepool_proto::api::SandboxState;

use crate::events::NewEvent;
use crate::host::Host;
use crate::metrics::METRICS;
use crate::operations::lifecycle::stop_if_paused_for;

const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// A pause is at least this many times as long as the listing of sandboxes before it.
const PAUSE_FACTOR: u32 = 100;
const LONGEST_PAUSED_CHECK: Duration = Duration::from_secs(30);

/// Updates the metrics of the store, and forgets the sandboxes that have expired there.
pub(super) async fn keep_following_upkeep(host: Arc<Host>) {
    loop {
        let mut pause = REPORT_INTERVAL;
        if let Ok(report) = host.store.client.read_upkeep().await {
            METRICS.set_upkeep(&report);
            // In a cluster, each request for a stopped sandbox asks the store anyway.
            if report.expires_sandboxes && host.membership.is_none() {
                let began = Instant::now();
                match host.sandboxes.learn_all().await {
                    Ok(()) => pause = pause.max(began.elapsed() * PAUSE_FACTOR),
                    Err(e) => tracing::debug!(error = %e, "cannot list the sandboxes"),
                }
            }
        }
        tokio::time::sleep(pause).await;
    }
}

/// Stops the sandboxes that are paused for longer than the option allows.
pub(super) async fn keep_stopping_paused(host: Arc<Host>) {
    let Some(limit) = host.config.stop_paused_after.map(Duration::from) else {
        return;
    };
    loop {
        let pause = limit.clamp(Duration::from_secs(1), LONGEST_PAUSED_CHECK);
        tokio::time::sleep(pause).await;
        for sandbox in host.sandboxes.list() {
            if sandbox.state() != SandboxState::Paused {
                continue;
            }
            let name = &sandbox.record.name;
            match stop_if_paused_for(&host, &sandbox, limit).await {
                Ok(true) => {
                    tracing::info!(sandbox = %name, "stopped a sandbox that stayed paused");
                    let message = format!("stopped sandbox {name}, which stayed paused");
                    let event = NewEvent::new("sandbox.stopped", message);
                    host.events.note(event.about(name, sandbox.id));
                }
                Ok(false) => {}
                Err(e) => {
                    tracing::warn!(sandbox = %name, error = %e, "cannot stop a paused sandbox")
                }
            }
        }
    }
}
