//! The loops that run beside all requests, as long as the daemon lives. `startup.rs` starts them.

use std::sync::Arc;
use std::time::Duration;

use tidepool_basics::tasks;

use super::expiry::{keep_expiring, keep_following_gateway_records};
use super::idle_sandboxes::keep_finding_idle;
use super::images::{keep_evicting_images, keep_removing_layers};
use super::lost_time::{keep_finding_hangs, keep_finding_waits, start_sharing_cpus};
use super::pressure::keep_relieving_memory;
use super::upkeep::{
    keep_following_upkeep, keep_forgetting_sandboxes, keep_marking_sleepers, keep_stopping_paused,
};
use crate::cluster::mover::keep_moving_sandboxes;
use crate::host::Host;
use crate::operations::deaths::retry_comebacks;
use crate::operations::lifecycle::delete_unfinished;
use crate::operations::ready::keep_discarding_ready;
use crate::state::freed_memory::return_freed_memory;

/// How often the free disk space is shared anew, if it is short or the disks are few.
const INTERVAL: Duration = Duration::from_millis(250);
/// How often the host looks for failed work to try again.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Starts the loops.
pub(super) fn start_chores(host: &Arc<Host>) {
    tasks::spawn(keep_following_upkeep(host.clone()));
    tasks::spawn(keep_stopping_paused(host.clone()));
    tasks::spawn(keep_finding_idle(host.clone()));
    tasks::spawn(keep_relieving_memory(host.clone()));
    tasks::spawn(keep_discarding_ready(host.clone()));
    tasks::spawn(keep_moving_sandboxes(host.clone()));
    tasks::spawn(keep_expiring(host.clone()));
    tasks::spawn(keep_following_gateway_records(host.clone()));
    tasks::spawn(keep_marking_sleepers(host.clone()));
    tasks::spawn(keep_forgetting_sandboxes(host.clone()));
    tasks::spawn(keep_sharing_disk_space(host.clone()));
    tasks::spawn(keep_retrying_deletions(host.clone()));
    tasks::spawn(keep_retrying_comebacks(host.clone()));
    tasks::spawn(keep_evicting_images(host.clone()));
    tasks::spawn(keep_removing_layers(host.clone()));
    tasks::spawn(host.start_trials.clone().keep_trying());
    tasks::spawn(return_freed_memory());
    tasks::spawn(keep_finding_waits(host.clone()));
    tasks::spawn(keep_finding_hangs(host.clone()));
    start_sharing_cpus(host);
    host.backends.start_maintenance();
}

async fn keep_retrying_deletions(host: Arc<Host>) {
    loop {
        tokio::time::sleep(RETRY_INTERVAL).await;
        delete_unfinished(&host).await;
    }
}

async fn keep_retrying_comebacks(host: Arc<Host>) {
    loop {
        tokio::time::sleep(RETRY_INTERVAL).await;
        retry_comebacks(&host).await;
    }
}

async fn keep_sharing_disk_space(host: Arc<Host>) {
    let mut has_warned = false;
    loop {
        tokio::time::sleep(INTERVAL).await;
        if host.disks.space.is_share_due()
            && let Err(e) = host.share_disk_space().await
            && !std::mem::replace(&mut has_warned, true)
        {
            tracing::warn!(
                error = %e,
                "cannot share the disk space, sandboxes have only their own limits"
            );
        }
    }
}
