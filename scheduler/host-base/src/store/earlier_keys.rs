//! Tells a command that its key is new, and reads the keys of earlier instances for that purpose.

use tidepool_basics::tasks;
use tidepool_proto::{Epoch, SandboxId, TurnNo};

use crate::error::Result;
use crate::store::transfer::Store;
use crate::store::used_keys::TrackedKeys;

const TURNS_PER_REQUEST: u32 = 64;

impl Store {
    /// Returns true only if no turn up to `epoch` has this key. `newest` is about the newest turn.
    pub fn rules_out_key(&self, id: SandboxId, epoch: Epoch, newest: TurnNo, key: &str) -> bool {
        let Some(keys) = self.used_keys.find_set(id) else {
            return false;
        };
        if keys.lock().count_command(newest) {
            let (store, keys) = (self.clone(), keys.clone());
            tasks::spawn(async move { store.read_earlier_keys(id, &keys).await });
        }
        keys.lock().rules_out(epoch, key)
    }

    /// Completes a set, unless the history has a gap: the store leaves damaged turns out of lists.
    async fn read_earlier_keys(&self, id: SandboxId, keys: &TrackedKeys) -> Result<()> {
        let Some(stored) = self.client.sandbox(id).await? else {
            return Ok(());
        };
        let mut next = 1;
        while next <= stored.last_turn.0 {
            let page = self.read_turns(id, TurnNo(next), TURNS_PER_REQUEST).await?;
            let numbers = next..next + page.len() as u64;
            next = numbers.end;
            if page.is_empty() || !page.iter().map(|turn| turn.record.turn.0).eq(numbers) {
                return Ok(());
            }
            for turn in page {
                keys.lock().insert(&turn.record.key);
            }
        }
        keys.lock().mark_complete();
        Ok(())
    }
}
