//! Limits the memory of the requests that the server reads or handles at a time.
//!
//! A request reserves memory for its whole length only after its first bytes arrive, so announcing
//! a length costs the node nothing. No certificate can reserve more than its share.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

use crate::membership::caller::Caller;

/// Limit of all requests together, in bytes.
const MAX_BYTES: usize = 128 << 20;
/// Limit of the requests with one certificate.
const MAX_BYTES_OF_ONE: usize = MAX_BYTES / 2;
/// Bytes per semaphore permit.
const PERMIT_BYTES: usize = 4096;

pub(crate) struct RequestMemory {
    all: Semaphore,
    /// The share of each certificate with an open connection.
    shares: Mutex<HashMap<[u8; 32], Weak<Semaphore>>>,
}

/// The memory budget of one certificate, shared by all of its connections.
pub(crate) type Share = Arc<Semaphore>;

/// Memory that is free again when this is dropped.
pub(crate) struct Reservation<'a> {
    _of_all: Option<SemaphorePermit<'a>>,
    _of_share: Option<OwnedSemaphorePermit>,
}

impl RequestMemory {
    pub(crate) fn new() -> Self {
        Self {
            all: Semaphore::new(MAX_BYTES / PERMIT_BYTES),
            shares: Mutex::default(),
        }
    }

    /// Returns the share of a caller, for as long as it is connected.
    pub(crate) fn share_of(&self, caller: &Caller) -> Share {
        let mut shares = self.shares.lock();
        if let Some(share) = shares.get(&caller.certificate).and_then(Weak::upgrade) {
            return share;
        }
        shares.retain(|_, share| share.strong_count() > 0);
        let share = Arc::new(Semaphore::new(MAX_BYTES_OF_ONE / PERMIT_BYTES));
        shares.insert(caller.certificate, Arc::downgrade(&share));
        share
    }

    /// Reserves `len` bytes, first in the share and then in the node's total. Waits if necessary.
    pub(crate) async fn reserve(&self, share: &Share, len: usize) -> Reservation<'_> {
        let permits = len.min(MAX_BYTES_OF_ONE).div_ceil(PERMIT_BYTES) as u32;
        // The semaphores are never closed.
        Reservation {
            _of_share: share.clone().acquire_many_owned(permits).await.ok(),
            _of_all: self.all.acquire_many(permits).await.ok(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::caller::Role;
    use tidepool_proto::DomainId;
    use tokio::time::{Duration, timeout};

    fn caller(certificate: u8) -> Caller {
        Caller {
            role: Role::Host(DomainId::default()),
            name: "client".into(),
            certificate: [certificate; 32],
            serial: tidepool_proto::certificates::Serial([certificate; 20]),
        }
    }

    #[tokio::test]
    async fn one_certificate_leaves_memory_to_others() {
        let memory = RequestMemory::new();
        let (one, same, other) = (1, 1, 2);
        let [one, same, other] = [one, same, other].map(|c| memory.share_of(&caller(c)));
        let held = memory.reserve(&one, MAX_BYTES_OF_ONE).await;
        let is_free = async |share: &Share| {
            let reserved = memory.reserve(share, 1);
            timeout(Duration::from_millis(20), reserved).await.is_ok()
        };
        assert!(!is_free(&same).await);
        assert!(is_free(&other).await);
        drop(held);
        assert!(is_free(&same).await);
    }
}
