//! Sums up the turns and checkpoints of one sandbox, for `storage.rs`.

use tidepool_proto::manifest::Manifest;
use tidepool_proto::turn::TurnRecord;
use tidepool_proto::{ErrorKind, SandboxId, TurnNo};
use tidepool_scheduler_core::quotas::HistoryTally;
use tidepool_store_client::SandboxRecord as StoredSandbox;

use crate::error::Result;
use crate::store::transfer::Store;

/// The turns that are in memory at a time.
const PAGE: u32 = 256;

#[derive(Clone, Copy, Default)]
pub(super) struct SandboxTally {
    /// The number of the last turn that it includes.
    counted: u64,
    pub(super) newest_bytes: u64,
    pub(super) output_bytes: u64,
    history: HistoryTally,
}

impl SandboxTally {
    pub(super) fn count_history_bytes(&self) -> u64 {
        self.history.count_beyond(self.newest_bytes)
    }

    /// Adds the turns that it lacks. Returns `None` for a sandbox that is gone or has no turn.
    pub(super) async fn catch_up(
        mut self,
        store: &Store,
        sandbox: &StoredSandbox,
    ) -> Result<Option<Self>> {
        // A backup has brought an earlier state back.
        if sandbox.last_turn.0 < self.counted {
            self = Self::default();
        }
        if sandbox.last_turn.0 > self.counted {
            match self.add_new_turns(store, sandbox.id).await {
                Err(e) if e.kind == ErrorKind::NotFound => return Ok(None),
                added => added?,
            }
        }
        Ok((self.counted > 0).then_some(self))
    }

    async fn add_new_turns(&mut self, store: &Store, id: SandboxId) -> Result<()> {
        let Some((_, newest, TurnNo(last))) = store.head(id).await? else {
            return Ok(());
        };
        self.newest_bytes = newest.logical_bytes();
        while self.counted < last {
            self.add_page(store, id, last).await?;
        }
        Ok(())
    }

    /// Damaged records are left out: they must not keep a team from all creations.
    async fn add_page(&mut self, store: &Store, id: SandboxId, last: u64) -> Result<()> {
        let (client, from) = (&store.client, TurnNo(self.counted + 1));
        let (turns, manifests) = tokio::try_join!(
            client.turns(id, from, PAGE),
            client.manifests_from(id, from, PAGE)
        )?;
        let is_last_page = turns.len() < PAGE as usize;
        let open = |sealed: &Vec<u8>| TurnRecord::open(&store.key, sealed).ok();
        let turns = Vec::from_iter(turns.iter().filter_map(open));
        // A turn stays as long as its checkpoint, so the page of checkpoints reaches as far.
        let mut manifests = manifests.iter().peekable();
        for record in turns.iter().take_while(|record| record.turn.0 <= last) {
            self.output_bytes = self
                .output_bytes
                .saturating_add(record.count_output_bytes());
            self.history.add_turn(record.stats.sent_bytes);
            while let Some((.., bytes)) = manifests.next_if(|(turn, ..)| turn.0 <= record.turn.0) {
                if let Ok(manifest) = Manifest::decode(bytes) {
                    self.history.add_checkpoint(manifest.logical_bytes());
                }
            }
        }
        let end = turns.last().filter(|_| !is_last_page);
        self.counted = end.map_or(last, |record| last.min(record.turn.0.max(from.0)));
        Ok(())
    }
}
