//! Lists, compares and removes the turns and checkpoints of a sandbox. The API calls this.

use std::sync::Arc;

use tidepool_proto::api::*;
use tidepool_proto::manifest::Manifest;
use tidepool_proto::{CheckpointId, TurnNo};

use crate::error::Result;
use crate::host::Host;
use crate::host::sandbox_ref::SandboxRef;
use crate::operations::checkpoint::find_newest_checkpoint;
use crate::operations::present::{Access, save_present_here};
use crate::operations::uses::note_use;
use crate::store::records::StoredTurn;

/// Lists a sandbox's turns from `from` on.
pub(crate) async fn list_turns(
    host: &Host,
    which: &SandboxRef,
    from: TurnNo,
    limit: u32,
) -> Result<Vec<TurnInfo>> {
    let id = host.sandboxes.find(which)?.id;
    let turns = host.store.read_turns(id, from, limit).await?;
    Ok(turns.iter().map(StoredTurn::info).collect())
}

/// Lists a sandbox's checkpoints, oldest first.
pub(crate) async fn list_checkpoints(
    host: &Host,
    which: &SandboxRef,
) -> Result<Vec<CheckpointInfo>> {
    let sandbox = host.sandboxes.find(which)?;
    let all = host.store.manifests(sandbox.id).await?;
    Ok(all
        .iter()
        .map(|(id, m)| describe_checkpoint(*id, m))
        .collect())
}

/// Describes one checkpoint.
pub(crate) async fn show_checkpoint(
    host: &Host,
    which: &SandboxRef,
    checkpoint: &str,
) -> Result<CheckpointInfo> {
    let sandbox = host.sandboxes.find(which)?;
    sandbox.wait_for_deferred_checkpoint().await;
    let (id, manifest) = host
        .store
        .resolve_checkpoint(sandbox.id, checkpoint)
        .await?;
    Ok(describe_checkpoint(id, &manifest))
}

/// Removes one checkpoint, and describes it.
pub(crate) async fn remove_checkpoint(
    host: &Host,
    which: &SandboxRef,
    checkpoint: &str,
) -> Result<CheckpointInfo> {
    let info = show_checkpoint(host, which, checkpoint).await?;
    let sandbox = host.sandboxes.find(which)?.id;
    host.store
        .client
        .remove_checkpoint(sandbox, info.id)
        .await?;
    Ok(info)
}

/// Compares two checkpoints of a sandbox. Without `to`, it takes the present state.
pub(crate) async fn compare_checkpoints(
    host: &Arc<Host>,
    which: &SandboxRef,
    from: &str,
    to: Option<&str>,
    access: Access,
) -> Result<CheckpointDiff> {
    // The most changed paths in an answer.
    const LIMIT: usize = 10_000;
    let sandbox = host.sandboxes.find(which)?;
    note_use(host, sandbox.id).await?;
    sandbox.wait_for_deferred_checkpoint().await;
    let (from_id, before) = host.store.resolve_checkpoint(sandbox.id, from).await?;
    let has_newer_changes = to.is_none() && save_present_here(host, &sandbox, access).await;
    let (to_id, after) = match to {
        Some(to) => host.store.resolve_checkpoint(sandbox.id, to).await?,
        None => find_newest_checkpoint(host, &sandbox).await?,
    };
    let found = host.store.compare(before.upper, after.upper, LIMIT).await?;
    Ok(CheckpointDiff {
        from: from_id,
        to: to_id,
        paths: found.changes,
        truncated: found.truncated,
        processes_differ: before.processes != after.processes,
        has_newer_changes: Some(has_newer_changes),
    })
}

/// Describes a manifest for the API.
fn describe_checkpoint(id: CheckpointId, m: &Manifest) -> CheckpointInfo {
    CheckpointInfo {
        id,
        sandbox: m.sandbox,
        turn: m.turn,
        epoch: m.epoch,
        parent: m.parent,
        created_ms: m.created_ms,
        verdict: m.verdict,
        image: m.image_name.clone(),
        image_tree: m.image,
        upper_tree: m.upper,
        upper_bytes: m.upper_bytes,
        process_tree: m.processes.as_ref().map(|p| p.tree),
        process_bytes: m.processes.as_ref().map_or(0, |p| p.bytes),
        process_count: m.processes.as_ref().map_or(0, |p| p.count),
    }
}
