//! Limits the memory that the requests and responses of one sandbox take in the proxy.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use http::StatusCode;

use crate::error::ProxyError;

/// The bytes that one sandbox may hold.
pub(crate) struct MemoryBudget {
    limit: usize,
    used: AtomicUsize,
}

impl MemoryBudget {
    pub(crate) fn new(limit: usize) -> Arc<Self> {
        let used = AtomicUsize::new(0);
        Arc::new(Self { limit, used })
    }

    pub(crate) fn begin_reservation(self: &Arc<Self>) -> Reservation {
        let budget = self.clone();
        Reservation { budget, bytes: 0 }
    }

    /// Refuses instead of waiting: requests that wait with half a body each would wait for ever.
    pub(crate) fn reserve(self: &Arc<Self>, bytes: usize) -> Result<Reservation, ProxyError> {
        let mut reservation = self.begin_reservation();
        reservation.grow(bytes)?;
        Ok(reservation)
    }
}

/// A part of a budget. Dropping it gives it back.
pub(crate) struct Reservation {
    budget: Arc<MemoryBudget>,
    bytes: usize,
}

impl Reservation {
    pub(crate) fn read_limit(&self) -> usize {
        self.budget.limit
    }

    pub(crate) fn has_most_of_budget(&self) -> bool {
        self.bytes > self.budget.limit / 2
    }

    pub(crate) fn grow(&mut self, bytes: usize) -> Result<(), ProxyError> {
        let MemoryBudget { limit, used } = &*self.budget;
        if used.fetch_add(bytes, Ordering::Relaxed) + bytes > *limit {
            used.fetch_sub(bytes, Ordering::Relaxed);
            let reason = format!(
                "the open requests and responses of this sandbox exceed the model proxy's limit \
                 of {} MiB; retry when some have ended",
                limit >> 20
            );
            return Err(ProxyError::refuse(StatusCode::TOO_MANY_REQUESTS, reason));
        }
        self.bytes += bytes;
        Ok(())
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.budget.used.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
