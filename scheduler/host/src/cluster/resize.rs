//! Resizes a sandbox, and moves it if its host has no room for its new memory. The API calls this.

use std::sync::Arc;

use tidepool_proto::ErrorReason;
use tidepool_proto::api::{ResizeSandbox, SandboxInfo};
use tidepool_proto::hosts::{Host as HostRecord, HostState};
use tidepool_proto::placement::{Demand, MoveCost};

use crate::cluster::fleet::Fleet;
use crate::error::{HostError, Result};
use crate::host::Host;
use crate::host::placement::judge_move_cost;
use crate::operations::resize::{change_limits, check_no_input, grow_disk, plan_limits};
use crate::sandbox::Sandbox;

pub(crate) async fn resize_or_move(
    host: &Host,
    sandbox: &Arc<Sandbox>,
    request: ResizeSandbox,
) -> Result<SandboxInfo> {
    let _awake = sandbox.sleep.begin_use().await;
    sandbox.in_store(&host.store).load_record().await?;
    let (old, new) = (sandbox.info().limits, plan_limits(host, sandbox, request)?);
    let hosts = list_hosts(host).await?;
    if new.disk_bytes > old.disk_bytes {
        check_no_input(sandbox)?;
    }
    let most = find_most_memory(host, sandbox, &hosts);
    let memory_bytes = count_needed(sandbox, request.memory_bytes.unwrap_or(0), most);
    let mut new_host = None;
    if new.memory_bytes > old.memory_bytes {
        check_memory(sandbox, memory_bytes, most, request)?;
        new_host = find_new_host(host, sandbox, memory_bytes).await?;
    }
    change_limits(host, sandbox, request).await?;
    if let Some(to) = new_host {
        let fleet = Fleet {
            host,
            membership: host.require_membership()?,
            operator: &host.store.client,
        };
        let (name, id) = (&sandbox.record.name, sandbox.id.into());
        match fleet
            .move_sandbox(&id, &to, "resized beyond the room of its host")
            .await
        {
            Ok(info) => return Ok(info),
            Err(e) if memory_bytes > host.room.total_bytes || sandbox.instance().is_none() => {
                return Err(e.context(format!("{name} has its new limits, but did not move")));
            }
            Err(error) => tracing::warn!(sandbox = %name, %error, "a resized sandbox stays"),
        }
    }
    grow_disk(host, sandbox).await?;
    Ok(host.sandboxes.describe(sandbox))
}

/// Lists the hosts of the cluster.
async fn list_hosts(host: &Host) -> Result<Vec<HostRecord>> {
    if host.membership.is_none() {
        return Ok(Vec::new());
    }
    let mut hosts = host.store.client.hosts().await?;
    hosts.retain(|other| other.state != HostState::Removed.code());
    Ok(hosts)
}

/// Returns the memory of the largest host that may run the sandbox.
fn find_most_memory(host: &Host, sandbox: &Sandbox, hosts: &[HostRecord]) -> u64 {
    let fitting = hosts.iter().filter(|h| h.meets(&sandbox.record.needs));
    let totals = fitting.filter_map(|other| Some(other.profile.as_ref()?.memory_bytes));
    totals.fold(host.room.total_bytes, u64::max)
}

/// Returns the memory that a host needs for a new limit. The default limits of a group's services
/// may add up to more than the `most` of any host, so then the smallest service counts.
fn count_needed(sandbox: &Sandbox, limit: u64, most: u64) -> u64 {
    let plan = sandbox.record.spec.group.as_ref().filter(|_| limit > most);
    let services = plan.iter().flat_map(|plan| plan.services());
    let shares = services.filter_map(|service| service.memory_bytes.map(u128::from));
    let all: u128 = shares.clone().sum();
    let smallest = shares.min().map(|own| u128::from(limit) * own / all.max(1));
    smallest.map_or(limit, |bytes| bytes as u64)
}

/// Refuses more memory than any host has for all its sandboxes.
fn check_memory(sandbox: &Sandbox, bytes: u64, most: u64, request: ResizeSandbox) -> Result<()> {
    if bytes <= most {
        return Ok(());
    }
    Err(HostError::invalid(format!(
        "cannot set --memory of {} to {} MiB: no host has more than {} MiB for its sandboxes",
        sandbox.record.name,
        request.memory_bytes.unwrap_or(bytes) >> 20,
        most >> 20
    )))
}

/// Returns the name of a host with room for `memory_bytes`, if the sandbox runs here and lacks it.
/// Without such a host it stays, as the limits of a host's sandboxes may exceed its memory anyway.
async fn find_new_host(
    host: &Host,
    sandbox: &Sandbox,
    memory_bytes: u64,
) -> Result<Option<String>> {
    if host.membership.is_none() || sandbox.instance().is_none() {
        return Ok(None);
    }
    let room = &host.room;
    room.measure();
    let own: u64 = room.measure_each(|id| *id == sandbox.id).values().sum();
    let here = Demand {
        memory_bytes,
        ..Demand::default()
    };
    let others = room.count_used().saturating_sub(own + room.count_ready());
    if here.fits_memory(others, room.total_bytes) {
        return Ok(None);
    }
    let mut why = "it has host directories, or a command with input, and cannot move".to_owned();
    if judge_move_cost(sandbox) != MoveCost::Bound {
        let demand = host.describe_running(sandbox, memory_bytes).await;
        match host.place_one(&demand).await {
            Some(to) if to.misfit.is_empty() => return Ok(Some(to.name)),
            Some(to) => why = to.misfit,
            None => why = "no other host can take it".into(),
        }
    }
    if memory_bytes <= room.total_bytes {
        return Ok(None);
    }
    let (name, total) = (&sandbox.record.name, room.total_bytes >> 20);
    let text = format!("the host of {name} has only {total} MiB of memory, and {why}");
    Err(HostError::unavailable(ErrorReason::NoRoom, text))
}
