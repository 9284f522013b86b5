//! Waits for the machines that a starting daemon needs. `store_connection.rs` calls [`wait_for`].

use std::time::Duration;

use tidepool_proto::ErrorKind;
use tidepool_startup::service_manager::report_status;
use tokio::time::{Instant, interval_at, sleep};

use crate::error::Result;

/// A shorter wait is not worth a line in the log.
const FIRST_NOTE: Duration = Duration::from_secs(3);
const NOTE_INTERVAL: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Repeats `attempt` without a limit while it fails as unavailable. The log and `systemctl status`
/// say "waiting for `subject`" meanwhile.
pub(super) async fn wait_for<T, F>(subject: &str, mut attempt: impl FnMut() -> F) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    let retries = async {
        let mut last_message = String::new();
        loop {
            match attempt().await {
                Err(e) if e.kind == ErrorKind::Unavailable => {
                    if e.message != last_message {
                        tracing::warn!(error = %e, "cannot reach {subject} yet");
                        last_message = e.message;
                    }
                    sleep(RETRY_PAUSE).await;
                }
                done => return done,
            }
        }
    };
    tokio::pin!(retries);
    let mut notes = interval_at(Instant::now() + FIRST_NOTE, NOTE_INTERVAL);
    loop {
        tokio::select! {
            done = &mut retries => {
                report_status("starting");
                return done;
            }
            _ = notes.tick() => {
                tracing::info!("waiting for {subject}");
                report_status(&format!("waiting for {subject}"));
            }
        }
    }
}
