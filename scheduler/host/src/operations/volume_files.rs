//! Changes of a volume's files from outside a sandbox. `api/volumes.rs` calls this.
//!
//! A volume without a writer gets a new tree. Otherwise the change is merged into the writer, as a
//! turn of that sandbox.

use std::sync::Arc;

use axum::body::Body;
use tidepool_fs::subtree::{
    Action, EditedTree, FileEdit, edit_file, extract_mount, replace_mount, split_names,
};
use tidepool_proto::api::volumes::{
    ChangeVolume, VolumeEntry, VolumeOperation, VolumeTarget, VolumeWriter,
};
use tidepool_proto::{ErrorReason, GcRound};

use crate::clock::now_ms;
use crate::error::{HostError, Result};
use crate::host::Host;
use crate::key::generate_key;
use crate::operations::checkpoint::find_newest_checkpoint;
use crate::operations::deaths::handle_death;
use crate::operations::merge::apply_upper;
use crate::sandbox::commands::MAX_COMMAND;
use crate::sandbox::shorten;
use crate::turn::command::FinishedCommand;
use crate::volumes::files::{describe_entry, upload_content};
use crate::volumes::trees::{Pinned, edit_trees};
use crate::volumes::{MAX_TRIES, Volumes, describe_contention, describe_use};

pub(crate) async fn write_file(
    host: Arc<Host>,
    name: String,
    target: VolumeTarget,
    body: Body,
) -> Result<Option<VolumeEntry>> {
    check_target(&target)?;
    Volumes(&host.store).show(&name).await?;
    let (content, pinned) = upload_content(&host.store, body).await?;
    apply_edit(&host, &name, (Action::Write(content), target), Some(pinned)).await
}

/// Returns the changed entry, unless it was removed.
pub(crate) async fn change_file(
    host: Arc<Host>,
    name: String,
    change: ChangeVolume,
) -> Result<Option<VolumeEntry>> {
    check_target(&change.target)?;
    let action = match change.op {
        VolumeOperation::MakeDir => Action::MakeDir,
        VolumeOperation::SetMetadata => Action::SetMetadata,
        VolumeOperation::Remove => Action::Remove,
    };
    apply_edit(&host, &name, (action, change.target), None).await
}

fn check_target(target: &VolumeTarget) -> Result<()> {
    split_names(&target.path)?;
    if target.mode > Some(0o7777) {
        return Err(HostError::invalid(
            "a mode is at most 0o7777, which is 4095",
        ));
    }
    if target.uid.max(target.gid) > Some(u16::MAX.into()) {
        return Err(HostError::invalid("sandboxes have ids of at most 65535"));
    }
    Ok(())
}

async fn apply_edit(
    host: &Arc<Host>,
    name: &str,
    (action, target): (Action, VolumeTarget),
    mut content: Option<Pinned>,
) -> Result<Option<VolumeEntry>> {
    let _alone = host.editing_volumes.lock(name).await;
    let edit = FileEdit {
        action,
        target,
        now_ms: now_ms(),
    };
    let volumes = Volumes(&host.store);
    for _ in 0..MAX_TRIES {
        let version = volumes.read(name).await?;
        let round = content.as_ref().map_or(GcRound::NONE, Pinned::round);
        let edited = match &version.writer {
            Some(writer) => Some(edit_in_writer(host, name, writer, edit.clone()).await?),
            None => volumes.edit_version(version, edit.clone(), round).await?,
        };
        if let Some(edited) = edited {
            return Ok(edited.entry.map(describe_entry));
        }
        if let Some(content) = &mut content {
            content.renew().await?;
        }
    }
    Err(describe_contention(name))
}

async fn edit_in_writer(
    host: &Arc<Host>,
    name: &str,
    writer: &VolumeWriter,
    edit: FileEdit,
) -> Result<EditedTree> {
    let sandbox = host.sandboxes.get(writer.id);
    let sandbox = sandbox.ok_or_else(|| describe_contention(name))?;
    let mut state = sandbox.begin_turn().await;
    handle_death(host, &sandbox, &mut state).await;
    match sandbox.active_here(&mut state).map(drop) {
        Err(e) if e.reason == Some(ErrorReason::Dead) => {
            return Err(describe_use(name, writer, "restore that sandbox"));
        }
        active => active?,
    }
    let base = find_newest_checkpoint(host, &sandbox).await?;
    let description = format!("(change of {} in the volume {name})", edit.target.path);
    let turn = FinishedCommand::of_work(generate_key("volume"), shorten(&description, MAX_COMMAND));
    let (upper, path) = (base.1.upper, writer.path.clone());
    let edited = edit_trees(&host.store, move |access| {
        let files = extract_mount(access.source, upper, &path)?;
        let edited = edit_file(access, &files, &edit)?;
        Ok((replace_mount(access, upper, &path, &edited.tree)?, edited))
    });
    let ((upper, edited), _pinned) = edited.await?;
    apply_upper((host, &sandbox), &mut state, base, upper, turn).await?;
    Ok(edited)
}
