//! The idempotency keys that the sandboxes of this host have used. A command with a new key then
//! starts without a look into the store's journal: see `docs/design/100-round-trips.md`.

use std::collections::{HashMap, HashSet};
use std::hash::BuildHasher;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tidepool_proto::{Epoch, SandboxId, TurnNo};

/// An instance reads its history once it has had a command for every so many earlier turns.
const TURNS_PER_COMMAND: u64 = 16;
/// Beyond this, every command asks the store again.
const MAX_KEYS: usize = 100_000;

/// How much a set knows of the turns from before its instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum History {
    Unread {
        commands: u64,
    },
    /// The reading is under way, or has failed.
    Incomplete,
    Complete,
}

/// The keys of one instance's sandbox. The set may have too many keys, but never too few.
pub(crate) struct KeySet {
    epoch: Epoch,
    history: History,
    hashes: HashSet<u64>,
}

impl KeySet {
    pub(super) fn insert(&mut self, key: &str) {
        if self.hashes.len() < MAX_KEYS {
            self.hashes.insert(self.hashes.hasher().hash_one(key));
        }
    }

    /// Notes that the set has the keys of all earlier turns.
    pub(super) fn mark_complete(&mut self) {
        self.history = History::Complete;
    }

    pub(super) fn rules_out(&self, epoch: Epoch, key: &str) -> bool {
        (self.epoch, self.history) == (epoch, History::Complete)
            && self.hashes.len() < MAX_KEYS
            && !self.hashes.contains(&self.hashes.hasher().hash_one(key))
    }

    /// Counts a command. Returns true once, when the history is worth its reading.
    pub(super) fn count_command(&mut self, newest: TurnNo) -> bool {
        let History::Unread { commands } = &mut self.history else {
            return false;
        };
        *commands += 1;
        let is_due = *commands * TURNS_PER_COMMAND >= newest.0;
        if is_due {
            self.history = History::Incomplete;
        }
        is_due
    }
}

/// Keeps a set up to date until it is dropped.
pub(crate) type TrackedKeys = Arc<Mutex<KeySet>>;

#[derive(Default)]
pub struct UsedKeys(Mutex<HashMap<SandboxId, Weak<Mutex<KeySet>>>>);

impl UsedKeys {
    /// Begins a set for a new instance. No commit of `epoch` may be under way.
    pub(crate) fn track_instance(&self, id: SandboxId, epoch: Epoch) -> TrackedKeys {
        let keys = Arc::new(Mutex::new(KeySet {
            epoch,
            history: History::Unread { commands: 0 },
            hashes: HashSet::new(),
        }));
        let mut all = self.0.lock();
        all.retain(|_, keys| keys.strong_count() > 0);
        all.insert(id, Arc::downgrade(&keys));
        keys
    }

    /// Notes a key before its commit is sent. A commit that seems to fail may still succeed.
    pub(super) fn note_key(&self, id: SandboxId, key: &str) {
        if let Some(keys) = self.find_set(id) {
            keys.lock().insert(key);
        }
    }

    pub(super) fn find_set(&self, id: SandboxId) -> Option<TrackedKeys> {
        self.0.lock().get(&id)?.upgrade()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: SandboxId = SandboxId([1; 16]);

    #[test]
    fn only_a_complete_set_of_the_same_epoch_rules_a_key_out() {
        let all = UsedKeys::default();
        let keys = all.track_instance(ID, Epoch(2));
        all.note_key(ID, "used");
        let mut keys = keys.lock();
        assert!(!keys.rules_out(Epoch(2), "new"));
        keys.mark_complete();
        assert!(keys.rules_out(Epoch(2), "new"));
        assert!(!keys.rules_out(Epoch(2), "used"));
        assert!(!keys.rules_out(Epoch(3), "new"));
        keys.hashes.extend(0..MAX_KEYS as u64);
        assert!(!keys.rules_out(Epoch(2), "new"));
    }

    #[test]
    fn longer_history_is_read_later_and_only_once() {
        let keys = UsedKeys::default().track_instance(ID, Epoch(1));
        let reads = [40, 41, 42, 43].map(|turn| keys.lock().count_command(TurnNo(turn)));
        assert_eq!(reads, [false, false, true, false]);
    }
}
