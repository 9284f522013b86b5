//! Keeping this host's lease. `operations/recovery.rs` registers the host and starts
//! [`keep_lease`].
//!
//! The lease counts from the moment in which its renewal was sent, and ends a little early here, so
//! that sandboxes stand still before anybody may start them elsewhere. A host whose lease was lost
//! registers anew. First it ends the copies that others may run by now; only then it takes the
//! lease.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tidepool_proto::ErrorKind;
use tidepool_proto::hosts::Lease;

use crate::cluster::{Cluster, lease_guard};
use crate::error::{Context, HostError, Result};
use crate::host::Host;
use crate::state::lease;

/// The host ends its lease this much early, to allow for freezing and for clock drift.
const MARGIN: Duration = Duration::from_millis(500);
const RENEWAL_INTERVAL: Duration = Duration::from_millis(500);
/// A renewal without an answer is sent again after this, perhaps to another leader.
const RENEWAL_TIMEOUT: Duration = Duration::from_millis(800);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

impl Cluster {
    /// Keeps a new list of assignments. If its version is known here, the store left the list out.
    fn accept_list(&self, lease: Lease) {
        let mut known = self.assignments.lock();
        if known.0 == lease.list {
            return;
        }
        let by_sandbox = lease.assignments.into_iter().filter_map(|assignment| {
            let id = assignment.sandbox.as_ref().try_into().ok()?;
            Some((tidepool_proto::SandboxId(id), assignment))
        });
        *known = (lease.list, by_sandbox.collect());
    }

    /// Asks for a renewal now, since there may be new assignments.
    pub(crate) fn renew_now(&self) {
        self.renew_now.notify_one();
    }

    /// Waits until the lease is valid and the lease guard has thawed the sandboxes.
    pub(crate) async fn wait_for_lease(&self) {
        self.lease.wait_until_valid().await;
    }

    pub(crate) fn has_lease(&self) -> bool {
        self.lease.is_valid()
    }
}

impl Host {
    /// Registers this host, and ends the copies that it may not run any more. Afterwards it has a
    /// lease.
    pub(crate) async fn register(&self, cluster: &Cluster) -> Result<()> {
        let client = &self.store.client;
        // Forget the version of the last list, so that `accept_list` takes the next one.
        cluster.assignments.lock().0 = 0;
        let lease = client.register_host(cluster.begin_run()).await;
        let lease = lease.map_err(HostError::from);
        cluster.accept_list(lease.context("joining the hosts")?);
        cluster.lease.is_registering.store(true, Ordering::Release);
        let ended = self.end_foreign_copies(cluster).await;
        cluster.lease.is_registering.store(false, Ordering::Release);
        if let Err(e) = ended {
            // Take a run id that the store does not know. The next renewal then fails, and the host
            // registers once more.
            cluster.begin_run();
            return Err(e);
        }
        self.renew_lease(cluster).await
    }

    /// Ends sandboxes that run here but were given to others. Goes on after an error.
    async fn end_foreign_copies(&self, cluster: &Cluster) -> Result<()> {
        let mut ended = Ok(());
        for sandbox in self.all() {
            let lies_here = sandbox.dir.0.exists();
            if !lies_here || cluster.keeps(&sandbox) {
                continue;
            }
            let name = &sandbox.record.name;
            tracing::warn!(sandbox = %name, "another host has taken it over, ending this copy");
            let end = async {
                let mut state = sandbox.turn_state.lock().await;
                self.tear_down(&sandbox, &mut state).await
            };
            if let Err(e) = end.await {
                ended = Err(e.context(format!("ending this host's copy of {name}")));
            }
        }
        ended
    }

    /// Renews the lease, and learns new assignments.
    async fn renew_lease(&self, cluster: &Cluster) -> Result<()> {
        let (sent, seen) = (lease::now(), cluster.assignments.lock().0);
        let (client, run) = (self.store.client.clone(), cluster.run());
        let host = cluster.id;
        // In a task of its own, which goes on if the caller gives up: the client has to learn that
        // a node is silent.
        let renewal = tokio::spawn(async move { client.renew_lease(host, run, seen).await });
        let renewed = renewal.await??;
        lease_guard::ensure_guard(&cluster.dir, &cluster.cgroup_parent)
            .context("starting the lease guard")?;
        let length = Duration::from_millis(renewed.length_ms);
        cluster
            .lease
            .set_end(sent + length.saturating_sub(MARGIN))?;
        cluster.accept_list(renewed);
        Ok(())
    }

    /// Renews the lease, or registers anew if it was lost.
    async fn keep_lease_once(self: &Arc<Self>, cluster: &Cluster) -> Result<()> {
        let renewal = tokio::time::timeout(RENEWAL_TIMEOUT, self.renew_lease(cluster));
        match renewal.await {
            Ok(Err(e)) if e.kind == ErrorKind::Fenced => {
                tracing::warn!("this host lost its lease, registering again");
                self.register(cluster).await?;
            }
            Ok(renewed) => renewed?,
            Err(_) => {
                let text = "the store does not answer";
                return Err(HostError::new(ErrorKind::Unavailable, text));
            }
        }
        // Even if the list is unchanged: a sandbox may have been busy when its assignment came.
        self.follow_assignments(cluster);
        Ok(())
    }
}

/// Keeps the lease as long as the daemon lives.
pub(crate) async fn keep_lease(host: Weak<Host>) {
    let mut has_warned = false;
    loop {
        let Some(host) = host.upgrade() else { return };
        let Some(cluster) = &host.cluster else { return };
        let pause = match host.keep_lease_once(cluster).await {
            Ok(()) => {
                if std::mem::take(&mut has_warned) {
                    tracing::info!("the lease is renewed again");
                }
                RENEWAL_INTERVAL
            }
            Err(e) => {
                if !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(error = %e, "cannot renew the lease; sandboxes will stand still when it ends");
                }
                RETRY_INTERVAL
            }
        };
        let _ = tokio::time::timeout(pause, cluster.renew_now.notified()).await;
    }
}
