//! Takes the sandboxes of a host that ran alone into its cluster. `daemon/startup.rs` calls this
//! before the host takes its lease, which would end every instance without an assignment.

use std::time::Duration;

use crate::error::Result;
use crate::host::Host;
use crate::membership::Membership;
use crate::sandbox::Sandbox;
use crate::sandbox::record::LocalRecord;

/// Has the store assign to this host the sandboxes that it started without a cluster.
pub(crate) async fn claim_lone_sandboxes(host: &Host, membership: &Membership) -> Result<()> {
    let mut lone = Vec::new();
    for sandbox in host.sandboxes.list_on_disk()? {
        if let Some(local) = load_lone_instance(host, &sandbox).await? {
            lone.push((sandbox, local));
        }
    }
    if lone.is_empty() {
        return Ok(());
    }
    // Other hosts may take over an assigned sandbox, so the guard freezes it until the lease.
    membership.extend_lease(Duration::ZERO)?;
    let client = &host.store.client;
    client.register_host(membership.begin_run()).await?;
    for (sandbox, mut local) in lone {
        let (name, needs) = (&sandbox.record.name, &sandbox.record.needs);
        let reason = "ran here before the host had a cluster";
        let assigned = client.assign_with_needs(sandbox.id, needs, membership.id(), reason, true);
        match assigned.await {
            Ok(info) => {
                local.assignment = info.assignment.unwrap_or_default().version;
                sandbox.dir.save(&local)?;
                tracing::info!(sandbox = %name, "took a sandbox into the cluster");
            }
            Err(e) => tracing::warn!(
                sandbox = %name, error = %e,
                "cannot take a sandbox into the cluster; restore it"
            ),
        }
    }
    Ok(())
}

/// Returns the record of a sandbox's newest instance, if it lies here and was never assigned.
async fn load_lone_instance(host: &Host, sandbox: &Sandbox) -> Result<Option<LocalRecord>> {
    let epoch = sandbox.lock_turn_state().await.epoch;
    let local = sandbox.dir.load()?;
    let local = local.filter(|l| l.assignment == 0 && l.epoch == epoch && !l.has_died);
    if local.is_none() {
        return Ok(None);
    }
    let stored = host.store.client.assignment(sandbox.id).await?;
    Ok(local.filter(|_| stored.assignment.is_none()))
}
