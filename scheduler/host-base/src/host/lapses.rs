//! Starts of sandboxes that meet the end of the host's lease. The lease guard then freezes the
//! container, with runc or CRIU halfway through their work.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tidepool_proto::{ErrorKind, ErrorReason};
use tidepool_runtime::SandboxName;

use crate::context::HostContext;
use crate::error::{HostError, Result};
use crate::sandbox::Sandbox;

const LEASE_POLL: Duration = Duration::from_millis(100);

/// Runs `start` to its end. Once `is_doomed` has held, the instance is killed again
/// and again, since each further step may bring new processes. Also returns whether it was killed.
pub(crate) async fn kill_if_doomed<T>(
    host: &HostContext,
    name: &SandboxName,
    mut start: impl Future<Output = T> + Unpin,
    is_doomed: impl Fn() -> bool,
) -> (T, bool) {
    let mut is_killed = false;
    loop {
        if let Ok(started) = tokio::time::timeout(LEASE_POLL, &mut start).await {
            return (started, is_killed);
        }
        if is_killed || is_doomed() {
            is_killed = true;
            drop(host.backends.resources.kill(name).await);
        }
    }
}

/// Runs `start`, which must commit no turn. After an error, the caller ends the instance.
///
/// A host that has lost its lease needs the sandbox's lock before it takes a new lease, and a
/// frozen start keeps that lock until its time limit. So the instance is killed.
///
/// # Errors
/// `Unavailable` for such a start, and for a start that failed while the lease had lapsed.
pub async fn start_under_lease<T>(
    host: &HostContext,
    sandbox: &Sandbox,
    start: impl Future<Output = Result<T>> + Unpin,
) -> Result<T> {
    let Some(lease) = &host.lease else {
        return start.await;
    };
    let (name, period) = (sandbox.instance_name()?, lease.find_period());
    let is_lost = || lease.is_registering.load(Ordering::Acquire);
    let (started, is_killed) = kill_if_doomed(host, &name, start, is_lost).await;
    let has_lapsed = period.is_none() || period != lease.find_period();
    let cause = match started {
        Ok(_) if is_killed => None,
        Err(e) if is_killed || (has_lapsed && e.kind == ErrorKind::Failed) => Some(e.message),
        started => return started,
    };
    tracing::info!(sandbox = %sandbox.record.name, cause, "the lease lapsed during a start");
    let text = "this host's lease lapsed during the start; repeat the request";
    Err(HostError::unavailable(ErrorReason::HostUnavailable, text))
}
