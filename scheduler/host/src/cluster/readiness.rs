//! Staying ready to take over sandboxes of other hosts. `operations/recovery.rs` starts both loops.
//!
//! A failover must not wait for what could be done before: finding out which store nodes live, and
//! fetching images.

use std::collections::BTreeSet;
use std::sync::Weak;
use std::time::Duration;

use crate::error::Result;
use crate::host::Host;
use crate::progress::Reporter;

/// The time between two looks at the store nodes. It is short, so that this host knows of a dead
/// store leader before the failover of that machine's sandboxes.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const IMAGE_INTERVAL: Duration = Duration::from_secs(2);

/// Asks all store nodes for a sign of life as long as the daemon lives.
pub(crate) async fn probe_store(host: Weak<Host>) {
    loop {
        let Some(host) = host.upgrade() else { return };
        let Some(cluster) = &host.cluster else { return };
        // The client remembers the silent nodes and the current leaders.
        let copies = host.store.client.count_copies().await;
        *cluster.copies.lock() = copies.ok().map(|copies| copies as u64);
        drop(host);
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
}

/// Fetches new images as long as the daemon lives.
pub(crate) async fn fetch_images(host: Weak<Host>) {
    loop {
        tokio::time::sleep(IMAGE_INTERVAL).await;
        let Some(host) = host.upgrade() else { return };
        if let Err(e) = host.fetch_missing_images().await {
            tracing::debug!(error = %e, "cannot fetch an image in advance");
        }
    }
}

impl Host {
    async fn fetch_missing_images(&self) -> Result<()> {
        let images = self.images.list_images().await?;
        let images = images
            .iter()
            .filter(|image| image.domain == self.store.domain);
        // An image that was replaced may still be in use.
        let in_use = self.all();
        let in_use = in_use.iter().map(|sandbox| sandbox.record.image);
        let images: BTreeSet<_> = images.map(|image| image.tree).chain(in_use).collect();
        for image in images {
            // Sandboxes that run here need the space more.
            if !self.disk_space.is_plentiful()? {
                break;
            }
            let report = Reporter::new(|_| {});
            self.images.ensure_image_unpacked(image, &report).await?;
        }
        Ok(())
    }
}
