//! Helpers that run several futures at once, for calls that become several requests.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::task::Poll;

use tidepool_proto::ErrorKind;
use tokio::task::JoinSet;

use crate::error::ClientError;

/// The number of requests with bodies that one call has in flight.
const MAX_CONCURRENT: usize = 4;

/// A boxed future. Long calls return one from a function that is not generic, so that they are
/// compiled in this crate and not again in every crate that calls them.
pub(crate) type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Runs all futures at once and returns their results in order.
pub(crate) async fn join_all<F: Future>(futures: Vec<F>) -> Vec<F::Output> {
    let mut running: Vec<_> = futures.into_iter().map(|f| (Box::pin(f), None)).collect();
    poll_fn(|cx| {
        let mut all_ready = true;
        for (future, output) in &mut running {
            if output.is_none() {
                match future.as_mut().poll(cx) {
                    Poll::Ready(value) => *output = Some(value),
                    Poll::Pending => all_ready = false,
                }
            }
        }
        if all_ready {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    })
    .await;
    running.into_iter().filter_map(|(_, out)| out).collect()
}

/// Runs all futures as tasks, at most [`MAX_CONCURRENT`] at once. Returns each result with the
/// position of its future, in the order of completion. The first error cancels the others.
pub(crate) async fn try_join_bounded<T, F>(
    futures: impl Iterator<Item = F>,
) -> Result<Vec<(usize, T)>, ClientError>
where
    T: Send + 'static,
    F: Future<Output = Result<T, ClientError>> + Send + 'static,
{
    let mut waiting = futures.enumerate();
    let mut running = JoinSet::new();
    let mut results = Vec::new();
    loop {
        while running.len() < MAX_CONCURRENT
            && let Some((i, future)) = waiting.next()
        {
            running.spawn(async move { future.await.map(|value| (i, value)) });
        }
        match running.join_next().await {
            None => return Ok(results),
            Some(Ok(result)) => results.push(result?),
            Some(Err(e)) => {
                return Err(ClientError::new(
                    ErrorKind::Failed,
                    format!("a concurrent part of the store call panicked: {e}"),
                ));
            }
        }
    }
}
