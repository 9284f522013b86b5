//! Listing and comparing the turns and checkpoints of a sandbox. The API calls this.

use tidepool_proto::api::*;
use tidepool_proto::manifest::Manifest;
use tidepool_proto::{CheckpointId, TurnNo};

use crate::error::{HostError, Result};
use crate::host::Host;
use crate::store::records::StoredTurn;

impl Host {
    /// Lists a sandbox's turns from `from` on.
    pub async fn turns(&self, which: &str, from: TurnNo, limit: u32) -> Result<Vec<TurnInfo>> {
        let id = self.find(which)?.id;
        let records = self.store.client.turns(id, from, limit).await?;
        let describe = |stored: &Vec<u8>| {
            let record = self.store.open_turn(stored)?;
            let bytes = stored.len();
            Ok(StoredTurn { record, bytes }.info())
        };
        records.iter().map(describe).collect()
    }

    /// Lists a sandbox's checkpoints, oldest first.
    pub async fn checkpoints(&self, which: &str) -> Result<Vec<CheckpointInfo>> {
        let sandbox = self.find(which)?;
        let all = self.store.manifests(sandbox.id).await?;
        Ok(all.iter().map(|(id, m)| checkpoint_info(*id, m)).collect())
    }

    /// Describes one checkpoint.
    pub async fn checkpoint(&self, which: &str, checkpoint: &str) -> Result<CheckpointInfo> {
        let sandbox = self.find(which)?;
        let (id, manifest) = self
            .store
            .resolve_checkpoint(sandbox.id, checkpoint)
            .await?;
        Ok(checkpoint_info(id, &manifest))
    }

    /// Compares two checkpoints of a sandbox. Without `to`, it takes that of the newest turn.
    pub async fn diff(&self, which: &str, from: &str, to: Option<&str>) -> Result<CheckpointDiff> {
        // The most changed paths in an answer.
        const LIMIT: usize = 10_000;
        let sandbox = self.find(which)?;
        let (from_id, before) = self.store.resolve_checkpoint(sandbox.id, from).await?;
        let (to_id, after) = match to {
            Some(to) => self.store.resolve_checkpoint(sandbox.id, to).await?,
            None => self
                .store
                .head(sandbox.id)
                .await?
                .map(|(id, m, _)| (id, m))
                .ok_or_else(|| HostError::not_found("there is no checkpoint"))?,
        };
        let found = self.store.compare(before.upper, after.upper, LIMIT).await?;
        Ok(CheckpointDiff {
            from: from_id,
            to: to_id,
            paths: found.changes,
            truncated: found.truncated,
            processes_differ: before.processes != after.processes,
        })
    }
}

/// Describes a manifest for the API.
pub(crate) fn checkpoint_info(id: CheckpointId, m: &Manifest) -> CheckpointInfo {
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
