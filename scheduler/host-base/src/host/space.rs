//! The images on this host and on the others, for `tidepool df` and for evictions.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use tidepool_host_client::calls;
use tidepool_proto::TreeId;
use tidepool_proto::api::space::ImageCache;
use tidepool_proto::hosts::{Host as HostRecord, HostState};

use crate::error::Result;
use crate::host::Host;
use crate::membership::peers::Peers;

/// The time in which a host has to walk its images.
const MEASURE_TIME: Duration = Duration::from_secs(20);

pub fn list_images_in_use(host: &Host) -> BTreeSet<TreeId> {
    // In doubt, every sandbox counts as being here.
    let on_disk = host.sandboxes.list_on_disk();
    let on_disk = on_disk.unwrap_or_else(|_| host.sandboxes.list());
    let mut in_use = BTreeSet::new();
    for sandbox in on_disk.into_iter().chain(host.sandboxes.list_living()) {
        in_use.extend(sandbox.record.list_images().iter().map(|(_, image)| *image));
    }
    in_use
}

pub async fn measure_own_images(host: &Host) -> Result<ImageCache> {
    let measured = host.images.local.measure(list_images_in_use(host)).await?;
    Ok(ImageCache {
        host: host.config.choose_host_name(),
        ..measured
    })
}

/// Measures the images of each host that has a lease, sorted by the host's name.
pub async fn measure_all_images(host: &Host) -> Result<Vec<ImageCache>> {
    let mut caches = vec![measure_own_images(host).await?];
    if let Some(membership) = &host.membership {
        let mut others = host.store.client.hosts().await?;
        others.retain(|other| {
            other.id != membership.id().0[..]
                && HostState::of(other.state).is_some_and(HostState::has_lease)
        });
        let asked = others
            .iter()
            .map(|other| ask_host(&membership.peers, other));
        caches.extend(join_all(Vec::from_iter(asked)).await);
    }
    caches.sort_by(|a, b| a.host.cmp(&b.host));
    Ok(caches)
}

async fn ask_host(peers: &Peers, other: &HostRecord) -> ImageCache {
    let ask = async {
        let addr = other
            .addr
            .parse()
            .map_err(|_| "its address is invalid".to_owned())?;
        (peers.ask(addr, calls::measure_images()).await).map_err(|e| e.message)
    };
    let answer = tokio::time::timeout(MEASURE_TIME, ask).await;
    let answer = answer.unwrap_or_else(|_| Err("it does not respond".to_owned()));
    answer.unwrap_or_else(|error| ImageCache {
        host: other.name.clone(),
        error: Some(error),
        ..ImageCache::default()
    })
}
