//! Staying ready to take over sandboxes of other hosts. `daemon/startup.rs` starts both loops.
//!
//! A failover must not wait for what could be done before: finding out which store nodes live, and
//! fetching images.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::error::Result;
use crate::host::Host;
use crate::membership::Membership;
use crate::progress::Reporter;

/// The time between two looks at the store nodes. It is short, so that this host knows of a dead
/// store leader before the failover of that machine's sandboxes.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const IMAGE_INTERVAL: Duration = Duration::from_secs(2);

/// Asks all store nodes for a sign of life as long as the daemon lives.
pub(crate) async fn probe_store(host: Arc<Host>, membership: Arc<Membership>) {
    loop {
        // The client remembers the silent nodes and the current leaders.
        let copies = host.store.client.count_copies().await;
        *membership.copies.lock() = copies.ok().map(|copies| copies as u64);
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
}

/// Fetches new images as long as the daemon lives.
pub(crate) async fn fetch_images(host: Arc<Host>) {
    loop {
        tokio::time::sleep(IMAGE_INTERVAL).await;
        if let Err(e) = fetch_missing_images(&host).await {
            tracing::debug!(error = %e, "cannot fetch an image in advance");
        }
    }
}

async fn fetch_missing_images(host: &Host) -> Result<()> {
    let images = host.images.list_images().await?;
    let images = images
        .iter()
        .filter(|image| image.domain == host.store.domain);
    // An image that was replaced may still be in use.
    let in_use = host.sandboxes.list();
    let in_use = in_use.iter().map(|sandbox| sandbox.record.image);
    let images: BTreeSet<_> = images.map(|image| image.tree).chain(in_use).collect();
    for image in images {
        // Sandboxes that run here need the space more.
        if !host.disk_space.is_plentiful()? {
            break;
        }
        let report = Reporter::silent();
        host.images.ensure_image_unpacked(image, &report).await?;
    }
    Ok(())
}
