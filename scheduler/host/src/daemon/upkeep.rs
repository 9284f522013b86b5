//! The host's part of retention: it follows the store's reports, names images and marks sleeping
//! sandboxes, stops those that stay paused, and forgets those of other hosts.
//! `chores.rs` starts the loops.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tidepool_proto::api::SandboxState;
use tidepool_proto::{ErrorKind, SandboxId};

use crate::error::Result;
use crate::events::NewEvent;
use crate::host::Host;
use crate::host::catalog::Sleeper;
use crate::metrics::METRICS;
use crate::operations::lifecycle::stop_if_paused_for;
use crate::state::lease;

const REPORT_INTERVAL: Duration = Duration::from_secs(5);
const NAMES_REPEAT: Duration = Duration::from_secs(60);
const LONGEST_PAUSED_CHECK: Duration = Duration::from_secs(30);
const MARK_INTERVAL: Duration = Duration::from_secs(1);
const MARKS_AT_A_TIME: usize = 64;
/// The pause after a failed mark.
const MARK_RETRY: Duration = Duration::from_secs(10);
/// A host keeps a sandbox that it does not hold for one to two such times after its last request.
const FORGET_INTERVAL: Duration = Duration::from_secs(60);

/// Updates the metrics and the time of the store.
pub(super) async fn keep_following_upkeep(host: Arc<Host>) {
    let mut named = None;
    loop {
        if let Ok(report) = host.store.client.read_upkeep().await {
            METRICS.set_upkeep(&report);
            host.store_clock.note_time(report.agreed_ms);
            *host.image_lifetime.lock() = report.images_ms.map(Duration::from_millis);
            let has_rule = report.images_ms.is_some();
            if let Err(error) = name_images(&host, has_rule, &mut named).await {
                tracing::debug!(%error, "cannot name the images of sandboxes");
            }
        }
        tokio::time::sleep(REPORT_INTERVAL).await;
    }
}

/// Tells the store which images the sealed records name. Without a rule for images, only the
/// preview of a rule needs that list, so an unchanged list is rarely sent.
async fn name_images(
    host: &Host,
    has_rule: bool,
    last: &mut Option<(BTreeSet<String>, Duration)>,
) -> Result<()> {
    let listed = host.catalog.list_further_images();
    let Some((names, complete_at)) = listed.filter(|_| host.catalog.is_watcher()) else {
        return Ok(());
    };
    let is_known = |(sent, at): &(_, Duration)| *sent == names && complete_at < *at + NAMES_REPEAT;
    if has_rule || !last.as_ref().is_some_and(is_known) {
        let (store, age) = (&host.store, lease::now().saturating_sub(complete_at));
        let list = names.iter().cloned().collect();
        store.client.name_images(&store.domain, list, age).await?;
        *last = Some((names, complete_at));
    }
    Ok(())
}

/// Tells the store which sandboxes sleep, since the store cannot read their records.
pub(super) async fn keep_marking_sleepers(host: Arc<Host>) {
    let mut first = SandboxId([0; 16]);
    loop {
        tokio::time::sleep(MARK_INTERVAL).await;
        if !host.catalog.is_watcher() {
            continue;
        }
        for sleeper in host.catalog.list_unmarked(first, MARKS_AT_A_TIME) {
            // The next round begins behind it, so that one failure holds up no other mark.
            first = SandboxId(
                u128::from_be_bytes(sleeper.id.0)
                    .wrapping_add(1)
                    .to_be_bytes(),
            );
            if let Err(error) = mark_sleeper(&host, sleeper).await {
                tracing::debug!(sandbox = %sleeper.id, %error, "cannot note a sleep");
                tokio::time::sleep(MARK_RETRY).await;
                break;
            }
        }
    }
}

async fn mark_sleeper(host: &Host, sleeper: Sleeper) -> Result<()> {
    let Sleeper { id, epoch, version } = sleeper;
    // The record changes before the instance ends, and after the next instance has started.
    let runs_here = (host.sandboxes.get(id)).is_some_and(|s| s.state() != SandboxState::Dead);
    if runs_here || (host.membership.is_some() && host.claims.is_wanted(id).await?) {
        return Ok(());
    }
    use ErrorKind::{Conflict, Fenced, NotFound};
    match host.store.client.mark_asleep(id, epoch, version).await {
        // The sandbox has changed, which the catalog learns by itself.
        Err(e) if matches!(e.kind(), Conflict | Fenced | NotFound) => {}
        marked => marked?,
    }
    host.catalog.note_mark(sleeper);
    Ok(())
}

/// Keeps the registry small. A host without a cluster answers for all sandboxes from its registry.
pub(super) async fn keep_forgetting_sandboxes(host: Arc<Host>) {
    loop {
        tokio::time::sleep(FORGET_INTERVAL).await;
        let Some(membership) = &host.membership else {
            host.sandboxes.forget_unused(|_| true);
            continue;
        };
        // Only this host knows the cause of a death, so that stays as long as its sandbox.
        let mut dead = Vec::new();
        host.sandboxes.forget_unused(|sandbox| {
            let has_died = sandbox.info().last_death.is_some();
            dead.extend(has_died.then_some(sandbox.id));
            has_died || membership.find_assignment(sandbox.id).is_some()
        });
        for id in dead {
            if let Ok(None) = host.store.client.sandbox(id).await {
                host.sandboxes.forget_removed(id);
            }
        }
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
