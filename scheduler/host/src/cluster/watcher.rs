//! Waits for news from the store, so that a failover or a move need not wait for the next renewal
//! of the lease. `daemon/startup.rs` starts [`watch_assignments`].

use std::sync::Arc;
use std::time::Duration;

use tidepool_basics::tasks;
use tidepool_proto::api::Prefetch;
use tidepool_proto::{ErrorKind, SandboxId};

use crate::cluster::prefetch::prefetch_sandbox;
use crate::error::Result;
use crate::host::Host;
use crate::membership::Membership;

const RETRY: Duration = Duration::from_millis(200);
/// The pause after a refusal, which a prompt retry would only repeat.
const REFUSED_RETRY: Duration = Duration::from_secs(10);

/// Runs as long as the daemon lives.
pub(crate) async fn watch_assignments(host: Arc<Host>, membership: Arc<Membership>) {
    let (client, mut seen) = (&host.store.client, membership.list_version());
    loop {
        let news = match client.watch_assignments(membership.id(), seen).await {
            Ok(news) => news,
            Err(e) => {
                tracing::debug!(error = %e, "cannot watch the assignments");
                let may_pass = e.kind() == ErrorKind::Unavailable;
                tokio::time::sleep(if may_pass { RETRY } else { REFUSED_RETRY }).await;
                continue;
            }
        };
        seen = news.list;
        if seen != membership.list_version() {
            membership.request_renewal();
        }
        if !news.expected.is_empty() {
            membership.probe_request.notify_one();
        }
        for id in news.expected.iter().flat_map(|id| id.as_ref().try_into()) {
            let (host, id) = (host.clone(), SandboxId(id));
            tasks::spawn(async move {
                if let Err(e) = prefetch_expected(&host, id).await {
                    tracing::debug!(sandbox = %id, error = %e, "cannot prepare for a failover");
                }
            });
        }
    }
}

/// Fetches the checkpoint of a sandbox while the lease of its silent host runs out.
async fn prefetch_expected(host: &Host, id: SandboxId) -> Result<()> {
    // The host may only be slow. Sandboxes that run here need the space more.
    if host.disks.space.is_short()? {
        return Ok(());
    }
    if let Some(stored) = host.store.client.sandbox(id).await? {
        host.sandboxes.learn_sandbox(&stored)?;
    }
    prefetch_sandbox(host, &id.into(), &Prefetch::EVERYTHING).await
}
