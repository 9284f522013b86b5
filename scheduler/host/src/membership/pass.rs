//! The right of a TLS connection to stay open. Without a certificate it rests on a token, which
//! the API's access check notes here.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;

use crate::teams::tokens::TokenEnd;

/// A connection that shows no credentials ends after this time.
const STRANGER_TIME: Duration = Duration::from_secs(20);

/// Holds a future that ends with the right, and then `None`.
#[derive(Clone)]
pub(crate) struct Pass(Arc<Mutex<Option<BoxFuture<'static, ()>>>>);

impl Pass {
    fn until(end: impl Future<Output = ()> + Send + 'static) -> Self {
        Self(Arc::new(Mutex::new(Some(end.boxed()))))
    }

    pub(super) fn of_certificate() -> Self {
        Self::until(std::future::pending())
    }

    /// The connection keeps its place among the strangers until it shows a token.
    pub(super) fn of_stranger(place: OwnedSemaphorePermit) -> Self {
        Self::until(tokio::time::sleep(STRANGER_TIME).map(|()| drop(place)))
    }

    pub(crate) fn rest_on(&self, token: TokenEnd) {
        *self.0.lock() = Some(async move { token.cancelled().await }.boxed());
    }

    pub(super) fn poll_end(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut end = self.0.lock();
        if let Some(end) = &mut *end {
            std::task::ready!(end.poll_unpin(cx));
        }
        *end = None;
        Poll::Ready(())
    }
}
