//! The time between the last lease of an earlier daemon and the first of this one. The shutdown
//! and `startup.rs` call these steps in their order here.

use std::fs::File;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tidepool_basics::tasks;
use tidepool_proto::hosts::{Host as HostRecord, HostProfile, HostState};
use tidepool_proto::needs::OWN_ID;
use tidepool_proto::{HostId, HostRun};
use tidepool_store_client::Client;

use crate::cluster::lease_keeper::RENEWAL_INTERVAL;
use crate::error::{HostError, Result};
use crate::host::Host;
use crate::membership::identity::{load_id, name_machine};
use crate::membership::lease_guard::LeaseGuard;
use crate::state::boot::is_service_restarting;
use crate::state::pod::is_in_pod;

/// Exists from the start of a member's daemon until it has adopted its sandboxes.
const STARTING_FILE: &str = "starting";
/// After this, the sandboxes of a daemon that still starts are better off elsewhere.
const START_TIME: Duration = Duration::from_secs(30);
const DEFAULT_RESTART_S: u32 = 60;
const ANNOUNCE_TIME: Duration = Duration::from_secs(15);

/// Asks the store to leave this host its sandboxes, if another daemon is about to follow. They
/// stand still from the end of the lease until then.
pub(super) async fn announce_restart(host: &Host) {
    let Some(membership) = host.membership.as_ref() else {
        return;
    };
    let default = || (is_in_pod() || is_service_restarting()).then_some(DEFAULT_RESTART_S);
    let Some(restart_s @ 1..) = host.config.restart_time.or_else(default) else {
        return;
    };
    let announcement = host.store.client.register_host(HostRecord {
        restart_s,
        ..membership.record()
    });
    match tokio::time::timeout(ANNOUNCE_TIME, announcement).await {
        Ok(Ok(_)) => tracing::info!(restart_s, "announced a restart"),
        failure => tracing::warn!(
            ?failure,
            "cannot announce the restart, it may be a failover"
        ),
    }
}

pub(super) struct Succession {
    pub(super) guard: Arc<LeaseGuard>,
    /// The id of this host, if it was a member before and is one again.
    member: Option<HostId>,
}

impl Succession {
    /// Freezes the sandboxes of a member at once, if their guard has ended with their daemon.
    pub(super) fn begin(dir: &Path, cgroup_parent: String, is_member: bool) -> Result<Self> {
        let guard = Arc::new(LeaseGuard::open(dir, cgroup_parent)?);
        let member = if is_member { load_id(dir)? } else { None };
        if member.is_some() && !guard.has_earlier_guards() {
            guard.extend_lease(Duration::ZERO)?;
        }
        Ok(Self { guard, member })
    }

    /// Keeps the store from declaring this host lost until it registers. That thaws nothing.
    pub(super) fn announce_start(&self, dir: &Path, client: &Client, addr: Option<SocketAddr>) {
        // A daemon whose starts keep failing must not keep its sandboxes from other hosts.
        if let Some((id, addr)) = self.member.zip(addr)
            && File::create_new(dir.join(STARTING_FILE)).is_ok()
        {
            let coming = HostRecord {
                id: id.0.to_vec().into(),
                run: name_machine(dir).to_vec().into(),
                addr: addr.to_string(),
                profile: Some(HostProfile {
                    features: vec![OWN_ID.into()],
                    ..HostProfile::default()
                }),
                ..HostRecord::default()
            };
            let renewals = renew_earlier_run(client.clone(), id, coming);
            tasks::spawn(tokio::time::timeout(START_TIME, renewals));
        }
    }

    /// Ends the instances of an earlier state directory at this path. A host that is alone also
    /// ends the earlier guards, which would freeze all its sandboxes.
    pub(super) async fn clear_remains(&self, host: &Host) -> Result<()> {
        if host.membership.is_some() {
            return host.backends.destroy_orphans().await;
        }
        if self.guard.has_earlier_guards() {
            require_no_rivals(host).await?;
            host.backends.destroy_orphans().await?;
        }
        self.guard.end_earlier_guards()
    }

    pub(super) fn finish(self, dir: &Path) {
        let _ = std::fs::remove_file(dir.join(STARTING_FILE));
    }
}

/// Renews the lease of the host's last run, until the store refuses because there is a new one.
async fn renew_earlier_run(client: Client, id: HostId, coming: HostRecord) -> Option<()> {
    let hosts = client.hosts().await.ok()?;
    let own = hosts.into_iter().find(|host| host.id == coming.id);
    // A clone would keep up the very lease whose end it has to await.
    let own = own.filter(|own| !coming.is_rival_of(own))?;
    let (run, mut seen) = (HostRun(own.run.as_ref().try_into().ok()?), 0);
    loop {
        seen = client.renew_lease(id, run, seen).await.ok()?.list;
        tokio::time::sleep(RENEWAL_INTERVAL).await;
    }
}

/// Fails if other hosts may take over the instances here, which therefore need a lease.
async fn require_no_rivals(host: &Host) -> Result<()> {
    let mut hosts = host.store.client.hosts().await?;
    hosts.retain(|record| record.state != HostState::Removed.code());
    if hosts.len() < 2 || host.backends.list_instances()?.is_empty() {
        return Ok(());
    }
    Err(HostError::conflict(
        "this host has sandboxes of a cluster, which could run twice without its lease; start it \
         with --listen, and drain it before it leaves",
    ))
}
