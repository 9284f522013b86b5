//! Repeats requests to the host's API while the cluster is unavailable. The gateway reaches
//! sandboxes and the store only through that API.

use std::time::{Duration, Instant};

use tidepool_host_client::{Call, HostClient};

use crate::error::{Code, Error, Result};

/// How long a request is repeated. A failover takes some seconds.
const RETRY_TIME: Duration = Duration::from_secs(120);
const FIRST_PAUSE: Duration = Duration::from_millis(10);
const MAX_PAUSE: Duration = Duration::from_millis(500);

/// The pace and the limit of the repetitions of one request.
pub(crate) struct Retry {
    /// Set by the first failure.
    until: Option<Instant>,
    pause: Duration,
}

impl Retry {
    pub(crate) fn new() -> Self {
        Self {
            until: None,
            pause: FIRST_PAUSE,
        }
    }

    /// Pauses before the next try, or returns the error if there shall be none.
    pub(crate) async fn pause_after(&mut self, error: Error) -> Result<()> {
        let until = *self.until.get_or_insert(Instant::now() + RETRY_TIME);
        if error.code != Code::Unavailable || Instant::now() > until {
            return Err(error);
        }
        tokio::time::sleep(self.pause).await;
        self.pause = MAX_PAUSE.min(self.pause * 2);
        Ok(())
    }
}

/// The host of this gateway.
pub(crate) struct Host(pub(crate) HostClient);

impl Host {
    /// Returns the result of a call that is safe to repeat. Repeats it while the cluster is
    /// unavailable.
    pub(crate) async fn ask<T>(&self, call: Call<T>) -> Result<T> {
        let mut retry = Retry::new();
        loop {
            let error = match self.ask_once(&call).await {
                Ok(result) => return Ok(result),
                Err(e) => e,
            };
            retry.pause_after(error).await?;
        }
    }

    pub(crate) async fn ask_once<T>(&self, call: &Call<T>) -> Result<T> {
        Ok(self.0.ask(call).await?)
    }
}

/// Makes up the id of a sandbox, or an idempotency key.
pub(crate) fn generate_id() -> String {
    format!("e2b{}", hex::encode(rand::random::<[u8; 10]>()))
}
