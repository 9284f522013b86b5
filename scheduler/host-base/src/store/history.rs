//! Reading turns, checkpoints and file trees from the store, and comparing them. `operations/` is
//! the main caller.

use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use tidepool_basics::tasks;
use tidepool_fs::restore::{RestoreError, RestoreOptions};
use tidepool_fs::{TreeKind, load_node, load_root};
use tidepool_proto::manifest::Manifest;
use tidepool_proto::turn::TurnRecord;
use tidepool_proto::{CheckpointId, ErrorKind, SandboxId, TreeId, TurnNo};
use tidepool_scheduler_core::diff::{TreeDiff, diff};

use crate::error::{HostError, Result, chain};
use crate::store::records::name_deferred_checkpoint;
use crate::store::transfer::{Store, source_error};

impl Store {
    /// Reads all manifests of a sandbox, oldest first.
    pub async fn manifests(&self, id: SandboxId) -> Result<Vec<(CheckpointId, Manifest)>> {
        let all = self.client.manifests(id).await?;
        all.into_iter()
            .map(|(_, checkpoint, bytes)| Ok((checkpoint, checked_manifest(checkpoint, &bytes)?)))
            .collect()
    }

    pub async fn manifest(&self, id: SandboxId, checkpoint: CheckpointId) -> Result<Manifest> {
        let bytes = self.client.manifest(id, checkpoint).await?;
        checked_manifest(checkpoint, &bytes)
    }

    /// Finds a checkpoint by its id, a unique prefix of it, or `@TURN`.
    pub async fn resolve_checkpoint(
        &self,
        id: SandboxId,
        which: &str,
    ) -> Result<(CheckpointId, Manifest)> {
        if let Some(turn) = which.strip_prefix('@') {
            let turn: u64 = turn
                .parse()
                .map_err(|_| HostError::invalid(format!("{which:?} is not a turn such as @3")))?;
            let stored = self.client.turn_by_number(id, TurnNo(turn)).await?;
            let missing = || HostError::not_found(format!("there is no turn {turn}"));
            let record = self.open_turn(id, &stored.ok_or_else(missing)?).await?;
            if record.turn.0 != turn {
                return Err(missing());
            }
            let checkpoint = self.find_checkpoint_after(id, &record).await?;
            let manifest = self.manifest(id, checkpoint).await.map_err(|e| match e.kind {
                ErrorKind::NotFound => HostError::not_found(format!(
                    "the checkpoint of turn {turn} was removed; `tidepool checkpoint list` shows \
                     the remaining checkpoints"
                )),
                _ => e,
            })?;
            return Ok((checkpoint, manifest));
        }
        if let Ok(full) = which.parse::<CheckpointId>() {
            return Ok((full, self.manifest(id, full).await?));
        }
        let hex = which.len() >= 4 && which.bytes().all(|b| b.is_ascii_hexdigit());
        if !hex {
            return Err(HostError::invalid(format!(
                "{which:?} is neither a checkpoint's id (or 4 digits of it) nor a turn such as @3"
            )));
        }
        let mut found = self.manifests(id).await?;
        found.retain(|(c, _)| c.to_string().starts_with(&which.to_ascii_lowercase()));
        match found.len() {
            1 => Ok(found.remove(0)),
            0 => Err(HostError::not_found(format!(
                "there is no checkpoint {which}"
            ))),
            _ => Err(HostError::invalid(format!(
                "{which} begins the ids of several checkpoints"
            ))),
        }
    }

    /// Finds the checkpoint with the state at the end of a turn.
    async fn find_checkpoint_after(
        &self,
        id: SandboxId,
        record: &TurnRecord,
    ) -> Result<CheckpointId> {
        if record.rerun().is_none() {
            return Ok(record.checkpoint);
        }
        let turn = record.turn;
        let saved = self.find_turn(id, &name_deferred_checkpoint(turn)).await?;
        saved.map(|saved| saved.record.checkpoint).ok_or_else(|| {
            HostError::not_found(format!(
                "turn {turn} is journaled, but has no checkpoint; @{} is the state before it",
                turn.0 - 1
            ))
        })
    }

    pub async fn newest_turn(&self, id: SandboxId) -> Result<Option<TurnRecord>> {
        let record = self.client.sandbox(id).await?;
        let Some(record) = record else {
            return Err(HostError::not_found("the store does not know the sandbox"));
        };
        if record.last_turn == TurnNo(0) {
            return Ok(None);
        }
        self.read_last_turn(id, record.last_turn).await.map(Some)
    }

    pub(super) async fn read_last_turn(&self, id: SandboxId, last: TurnNo) -> Result<TurnRecord> {
        let newest = self.client.turns(id, last, 1).await?;
        let Some(newest) = newest.first() else {
            return Err(HostError::new(
                ErrorKind::Corruption,
                "the newest turn's record is missing",
            ));
        };
        self.open_turn(id, newest).await
    }

    /// Compares two file trees of the store.
    pub async fn compare(&self, before: TreeId, after: TreeId, limit: usize) -> Result<TreeDiff> {
        let mut source = self.fetcher();
        let found = tasks::spawn_blocking(move || {
            let (a, b) = (
                load_root(&mut source, before)?,
                load_root(&mut source, after)?,
            );
            diff(&a, &b, limit, |blob| load_node(&mut source, blob))
        });
        found.await?.map_err(|e| source_error(&e))
    }

    /// Writes a file tree from the store to `dest`, which must be absent or empty. Answers how many
    /// bytes were fetched.
    pub(crate) async fn restore_tree(
        &self,
        tree: TreeId,
        dest: &Path,
        kind: TreeKind,
    ) -> Result<u64> {
        let dest = PathBuf::from(dest);
        let mut source = self.fetcher();
        let fetched = source.fetched();
        let options = RestoreOptions {
            kind,
            ..RestoreOptions::default()
        };
        tasks::spawn_blocking(move || {
            tidepool_fs::restore::restore_tree(tree, &dest, &mut source, options)
        })
        .await?
        .map_err(|e| restore_error(&e))?;
        Ok(fetched.load(Ordering::Relaxed))
    }
}

/// Maps an error of writing a tree to an API error.
pub fn restore_error(e: &RestoreError) -> HostError {
    let kind = match e {
        e if e.is_corruption() => ErrorKind::Corruption,
        RestoreError::Source { source, .. } => source_error(source).kind,
        RestoreError::Io { source, .. } if source.kind() == std::io::ErrorKind::StorageFull => {
            ErrorKind::Unavailable
        }
        _ => ErrorKind::Failed,
    };
    HostError::new(kind, chain(e))
}

fn checked_manifest(id: CheckpointId, bytes: &[u8]) -> Result<Manifest> {
    if Manifest::id_of(bytes) != id {
        return Err(HostError::new(
            ErrorKind::Corruption,
            format!("the manifest of checkpoint {id} was damaged"),
        ));
    }
    Ok(Manifest::decode(bytes)?)
}
