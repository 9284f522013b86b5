//! The daemon's care for the images on its host: unfinished fetches and eviction.
//! `startup.rs` and `chores.rs` call it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tidepool_proto::TreeId;
use tidepool_proto::api::Isolation;
use tidepool_proto::mask::Disturbance;

use crate::context::HostContext;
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

/// Masks each container that has an image, since the image's server cannot tell its readers apart.
fn mask_readers(host: &Host, image: TreeId) {
    let context: &Arc<HostContext> = host;
    for sandbox in host.sandboxes.list_living() {
        let record = &sandbox.record;
        if record.spec.isolation == Isolation::Container
            && record.list_images().iter().any(|(_, own)| *own == image)
            && sandbox.find_book().is_some()
        {
            sandbox.report_incident(context, Disturbance::NoRoomForImage.judge());
        }
    }
}

/// Evicts unused images as long as the daemon lives. It must know its running sandboxes by then.
pub(super) async fn keep_evicting_images(host: Arc<Host>) {
    let keep: Duration = *host.config.keep_images;
    let owner = Arc::downgrade(&host);
    let list_in_use = move || owner.upgrade().map(|host| list_images_in_use(&host));
    let owner = Arc::downgrade(&host);
    let mask = move |image| {
        owner
            .upgrade()
            .map(|host| mask_readers(&host, image))
            .is_some()
    };
    (host.images.local)
        .allow_evictions(Box::new(list_in_use), Box::new(mask))
        .await;
    let (pause, mut evicted_at) = (keep.min(LONGEST_EVICTION_PAUSE), Instant::now());
    loop {
        let demand = host.images.local.wait_for_demand();
        let _ = tokio::time::timeout(keep.clamp(SHORTEST_EVICTION_PAUSE, ROOM_PAUSE), demand).await;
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
