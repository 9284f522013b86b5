//! Reads the rest of a request that was refused before its body had arrived. Otherwise the
//! connection would close under a client that still sends, and that could miss the refusal.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::extract::Request;
use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use hyper::body::{Frame, SizeHint};
use tokio::runtime::Handle;

/// A longer or slower rest still ends its connection.
const MAX_REST: usize = 4 << 20;
const REST_TIME: Duration = Duration::from_secs(5);

pub(super) async fn discard_rest_on_drop(request: Request) -> Request {
    request.map(|body| Body::new(DiscardedOnDrop(body)))
}

struct DiscardedOnDrop(Body);

impl HttpBody for DiscardedOnDrop {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        Pin::new(&mut self.0).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
    }
}

impl Drop for DiscardedOnDrop {
    fn drop(&mut self) {
        // A runtime that shuts down drops its requests too.
        let (false, Ok(runtime)) = (self.0.is_end_stream(), Handle::try_current()) else {
            return;
        };
        let mut rest = Limited::new(std::mem::take(&mut self.0), MAX_REST);
        let discard = async move { while let Some(Ok(_)) = rest.frame().await {} };
        runtime.spawn(async { tokio::time::timeout(REST_TIME, discard).await });
    }
}
