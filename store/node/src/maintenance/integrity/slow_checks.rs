//! Lets a check outlast its request. The check of a very large checkpoint takes longer than a
//! client waits for one response, so its retry must not begin anew.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tidepool_basics::tasks;
use tokio::task::JoinHandle;

use crate::request_error::RequestError;

const WAIT: Duration = Duration::from_secs(1);
/// A check for which no client has asked for this long is given up.
const ABANDONED: Duration = Duration::from_secs(60);

type Check<T> = (Instant, JoinHandle<Result<T, RequestError>>);

/// The checks that have outlasted a request, by the hash of that request.
#[derive(Default)]
pub(super) struct SlowChecks<T>(Mutex<HashMap<blake3::Hash, Check<T>>>);

impl<T: Send + 'static> SlowChecks<T> {
    /// Runs a check, or joins that of an equal request. Asks for a retry if it does not end soon.
    pub(super) async fn run(
        &self,
        request: &[u8],
        check: impl Future<Output = Result<T, RequestError>> + Send + 'static,
    ) -> Result<T, RequestError> {
        let key = blake3::hash(request);
        let mut task = self.take(&key).unwrap_or_else(|| tasks::spawn(check));
        if let Ok(ended) = tokio::time::timeout(WAIT, &mut task).await {
            return ended?;
        }
        self.0.lock().insert(key, (Instant::now(), task));
        Err(RequestError::retry(
            "the store is still checking the chunks of the checkpoint; retry",
        ))
    }

    fn take(&self, key: &blake3::Hash) -> Option<JoinHandle<Result<T, RequestError>>> {
        let mut checks = self.0.lock();
        for (_, (_, task)) in checks.extract_if(|_, (asked, _)| asked.elapsed() > ABANDONED) {
            task.abort();
        }
        checks.remove(key).map(|(_, task)| task)
    }
}
