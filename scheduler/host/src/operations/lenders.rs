//! Finds another host for a sandbox whose mounts this host does not lend. Wakes and the API's
//! restores call this. The store does not know the lent paths, so each host is asked in turn.

use axum::http::HeaderName;
use tidepool_host_client::Call;
use tidepool_proto::api::{RestoreInfo, SandboxState};
use tidepool_proto::{ErrorKind, ErrorReason};

use crate::error::{HostError, Result};
use crate::host::Host;
use crate::progress::Reporter;
use crate::sandbox::Sandbox;

/// Returns whether this host has refused to start a sandbox because of its option `lend-path`.
pub(crate) fn needs_lender(host: &Host, sandbox: &Sandbox, refusal: &HostError) -> bool {
    refusal.kind == ErrorKind::Denied
        && host.membership.is_some()
        && sandbox.state() == SandboxState::Dead
        && host.launcher.check_mounts(sandbox).is_err()
}

/// Sends a restore to other hosts until one takes it. Returns `None` if all deny it, and the
/// sandbox then stays as it was.
pub(crate) async fn restore_at_lender(
    host: &Host,
    sandbox: &Sandbox,
    build_call: impl Fn() -> Call<RestoreInfo>,
    headers: &[(HeaderName, &str)],
    report: &Reporter,
) -> Result<Option<RestoreInfo>> {
    let (peers, mut obstacle) = (&host.require_membership()?.peers, None);
    for other in host.store.client.hosts().await? {
        let fits = other.takes_sandboxes() && other.meets(&sandbox.record.needs);
        let addr = other.addr.parse().ok();
        let Some(addr) = addr.filter(|_| fits && other.id != host.encode_id()) else {
            continue;
        };
        match peers.follow(addr, build_call(), headers, report).await {
            Err(e) if e.kind == ErrorKind::Denied => {}
            Err(e) if e.reason == Some(ErrorReason::NoRoom) => obstacle = Some(e),
            restored => return restored.map(Some),
        }
    }
    obstacle.map_or(Ok(None), Err)
}
