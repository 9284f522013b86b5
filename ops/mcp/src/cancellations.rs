//! Lets a cancellation over HTTP find its call, which another request has made.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use rmcp::model::RequestId;
use tokio_util::sync::CancellationToken;

/// The calls under way of all clients of one server.
#[derive(Clone, Default)]
pub(crate) struct OpenCalls(Arc<Mutex<Vec<OpenCall>>>);

struct OpenCall {
    client: String,
    id: RequestId,
    cancelled: Weak<CancellationToken>,
}

/// The calls of one client.
#[derive(Clone)]
pub(crate) struct Cancellations {
    pub(crate) calls: OpenCalls,
    /// Its token and its session. The ids of requests are unique only within a client.
    pub(crate) client: String,
}

impl Cancellations {
    fn lock_open(&self) -> MutexGuard<'_, Vec<OpenCall>> {
        let mut calls = self.calls.0.lock().unwrap_or_else(PoisonError::into_inner);
        calls.retain(|call| call.cancelled.strong_count() > 0);
        calls
    }

    /// Lets a call be cancelled until the result is dropped.
    pub(crate) fn open(
        &self,
        id: RequestId,
        cancelled: CancellationToken,
    ) -> Arc<CancellationToken> {
        let kept = Arc::new(cancelled);
        self.lock_open().push(OpenCall {
            client: self.client.clone(),
            id,
            cancelled: Arc::downgrade(&kept),
        });
        kept
    }

    /// Cancels a call. If clients without a session share a token and an id, none is cancelled.
    pub(crate) fn cancel(&self, id: &RequestId) {
        let calls = self.lock_open();
        let mut meant = calls
            .iter()
            .filter(|call| call.client == self.client && call.id == *id);
        if let (Some(call), None) = (meant.next(), meant.next())
            && let Some(cancelled) = call.cancelled.upgrade()
        {
            cancelled.cancel();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cancellation_reaches_only_the_one_call_that_it_can_mean() {
        let calls = OpenCalls::default();
        let [ann, bob] = ["ann", "bob"].map(|client| Cancellations {
            calls: calls.clone(),
            client: client.into(),
        });
        let open = |client: &Cancellations| client.open(RequestId::Number(7), Default::default());
        let (first, twin, other) = (open(&ann), open(&ann), open(&bob));
        ann.cancel(&RequestId::Number(7));
        assert!(!first.is_cancelled() && !twin.is_cancelled());
        drop(twin);
        ann.cancel(&RequestId::Number(7));
        assert!(first.is_cancelled() && !other.is_cancelled());
    }
}
