//! The volumes that a sandbox writes, at its stop and its removal. `lifecycle.rs` calls this.
//!
//! A sandbox stays their writer as long as it exists in the store. So it first saves their files,
//! and its removal then frees them in one step that its epoch fences.

use tidepool_proto::ErrorKind;
use tidepool_proto::api::SandboxInfo;
use tidepool_proto::api::volumes::VolumeAccess;

use crate::error::{Context, Result};
use crate::host::Host;
use crate::operations::give_up::{Processes, save_instance};
use crate::sandbox::guard::TurnGuard;
use crate::sandbox::{Sandbox, TurnState};
use crate::volumes::Volumes;

/// Commits the changes since the last turn of a writer that is about to be removed, and leaves it
/// frozen. A failure must not keep a sandbox from its removal.
pub(super) async fn commit_last_changes<'a>(host: &Host, sandbox: &'a Sandbox) -> TurnGuard<'a> {
    let mut state = sandbox.begin_turn().await;
    if sandbox.running_here(&mut state).is_ok()
        && let Err(e) =
            save_instance(host, sandbox, &mut state, "removal", Processes::Dropped).await
    {
        let name = &sandbox.record.name;
        tracing::warn!(sandbox = %name, error = %e, "volumes keep the files of the last turn");
    }
    state
}

/// Keeps other hosts from committing a turn that the volumes of a removed sandbox would miss.
pub(super) async fn fence_others(
    host: &Host,
    sandbox: &Sandbox,
    state: &mut TurnState,
) -> Result<()> {
    let assignment = host.claims.read_version(sandbox.id).await?;
    let acquired = host.store.client.acquire_sandbox(sandbox.id, assignment);
    match acquired.await {
        // An earlier try has removed it.
        Err(e) if e.kind() == ErrorKind::NotFound => {}
        epoch => state.epoch = epoch?,
    }
    Ok(())
}

/// Stores the files of a sandbox's volumes apart from its checkpoints. It must not run any more.
pub(super) async fn save_volumes(host: &Host, sandbox: &Sandbox) -> Result<()> {
    for volume in sandbox.record.iter_written_volumes() {
        let saved = Volumes(&host.store).save(&volume.name, sandbox.id).await;
        saved.context(format!(
            "saving the volume {0} (`tidepool volume rm {0} --force` gives it up)",
            volume.name
        ))?;
    }
    Ok(())
}

/// Takes a removed sandbox out of the rows of its volumes. They are free also if that fails.
pub(super) async fn release_volumes(host: &Host, sandbox: &Sandbox) {
    for volume in sandbox.record.iter_written_volumes() {
        if let Err(e) = Volumes(&host.store).release(&volume.name, sandbox.id).await {
            tracing::debug!(volume = volume.name, error = %e, "a row names a removed writer");
        }
    }
}

/// Marks the volumes that were removed since the creation, or that a backup has not brought back.
pub(crate) async fn mark_lost_volumes(host: &Host, info: &mut SandboxInfo) {
    for volume in &mut info.volumes {
        if volume.access == VolumeAccess::Write
            && info.turn.0 > 0
            && let Ok(false) = Volumes(&host.store)
                .is_written_by(&volume.name, info.id)
                .await
        {
            volume.access = VolumeAccess::Copy;
        }
    }
}
