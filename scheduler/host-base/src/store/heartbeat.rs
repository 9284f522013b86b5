//! Renews the session of an upload until its commit, so that a collection does not take the upload
//! for abandoned. `transfer.rs` starts one for each upload.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tidepool_basics::tasks;
use tidepool_proto::{ChunkName, SessionId};
use tidepool_store_client::Client;
use tokio::task::AbortHandle;

const INTERVAL: Duration = Duration::from_secs(1);
/// Enough names to reach most shards.
const MAX_NAMES: usize = 64;

/// Some chunks of an upload. Pinning them again renews its session.
#[derive(Debug, Clone, Default)]
pub(super) struct SampleNames(Arc<OnceLock<Vec<ChunkName>>>);

impl SampleNames {
    /// Keeps the first names that are offered.
    pub(super) fn offer(&self, names: impl ExactSizeIterator<Item = ChunkName>) {
        if names.len() > 0 {
            self.0.get_or_init(|| names.take(MAX_NAMES).collect());
        }
    }
}

/// Ends when it is dropped.
#[derive(Debug)]
pub(super) struct Heartbeat {
    pub(super) names: SampleNames,
    task: AbortHandle,
}

impl Heartbeat {
    pub(super) fn start(client: Client, session: SessionId) -> Self {
        let names = SampleNames::default();
        let sample = names.clone();
        let task = tasks::spawn(async move {
            loop {
                tokio::time::sleep(INTERVAL).await;
                if let Some(names) = sample.0.get() {
                    // The upload's own requests report a lasting failure.
                    let _ = client.pin(session, names).await;
                }
            }
        });
        let task = task.abort_handle();
        Self { names, task }
    }
}

impl Drop for Heartbeat {
    fn drop(&mut self) {
        self.task.abort();
    }
}
