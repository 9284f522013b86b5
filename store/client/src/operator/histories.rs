//! Reads the histories of sandboxes for retention, and removes checkpoints from them. Plans use
//! this, and so does the store node that applies automatic rules.

use std::time::UNIX_EPOCH;

use tidepool_proto::manifest::Manifest;
use tidepool_proto::{CheckpointId, ErrorKind};
use tidepool_store_state_machine::retention::{
    Checkpoint, SandboxHistory, select_automatic_removals,
};

use super::Result;
use super::retention::{fetch_rules, read_labels};
use crate::client::Client;
use crate::error::ClientError;
use crate::records::SandboxRecord;

/// The maximum number of checkpoints that one request removes.
const BATCH: usize = 4096;

/// A history, with the parts of its sandbox that the rules do not look at.
#[derive(Debug, Clone)]
pub struct FetchedHistory {
    pub history: SandboxHistory,
    /// The number of turns, read together with `history.changes`.
    pub turns: u64,
    /// The name of the sandbox's image; `None` without checkpoints.
    pub image: Option<String>,
}

/// Reads the oldest `limit` checkpoints of a sandbox. The first one shows its domain, its image,
/// and the origin of a fork.
pub async fn fetch_history(
    store: &Client,
    record: &SandboxRecord,
    limit: u32,
) -> Result<FetchedHistory> {
    let kept = store.kept(record.id).await?;
    let (mut domain, mut image, mut checkpoints) = (None, None, Vec::new());
    for (turn, id, bytes) in store.oldest_manifests(record.id, limit).await? {
        // The record's head is older than this checkpoint, which may be the head by now.
        if record.turns == 0 || turn > record.last_turn {
            break;
        }
        let manifest = Manifest::decode(&bytes).map_err(|e| {
            ClientError::new(ErrorKind::Corruption, format!("checkpoint {id}: {e}"))
        })?;
        (domain, image) = (Some(manifest.domain), Some(manifest.image_name));
        checkpoints.push(Checkpoint {
            id,
            turn,
            created_ms: manifest.created_ms,
            parent: manifest.parent,
            kept_on_request: kept.contains(&id),
        });
    }
    let history = SandboxHistory {
        id: record.id,
        labels: read_labels(record)?,
        name: record.name.clone(),
        domain,
        // This counter was read before the checkpoints, so the store notices an edit in between.
        changes: record.changes,
        head: record.head,
        checkpoints,
    };
    Ok(FetchedHistory {
        history,
        turns: record.turns,
        image,
    })
}

/// Counts the checkpoints of a sandbox that an automatic rule would remove now, forks aside.
pub async fn count_automatic_removals(store: &Client, record: &SandboxRecord) -> Result<usize> {
    let rules = fetch_rules(store).await?;
    let history = fetch_history(store, record, u32::MAX).await?.history;
    let now_ms = UNIX_EPOCH.elapsed().map_or(0, |d| d.as_millis() as u64);
    Ok(select_automatic_removals(&rules, &[history], now_ms, 0)
        .concat()
        .len())
}

/// Removes checkpoints in their order, as long as the history was not edited since it was read.
/// `turns` is [`FetchedHistory::turns`]. Returns the number of removed ones.
pub async fn remove_while_unedited(
    store: &Client,
    history: &SandboxHistory,
    turns: u64,
    checkpoints: &[CheckpointId],
) -> Result<usize> {
    let mut removed = 0;
    // Each request raises the sandbox's count of changes by one.
    for (changes, part) in (history.changes..).zip(checkpoints.chunks(BATCH)) {
        let removal = store.remove_checkpoints_beside_turns(history.id, changes, Some(turns), part);
        match removal.await {
            Ok(()) => removed += part.len(),
            Err(e) if is_outdated(&e) => break,
            Err(e) => return Err(e),
        }
    }
    Ok(removed)
}

/// Whether the history was edited, the sandbox is gone, or its head has changed or lacks chunks.
fn is_outdated(e: &ClientError) -> bool {
    use ErrorKind::{Conflict, Invalid, NotFound};
    matches!(e.kind(), Conflict | NotFound | Invalid)
}
