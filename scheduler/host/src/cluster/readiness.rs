//! Staying ready to take over sandboxes of other hosts. `daemon/startup.rs` starts both loops.
//!
//! A failover must not wait for what could be done before: finding out which store nodes live, and
//! fetching images.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::config::ImageFetch;
use crate::error::Result;
use crate::host::Host;
use crate::images::dirs::ImageForm;
use crate::membership::Membership;
use crate::progress::Reporter;

/// The least time between two looks at the store nodes. It is short, so that this host knows of a
/// dead store leader before the failover of that machine's sandboxes.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// In a larger store, the looks are so much rarer that a host asks this many nodes an interval.
const NODES_PER_INTERVAL: usize = 5;
const IMAGE_INTERVAL: Duration = Duration::from_secs(2);
/// This host may not know the sandboxes of these images yet.
const NEWEST_IMAGES: usize = 4;

/// Asks all store nodes for a sign of life as long as the daemon lives.
pub(crate) async fn probe_store(host: Arc<Host>, membership: Arc<Membership>) {
    loop {
        // The client remembers the silent nodes and the current leaders.
        let copies = host.store.client.count_copies().await;
        // The count is 0 while a shard elects its leader, which says nothing about its copies.
        *membership.copies.lock() = copies.ok().filter(|n| *n > 0).map(|n| n as u64);
        tokio::time::sleep(PROBE_INTERVAL).await;
        let further_pause = choose_further_pause(host.store.client.count_known_nodes());
        // The announcement of a failover ends the pause.
        let _ = tokio::time::timeout(further_pause, membership.probe_request.notified()).await;
    }
}

/// Returns the pause between two looks at so many nodes, beyond the first interval.
fn choose_further_pause(nodes: usize) -> Duration {
    PROBE_INTERVAL * (nodes.saturating_sub(1) / NODES_PER_INTERVAL) as u32
}

/// Fetches the images that a failover is likely to need, as long as the daemon lives. A host that
/// starts sandboxes before their image has arrived fetches none, nor does one that is told not to.
pub(crate) async fn fetch_images(host: Arc<Host>) {
    while host.config.image_fetch == ImageFetch::All && host.images.local.form() != ImageForm::Lazy
    {
        tokio::time::sleep(IMAGE_INTERVAL).await;
        if let Err(e) = fetch_likely_images(&host).await {
            tracing::debug!(error = %e, "cannot fetch an image in advance");
        }
    }
}

async fn fetch_likely_images(host: &Host) -> Result<()> {
    let mut images = host.images.list_images(None).await?;
    images.retain(|image| image.domain == host.store.domain);
    images.sort_by_key(|image| Reverse(image.created_ms));
    let newest = images.iter().take(NEWEST_IMAGES).map(|image| image.tree);
    let in_use = host.sandboxes.list_images();
    for image in BTreeSet::from_iter(newest.chain(in_use)) {
        // Sandboxes that run here need the space more.
        if !host.disks.space.is_plentiful()? {
            break;
        }
        host.images.local.open(image, &Reporter::silent()).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_asks_at_most_five_nodes_a_second() {
        for nodes in 0..=1024 {
            let seconds = (PROBE_INTERVAL + choose_further_pause(nodes)).as_secs() as usize;
            assert_eq!(seconds, nodes.div_ceil(5).max(1));
        }
    }
}
