//! The loops that run beside all requests, as long as the daemon lives. `startup.rs` starts them.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tidepool_inspector::Inspector;
use tidepool_runtime::ProcessorShares;
use tidepool_store_client::Client;

use super::images::keep_evicting_images;
use crate::host::Host;
use crate::state::free_space::DiskSpace;
use crate::state::freed_memory::return_freed_memory;

/// How often the free disk space and the processors are shared anew, and the inspector is drained.
const INTERVAL: Duration = Duration::from_millis(250);
/// The pause between garbage collections doubles from the first to the longest while they do not
/// free enough.
const FIRST_COLLECTION_PAUSE: Duration = Duration::from_secs(10);
const LONGEST_COLLECTION_PAUSE: Duration = Duration::from_secs(600);
/// How long a collection waits for running uploads. Slower ones pin their chunks again.
const COLLECTION_GRACE_MS: u64 = 60_000;

/// Starts the loops. `operator` is the client of an embedded store, which shares the host's disk.
pub(super) fn start_chores(host: &Arc<Host>, operator: Option<Client>) {
    if let Some(operator) = operator {
        tokio::spawn(keep_collecting_garbage(operator, host.disk_space.clone()));
    }
    tokio::spawn(keep_sharing_disk_space(host.clone()));
    tokio::spawn(keep_evicting_images(host.clone()));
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

/// Collects the store's garbage when the disk runs short. Without that, the chunks of removed
/// sandboxes would at last stop the turns of all others.
async fn keep_collecting_garbage(operator: Client, space: Arc<DiskSpace>) {
    let mut pause = FIRST_COLLECTION_PAUSE;
    loop {
        tokio::time::sleep(pause).await;
        if !matches!(space.is_short(), Ok(true)) {
            pause = FIRST_COLLECTION_PAUSE;
            continue;
        }
        match operator.gc_run(COLLECTION_GRACE_MS).await {
            Ok(_) => tracing::info!("the disk runs short, collecting the store's garbage"),
            Err(e) => tracing::warn!(error = %e, "cannot start a garbage collection"),
        }
        pause = (pause * 2).min(LONGEST_COLLECTION_PAUSE);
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
