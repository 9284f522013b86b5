//! The daemon's care for the images on its host: unfinished fetches and eviction.
//! `startup.rs` and `chores.rs` call it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::host::Host;
use crate::host::space::list_images_in_use;

const RESUME_PAUSE: Duration = Duration::from_secs(1);
const SHORTEST_EVICTION_PAUSE: Duration = Duration::from_millis(200);
const LONGEST_EVICTION_PAUSE: Duration = Duration::from_secs(30);
const LAYER_REMOVAL_PAUSE: Duration = Duration::from_secs(3600);
const ROOM_PAUSE: Duration = Duration::from_millis(500);

/// Continues the fetches of an earlier daemon.
pub(super) async fn resume_images(host: Arc<Host>) {
    let mut has_warned = false;
    while let Err(e) = host.images.local.resume_incomplete().await {
        if !std::mem::replace(&mut has_warned, true) {
            tracing::warn!(error = %e, "cannot continue to fetch an image, trying again");
        }
        tokio::time::sleep(RESUME_PAUSE).await;
    }
}

/// Removes the pulled layers that no image uses. One host does so for its whole domain.
pub(super) async fn keep_removing_layers(host: Arc<Host>) {
    loop {
        tokio::time::sleep(LAYER_REMOVAL_PAUSE).await;
        if !host.catalog.is_watcher() {
            host.images.puller.remove_old_downloads();
        } else if let Err(e) = host.images.puller.remove_unused_layers(None).await {
            tracing::warn!(error = %e, "cannot remove unused layers");
        }
    }
}

/// Evicts unused images as long as the daemon lives. It must know its running sandboxes by then.
pub(super) async fn keep_evicting_images(host: Arc<Host>) {
    let keep: Duration = *host.config.keep_images;
    let owner = Arc::downgrade(&host);
    let list_in_use = move || owner.upgrade().map(|host| list_images_in_use(&host));
    (host.images.local)
        .allow_evictions(Box::new(list_in_use))
        .await;
    let (pause, mut evicted_at) = (keep.min(LONGEST_EVICTION_PAUSE), Instant::now());
    loop {
        tokio::time::sleep(keep.clamp(SHORTEST_EVICTION_PAUSE, ROOM_PAUSE)).await;
        if evicted_at.elapsed() < pause {
            host.images.local.make_room().await;
            continue;
        }
        if let Err(e) = host.images.local.evict_unused(Some(keep)).await {
            tracing::warn!(error = %e, "cannot evict an unused image");
        }
        evicted_at = Instant::now();
    }
}
