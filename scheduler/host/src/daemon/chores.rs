//! The loops that run beside all requests, as long as the daemon lives. `startup.rs` starts them.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tidepool_inspector::Inspector;
use tidepool_runtime::ProcessorShares;

use super::images::{keep_evicting_images, keep_removing_layers};
use super::upkeep::{keep_following_upkeep, keep_stopping_paused};
use crate::host::Host;
use crate::state::freed_memory::return_freed_memory;

/// How often the free disk space and the processors are shared anew, and the inspector is drained.
const INTERVAL: Duration = Duration::from_millis(250);

/// Starts the loops.
pub(super) fn start_chores(host: &Arc<Host>) {
    tokio::spawn(keep_following_upkeep(host.clone()));
    tokio::spawn(keep_stopping_paused(host.clone()));
    tokio::spawn(keep_sharing_disk_space(host.clone()));
    tokio::spawn(keep_evicting_images(host.clone()));
    tokio::spawn(keep_removing_layers(host.clone()));
    tokio::spawn(keep_checking_restored_memory(host.clone()));
    tokio::spawn(return_freed_memory());
    // These two block, so each has a thread. Threads outlive the tasks, so they hold weak handles.
    let (weak, runtime) = (Arc::downgrade(host), host.runtime.clone());
    std::thread::spawn(move || keep_sharing_processors(&weak, ProcessorShares::new(runtime)));
    let inspector = Arc::downgrade(&host.inspector);
    std::thread::spawn(move || keep_draining_logs(&inspector));
}

async fn keep_checking_restored_memory(host: Arc<Host>) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        let own = host.clone();
        let _ = tokio::task::spawn_blocking(move || own.dumps.evict_unused()).await;
        host.page_servers.check_all().await;
    }
}

async fn keep_sharing_disk_space(host: Arc<Host>) {
    let mut has_warned = false;
    loop {
        tokio::time::sleep(INTERVAL).await;
        if let Err(e) = host.share_disk_space().await
            && !std::mem::replace(&mut has_warned, true)
        {
            tracing::warn!(
                error = %e,
                "cannot share the disk space, sandboxes have only their own limits"
            );
        }
    }
}

fn keep_sharing_processors(host: &Weak<Host>, mut shares: ProcessorShares) {
    while host.strong_count() > 0 {
        if let Err(e) = shares.update() {
            tracing::debug!(error = %e, "cannot share the processors");
        }
        std::thread::sleep(INTERVAL);
    }
}

/// Keeps a busy turn from overflowing the kernel's logs, which would cost a walk of all its files.
fn keep_draining_logs(inspector: &Weak<Inspector>) {
    while let Some(inspector) = inspector.upgrade() {
        inspector.drain_logs();
        // The sleep must not keep the inspector alive.
        drop(inspector);
        std::thread::sleep(INTERVAL);
    }
}
