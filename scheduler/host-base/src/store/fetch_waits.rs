//! The fetches for which a program may be waiting. The suppliers of disks and of memory open them,
//! and `daemon/lost_time.rs` asks the sandboxes that they concern.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tidepool_proto::TreeId;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fetched {
    Image(TreeId),
    /// The inode of the directory that holds the disk.
    Disk(u64),
    /// Page servers share their packs, and do not say who asks.
    Memory,
}

/// Each [`FetchWait`] has a reference to the entry of its subject.
#[derive(Default)]
pub struct FetchWaits(Mutex<BTreeMap<Fetched, Arc<()>>>);

/// Dropping it ends the wait.
pub(crate) struct FetchWait {
    _entry: Arc<()>,
}

impl FetchWaits {
    pub(crate) fn begin(&self, subject: Fetched) -> FetchWait {
        let _entry = self.0.lock().entry(subject).or_default().clone();
        FetchWait { _entry }
    }

    /// Lists the subjects that have had a wait since the last call.
    pub fn take_recent(&self) -> Vec<Fetched> {
        let mut all = self.0.lock();
        let recent = all.keys().copied().collect();
        all.retain(|_, entry| Arc::strong_count(entry) > 1);
        recent
    }
}
