//! Reports the progress of long requests to their clients.

use std::sync::Arc;

use tidepool_proto::api::Progress;

/// The most progress or exec events that a request queues for a slow client.
pub const QUEUED_EVENTS: usize = 64;

/// Tells the progress of one request. Cheap to clone, never blocks.
#[derive(Clone)]
pub struct Reporter(Arc<dyn Fn(Progress) + Send + Sync>);

impl Reporter {
    /// Hands each progress event to `tell`, which must not block.
    pub fn new(tell: impl Fn(Progress) + Send + Sync + 'static) -> Self {
        Self(Arc::new(tell))
    }

    /// Makes a reporter for work that no client follows.
    pub fn silent() -> Self {
        Self::new(|_| {})
    }

    /// Reports the progress of the step named `stage`. `total` is `None` if it is unknown.
    pub fn progress(&self, stage: &str, done: u64, total: Option<u64>) {
        (self.0)(Progress {
            stage: stage.to_owned(),
            done,
            total,
        });
    }
}
