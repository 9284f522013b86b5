//! Restores that no user watches, on the last host that can try: after a failover, a reboot or
//! lack of memory. They keep a sandbox's files if its processes cannot be restored.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tidepool_proto::api::{RestoreInfo, RestoreRequest};
use tidepool_proto::{ErrorKind, SandboxId};

use crate::error::{HostError, Result};
use crate::host::Host;
use crate::operations::restore::Restore;
use crate::operations::restore::incidents::Occasion;
use crate::sandbox::{Sandbox, TurnState};

const RETRY_PAUSE: Duration = Duration::from_secs(30);

/// Has a failed comeback tried again, if its cause may pass. After a full disk, that happens as
/// soon as there is space.
pub(crate) fn plan_retry(host: &Host, id: SandboxId, error: &HostError) {
    let space = &host.disks.space;
    let may_pass = match error.kind {
        ErrorKind::Unavailable => !error.concerns_processes,
        // Most steps of a start report a full disk like any other failure.
        ErrorKind::Failed => space.is_short().unwrap_or(true),
        _ => false,
    };
    if space.is_exhausted().unwrap_or(false) {
        host.comebacks.plan_retry(id, Instant::now());
    } else if may_pass {
        host.comebacks.plan_retry(id, Instant::now() + RETRY_PAUSE);
    }
}

/// Restores the newest checkpoint of a dead sandbox. If its processes fail twice, restores its
/// files alone, provided that the sandbox accepts that.
pub(crate) async fn revive_or_keep_files(
    host: &Host,
    sandbox: &Arc<Sandbox>,
    state: &mut TurnState,
    occasion: Occasion,
) -> Result<RestoreInfo> {
    let restore = Restore::unattended(host, sandbox, occasion);
    let mut request = RestoreRequest::default();
    let mut reason = String::new();
    for _ in 0..2 {
        match restore.revive(state, &request).await {
            // CRIU does not tell a full disk from a lasting cause.
            Err(e)
                if e.concerns_processes
                    && sandbox.record.accept_files
                    && !host.disks.space.is_short()? =>
            {
                reason = e.describe_cause().to_owned();
            }
            restored => return restored,
        }
    }
    request.files_only = true;
    let restore = restore.without_processes(reason.clone());
    let restored = restore.revive(state, &request).await?;
    tracing::error!(
        sandbox = %sandbox.record.name, checkpoint = %restored.checkpoint, error = reason,
        "cannot restore processes, restored the files alone"
    );
    let whole = restored.checkpoint.short();
    sandbox.notices.lock().processes_lost =
        Some(format!("{reason}; checkpoint {whole} still has them"));
    Ok(restored)
}
