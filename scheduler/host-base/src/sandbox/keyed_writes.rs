//! Lets only one upload with a key write at a time. `operations/files.rs` uses this.
//!
//! A later request takes the place of an earlier request, whose client may hang. See
//! `docs/design/96-files.md`.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, watch};

#[derive(Default)]
pub struct KeyedWrites(Mutex<HashMap<String, Weak<Requests>>>);

/// The requests under way that have one key.
#[derive(Default)]
struct Requests {
    /// The number of the newest request.
    newest: watch::Sender<u64>,
    writing: Arc<tokio::sync::Mutex<()>>,
}

/// The right to write with a key.
pub struct WriteClaim {
    requests: Arc<Requests>,
    number: u64,
    _writing: OwnedMutexGuard<()>,
}

impl KeyedWrites {
    /// Asks the earlier requests with this key to stop, and waits until none of them writes.
    pub async fn claim(&self, key: &str) -> WriteClaim {
        let (requests, mut number) = (self.find_requests(key), 0);
        requests.newest.send_modify(|newest| {
            *newest += 1;
            number = *newest;
        });
        WriteClaim {
            _writing: requests.writing.clone().lock_owned().await,
            requests,
            number,
        }
    }

    /// Waits for the end of the requests that have claimed this key so far.
    pub async fn wait_for_claims(&self, key: &str) {
        drop(self.find_requests(key).writing.lock().await);
    }

    fn find_requests(&self, key: &str) -> Arc<Requests> {
        let mut all = self.0.lock();
        all.retain(|_, requests| requests.strong_count() > 0);
        let known = all.entry(key.to_owned()).or_default();
        let requests = known.upgrade().unwrap_or_default();
        *known = Arc::downgrade(&requests);
        requests
    }
}

impl WriteClaim {
    pub async fn wait_for_successor(&self) {
        let mut newest = self.requests.newest.subscribe();
        let _ = newest.wait_for(|newest| *newest != self.number).await;
    }
}
