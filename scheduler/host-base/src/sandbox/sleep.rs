//! Whether a sandbox sleeps, and the requests that keep it awake. See `docs/design/83-sleep.md`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{OwnedRwLockReadGuard, RwLock, RwLockWriteGuard};

#[derive(Default)]
pub struct SleepState {
    /// The version of the stored record that was last seen, and its `asleep_since_ms`.
    known: Mutex<(Option<u64>, Option<u64>)>,
    /// Requests share the lock. It holds the end of the last one.
    uses: Arc<RwLock<Mutex<Option<Instant>>>>,
    /// Each open [`Work`] has a reference. It holds the end of the last one.
    work: Arc<Mutex<Option<Instant>>>,
}

/// A request of an agent to its model. It keeps a sandbox from being idle, but not from the sleep
/// that a user asks for.
pub(crate) struct Work(Arc<Mutex<Option<Instant>>>);

impl Drop for Work {
    fn drop(&mut self) {
        *self.0.lock() = Some(Instant::now());
    }
}

/// Keeps a sandbox awake until it is dropped.
pub struct Use(OwnedRwLockReadGuard<Mutex<Option<Instant>>>);

impl Drop for Use {
    fn drop(&mut self) {
        *self.0.lock() = Some(Instant::now());
    }
}

/// Holds new requests back until it is dropped.
pub struct Unused<'a>(RwLockWriteGuard<'a, Mutex<Option<Instant>>>);

impl Unused<'_> {
    pub fn was_used_since(&self, time: Instant) -> bool {
        *self.0.lock() > Some(time)
    }
}

impl SleepState {
    pub fn since_ms(&self) -> Option<u64> {
        self.known.lock().1
    }

    pub(crate) fn is_older_than(&self, version: u64) -> bool {
        self.known.lock().0 < Some(version)
    }

    pub(crate) fn learn(&self, version: u64, since_ms: Option<u64>) {
        let mut known = self.known.lock();
        if known.0 <= Some(version) {
            *known = (Some(version), since_ms);
        }
    }

    pub(crate) fn forget_version(&self) {
        self.known.lock().0 = None;
    }

    /// Waits if the sandbox is falling asleep.
    pub async fn begin_use(&self) -> Use {
        Use(self.uses.clone().read_owned().await)
    }

    pub(crate) fn begin_work(&self) -> Work {
        Work(self.work.clone())
    }

    pub fn has_worked_since(&self, time: Instant) -> bool {
        Arc::strong_count(&self.work) > 1 || *self.work.lock() > Some(time)
    }

    /// Returns `None` while a request is under way.
    pub fn lock_if_unused(&self) -> Option<Unused<'_>> {
        self.uses.try_write().ok().map(Unused)
    }

    pub async fn wait_until_unused(&self, limit: Duration) -> Option<Unused<'_>> {
        tokio::time::timeout(limit, self.uses.write())
            .await
            .ok()
            .map(Unused)
    }
}
