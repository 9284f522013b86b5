//! Starts tasks of tokio through boxes.
//!
//! Tokio's code for a task is compiled again for each type of future or closure that it is given.
//! A box hides that type, so all callers share a few copies, for one allocation in each task.

use std::any::Any;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::task::{JoinError, JoinHandle};

type AnyResult = Box<dyn Any + Send>;

/// Does the same as [`tokio::spawn`].
pub fn spawn<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    let work: Pin<Box<dyn Future<Output = T> + Send>> = Box::pin(work);
    tokio::spawn(work)
}

/// Does the same as [`tokio::task::spawn_blocking`].
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> BlockingTask<T> {
    BlockingTask {
        handle: spawn_boxed_closure(Box::new(|| Box::new(work()))),
        result: PhantomData,
    }
}

fn spawn_boxed_closure(work: Box<dyn FnOnce() -> AnyResult + Send>) -> JoinHandle<AnyResult> {
    tokio::task::spawn_blocking(work)
}

/// The result of work on a blocking thread. The work goes on if this is dropped.
pub struct BlockingTask<T> {
    handle: JoinHandle<AnyResult>,
    result: PhantomData<fn() -> T>,
}

impl<T: 'static> Future for BlockingTask<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let unbox = |result: AnyResult| *result.downcast().expect("the work returns a T");
        Pin::new(&mut self.handle).poll(context).map_ok(unbox)
    }
}
