//! Reads a sandbox's record together with its newest turn and checkpoint, for restores and for
//! descriptions of stopped sandboxes.

use tidepool_basics::tasks;
use tidepool_fs::ChunkSource;
use tidepool_proto::manifest::Manifest;
use tidepool_proto::turn::TurnRecord;
use tidepool_proto::{CheckpointId, ChunkName, SandboxId, TurnNo};
use tidepool_store_client::SandboxRecord as StoredSandbox;

use crate::error::{HostError, Result};
use crate::store::transfer::Store;

/// The newest committed state of a sandbox.
pub struct Head {
    pub stored: StoredSandbox,
    /// The newest turn, and the manifest of its checkpoint. `None` before the first commit.
    pub newest: Option<(TurnRecord, Manifest)>,
}

/// The turn that is probably the newest, and its checkpoint.
#[derive(Clone, Copy, Default)]
pub struct HeadGuess {
    pub turn: TurnNo,
    pub(crate) checkpoint: Option<CheckpointId>,
}

impl HeadGuess {
    pub(crate) fn of_stored(stored: &StoredSandbox) -> Self {
        Self {
            turn: stored.last_turn,
            checkpoint: stored.head,
        }
    }
}

impl Store {
    /// Reads the checkpoint of the newest committed state, and the number of the newest turn.
    pub async fn head(&self, id: SandboxId) -> Result<Option<(CheckpointId, Manifest, TurnNo)>> {
        let newest = self.read_head(id, HeadGuess::default()).await?.newest;
        Ok(newest.map(|(turn, manifest)| (turn.checkpoint, manifest, turn.turn)))
    }

    /// Takes one round trip if the guess is right, and two otherwise. The result is the same.
    pub async fn read_head(&self, id: SandboxId, guess: HeadGuess) -> Result<Head> {
        let guessed = async {
            guess.checkpoint?;
            self.read_with_manifest(id, guess).await.ok()
        };
        let (stored, guessed) = tokio::join!(self.client.sandbox(id), Box::pin(guessed));
        let absent = || HostError::not_found("the store does not know the sandbox");
        let stored = stored?.ok_or_else(absent)?;
        let mut newest = guessed.filter(|(turn, _)| turn.turn == stored.last_turn);
        if newest.is_none() && stored.last_turn != TurnNo(0) {
            let read = self.read_with_manifest(id, HeadGuess::of_stored(&stored));
            newest = Some(Box::pin(read).await?);
        }
        Ok(Head { stored, newest })
    }

    /// Brings the roots of a checkpoint's trees into the chunk cache, while a restore still checks
    /// its request. The staging reports any error.
    pub async fn cache_roots(&self, likely: Option<&Manifest>) {
        let Some(manifest) = likely.filter(|_| self.cache.is_some()) else {
            return;
        };
        let mut roots = vec![ChunkName(manifest.upper.0)];
        roots.extend(manifest.processes.as_ref().map(|p| ChunkName(p.tree.0)));
        let mut source = self.fetcher();
        let _ = tasks::spawn_blocking(move || source.get(&roots)).await;
    }

    /// The sealed turn decides which checkpoint counts, since a store node cannot forge the turn.
    async fn read_with_manifest(
        &self,
        id: SandboxId,
        guess: HeadGuess,
    ) -> Result<(TurnRecord, Manifest)> {
        let guessed = async { Some(self.manifest(id, guess.checkpoint?).await) };
        let (turn, guessed) = tokio::join!(self.read_last_turn(id, guess.turn), guessed);
        let turn = turn?;
        let manifest = match guessed.filter(|_| guess.checkpoint == Some(turn.checkpoint)) {
            Some(manifest) => manifest?,
            None => self.manifest(id, turn.checkpoint).await?,
        };
        Ok((turn, manifest))
    }
}
