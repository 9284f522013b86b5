//! Starts the sandboxes that a restore has put into the store, spread over all hosts.

use futures::{StreamExt, stream};
use tidepool_proto::api::backup::{BackupProblem, SandboxInBackup};
use tidepool_proto::api::{RestoreRequest, SandboxInfo, SandboxState};
use tidepool_proto::hosts::{Host as HostRecord, HostState};

use crate::clock::now_ms;
use crate::cluster::fleet::Fleet;
use crate::error::{HostError, Result};
use crate::host::Host;
use crate::host::sandbox_ref::SandboxRef;
use crate::operations::restore::Restore;
use crate::operations::restore::incidents::Occasion;

/// Sandboxes that start at the same time on each host.
const STARTS_PER_HOST: usize = 2;

/// Brings each sandbox into its `state`, and sets that to `Dead` if it does not start.
pub(super) async fn start_sandboxes(
    host: &Host,
    sandboxes: &mut [SandboxInBackup],
) -> Result<Vec<BackupProblem>> {
    for sandbox in &*sandboxes {
        // This host may know it from before its removal, or from the middle of the import.
        let known = host.sandboxes.get(sandbox.id);
        if known.is_some_and(|known| known.state() == SandboxState::Dead) {
            host.sandboxes.remove(sandbox.id);
        }
        if let Some(stored) = host.store.client.sandbox(sandbox.id).await? {
            host.sandboxes.learn_sandbox(&stored)?;
        }
    }
    let targets = list_active_hosts(host).await?;
    let mut starts = Vec::new();
    for sandbox in sandboxes
        .iter_mut()
        .filter(|s| s.state != SandboxState::Dead)
    {
        let known = host.sandboxes.get(sandbox.id);
        let needs = known.as_ref().map_or(&[][..], |known| &known.record.needs);
        let fitting = targets.iter().filter(|other| other.meets(needs));
        // If none fits, the refusal of any host names the missing feature.
        let target = fitting.cycle().nth(starts.len()).or(targets.first());
        starts.push(start_or_describe_failure(host, sandbox, target));
    }
    let starts = stream::iter(starts).buffer_unordered(STARTS_PER_HOST * targets.len().max(1));
    let problems: Vec<_> = starts.collect().await;
    Ok(problems.into_iter().flatten().collect())
}

/// Lists the hosts that take sandboxes. None if this host is alone.
async fn list_active_hosts(host: &Host) -> Result<Vec<HostRecord>> {
    if host.membership.is_none() {
        return Ok(Vec::new());
    }
    let hosts = host.store.client.hosts().await?.into_iter();
    let active = hosts.filter(|other| HostState::of(other.state) == Some(HostState::Active));
    Ok(Vec::from_iter(
        active.filter(|other| !other.is_only_for_requests()),
    ))
}

async fn start_or_describe_failure(
    host: &Host,
    sandbox: &mut SandboxInBackup,
    target: Option<&HostRecord>,
) -> Option<BackupProblem> {
    let name = sandbox.name.clone();
    let reason = match start_sandbox(host, sandbox, target).await {
        Ok(started) => format!("it runs without its processes: {}", started.processes_lost?),
        Err(e) => {
            sandbox.state = SandboxState::Dead;
            format!("it is restored, but its start failed: {e}; see `tidepool sandbox show {name}`")
        }
    };
    let subject = format!("sandbox {name}");
    Some(BackupProblem { subject, reason })
}

async fn start_sandbox(
    host: &Host,
    sandbox: &SandboxInBackup,
    target: Option<&HostRecord>,
) -> Result<SandboxInfo> {
    let (id, pauses) = (
        SandboxRef::from(sandbox.id),
        sandbox.state == SandboxState::Paused,
    );
    let known = host.sandboxes.resolve(&id).await?;
    if pauses && let Some(stored) = host.store.client.sandbox(sandbox.id).await? {
        let since_ms = Some(now_ms());
        known
            .in_store(&host.store)
            .write_pause(stored.epoch, since_ms)
            .await?;
    }
    let Some(membership) = host.membership.as_deref() else {
        let restore = Restore::unattended(host, &known, Occasion::Plan);
        let restored = restore.run(RestoreRequest::default()).await?;
        return Ok(restored.sandbox);
    };
    let fleet = Fleet {
        host,
        membership,
        operator: &host.store.client,
    };
    let target = target.ok_or_else(|| HostError::conflict("no host takes sandboxes"))?;
    let to = hex::encode(&target.id);
    fleet.move_sandbox(&id, &to, "moved by a user").await
}
