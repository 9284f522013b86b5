//! Fetches the checkpoint of a sandbox that is about to move here. The old host asks for it in
//! `departure.rs`, and the API calls [`prefetch_sandbox`]. The restore then takes what is staged.

use std::sync::Arc;
use std::time::Duration;

use tidepool_basics::tasks;
use tidepool_proto::api::{Prefetch, SandboxState};
use tokio_util::task::AbortOnDropHandle;

use crate::error::Result;
use crate::host::Host;
use crate::host::sandbox_ref::SandboxRef;
use crate::operations::checkpoint::find_newest_checkpoint;
use crate::progress::Reporter;
use crate::sandbox::{Sandbox, StagedAhead};

/// How long this host keeps process images, which take memory, if the sandbox does not come.
const KEEP_IMAGES_TIME: Duration = Duration::from_secs(20);
/// The same for files. A command may still run on the old host.
const KEEP_FILES_TIME: Duration = Duration::from_secs(10 * 60);

/// Stages the newest checkpoint of a sandbox, unless the sandbox runs here already.
pub(crate) async fn prefetch_sandbox(
    host: &Host,
    which: &SandboxRef,
    request: &Prefetch,
) -> Result<()> {
    let sandbox = host.sandboxes.resolve(which).await?;
    // A sandbox that stands still skips the queue. Others queue before locking `staged_ahead`,
    // because a start may need that lock.
    let _permit = if request.with_processes {
        None
    } else {
        Some(host.require_membership()?.prefetches.acquire().await)
    };
    let mut ahead = sandbox.lock_staged_ahead().await;
    if sandbox.info().state != SandboxState::Dead {
        return Ok(());
    }
    let (_, stored) = find_newest_checkpoint(host, &sandbox).await?;
    let mut manifest = host
        .plan_restore(&sandbox.present_record(), stored, false)?
        .manifest;
    if !request.with_processes {
        // The sandbox still runs, and stays where it is after a refusal.
        let demand = host.describe_stored(&sandbox, &manifest);
        if !host.room.fits(&demand) {
            return Err(host.room.describe_refusal(&demand));
        }
        manifest.processes = None;
    }
    let earlier = ahead.take().map(|earlier| earlier.checkpoint);
    let report = Reporter::silent();
    let checkpoint = host.stage(sandbox.id, &manifest, earlier, &report).await?;
    let expiry = AbortOnDropHandle::new(tasks::spawn(expire_staged(sandbox.clone())));
    *ahead = Some(StagedAhead {
        checkpoint,
        _expiry: expiry,
    });
    Ok(())
}

/// Drops the staged checkpoint of a sandbox that does not come: first the images, later the files.
async fn expire_staged(sandbox: Arc<Sandbox>) {
    tokio::time::sleep(KEEP_IMAGES_TIME).await;
    if let Some(ahead) = &mut *sandbox.lock_staged_ahead().await {
        ahead.checkpoint.drop_processes();
    }
    tokio::time::sleep(KEEP_FILES_TIME).await;
    sandbox.lock_staged_ahead().await.take();
}
