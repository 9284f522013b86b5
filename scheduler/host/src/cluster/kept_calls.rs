//! Passes the restore of a crashed sandbox to the host that keeps its calls to a model. The API's
//! restores and rollbacks call this. See `docs/design/112-model-calls.md`.

use axum::http::{HeaderMap, HeaderName};
use tidepool_host_client::{ACTOR, Call};
use tidepool_proto::api::{RestoreInfo, SandboxState};
use tidepool_proto::placement::Placement;

use crate::cluster::search::ask_chosen;
use crate::error::{HostError, Result};
use crate::host::Host;
use crate::host::locator::Location;
use crate::progress::Reporter;
use crate::sandbox::Sandbox;

/// Marks a restore that its host carries out only if it keeps calls of the sandbox.
const FOR_CALLS: HeaderName = HeaderName::from_static("tidepool-for-calls");

/// Offers a restore to the sandbox's last host. Returns `None` if this host has to carry it out.
pub(crate) async fn offer_to_last_host(
    host: &Host,
    sandbox: &Sandbox,
    call: Call<RestoreInfo>,
    (actor, report): (&str, &Reporter),
) -> Result<Option<RestoreInfo>> {
    let Some(last) = find_last_host(host, sandbox).await? else {
        return Ok(None);
    };
    let headers = [(ACTOR, actor), (FOR_CALLS, "1")];
    let error = match ask_chosen(host, &last, call, &headers, report).await {
        Ok(restored) => return Ok(Some(restored)),
        Err(error) => error,
    };
    // If only the response was lost, the client's retry finds the sandbox there.
    match host.locator().locate_sandbox(&sandbox.id.into()).await? {
        Location::Here(_) => Ok(None),
        _ => Err(error),
    }
}

/// Finds the other host on which a dead sandbox with a model proxy ran, if that host takes work.
async fn find_last_host(host: &Host, sandbox: &Sandbox) -> Result<Option<Placement>> {
    let has_proxy = sandbox.record.has_model_proxy();
    if host.membership.is_none() || !has_proxy || sandbox.state() != SandboxState::Dead {
        return Ok(None);
    }
    let assignment = host.store.client.assignment(sandbox.id).await?.assignment;
    let is_elsewhere = |origin: &_| *origin != host.encode_id();
    let origin = assignment.filter(|own| !own.wanted).map(|own| own.origin);
    let Some(origin) = origin.filter(is_elsewhere) else {
        return Ok(None);
    };
    let mut hosts = host.store.client.hosts().await?.into_iter();
    let last = hosts.find(|other| other.id == origin && other.takes_sandboxes());
    Ok(last.map(|last| Placement {
        host: last.id,
        name: last.name,
        addr: last.addr,
        ..Placement::default()
    }))
}

/// Runs a restore, unless it is an offer and this host keeps no calls. If an offered restore fails,
/// another host carries it out, so the calls here are cancelled.
pub(crate) async fn weigh_offer(
    sandbox: &Sandbox,
    headers: &HeaderMap,
    restore: impl Future<Output = Result<RestoreInfo>>,
) -> Result<RestoreInfo> {
    let is_offer = headers.contains_key(FOR_CALLS);
    if is_offer && sandbox.sent_calls.is_empty() {
        let text = format!("this host keeps no calls of {}", sandbox.record.name);
        return Err(HostError::conflict(text));
    }
    let restored = restore.await;
    if is_offer && restored.is_err() && sandbox.state() == SandboxState::Dead {
        sandbox.sent_calls.dismiss();
    }
    restored
}
