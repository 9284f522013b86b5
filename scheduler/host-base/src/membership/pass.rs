//! The right of a connection to the API to stay open. It rests on the token of the connection's
//! last request, which the API's access check notes here.

use std::io;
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

pub(super) fn describe_end() -> io::Error {
    let kind = io::ErrorKind::PermissionDenied;
    io::Error::new(kind, "the caller's credentials have ended")
}

/// Holds a future that ends with the right, and then `None`.
#[derive(Clone)]
pub struct Pass(Arc<Mutex<Option<BoxFuture<'static, ()>>>>);

impl Pass {
    fn until(end: impl Future<Output = ()> + Send + 'static) -> Self {
        Self(Arc::new(Mutex::new(Some(end.boxed()))))
    }

    /// For a caller with a certificate, or on the socket.
    pub fn without_end() -> Self {
        Self::until(std::future::pending())
    }

    /// The connection keeps its place among the strangers until it shows a token.
    pub(super) fn of_stranger(place: OwnedSemaphorePermit) -> Self {
        Self::until(tokio::time::sleep(STRANGER_TIME).map(|()| drop(place)))
    }

    pub fn rest_on(&self, token: TokenEnd) {
        *self.0.lock() = Some(async move { token.cancelled().await }.boxed());
    }

    /// Lets a connection that has rested on a token outlive it.
    pub fn rest_on_nothing(&self) {
        *self.0.lock() = Some(std::future::pending().boxed());
    }

    /// Fails once the right has ended, and wakes the task of `cx` at that time.
    pub(crate) fn check(&self, cx: &mut Context<'_>) -> io::Result<()> {
        match self.poll_end(cx) {
            Poll::Ready(()) => Err(describe_end()),
            Poll::Pending => Ok(()),
        }
    }

    fn poll_end(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut end = self.0.lock();
        if let Some(end) = &mut *end {
            std::task::ready!(end.poll_unpin(cx));
        }
        *end = None;
        Poll::Ready(())
    }
}
