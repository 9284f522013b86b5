//! Locks by name, for example for the pulls of one image or for the quotas of one team.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use tokio::sync::{Mutex, OwnedMutexGuard};

/// Each lock, with its value, exists while anybody holds it or waits for it.
#[derive(Default)]
pub struct KeyedLocks<T = ()>(parking_lot::Mutex<HashMap<String, Weak<Mutex<T>>>>);

impl<T: Default> KeyedLocks<T> {
    pub async fn lock(&self, key: &str) -> OwnedMutexGuard<T> {
        self.share(key).lock_owned().await
    }

    /// Returns the lock of a name without taking it.
    pub fn share(&self, key: &str) -> Arc<Mutex<T>> {
        let mut locks = self.0.lock();
        if let Some(lock) = locks.get(key).and_then(Weak::upgrade) {
            return lock;
        }
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = Arc::default();
        locks.insert(key.to_owned(), Arc::downgrade(&lock));
        lock
    }
}
