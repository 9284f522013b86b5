//! Collections of unused chunks, followed to their end.

use std::time::Duration;

use tidepool_proto::CheckpointId;
use tidepool_proto::ErrorKind;
use tidepool_proto::api::store::{GcReport, RunGc};

use super::{Result, failed};
use crate::client::Client;
use crate::error::ClientError;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A command starts its collection again after a change of the leader, until it has lost so many.
const MAX_LOSSES: u32 = 10;
const DEFAULT_GRACE_MS: u64 = 5 * 60 * 1000;

/// Returns the report of the running or the last collection.
pub async fn show_gc(store: &Client) -> Result<GcReport> {
    parse_report(&store.gc_status().await?)
}

/// Runs a collection to its end. The report tells whether it failed.
pub async fn run_gc(store: &Client, request: &RunGc) -> Result<GcReport> {
    if request.dry_run {
        return run_collection(store, true, || store.gc_try(&[])).await;
    }
    let grace_ms = request.grace_ms.unwrap_or(DEFAULT_GRACE_MS);
    run_collection(store, false, || store.gc_run(grace_ms)).await
}

/// Returns the bytes of garbage in the store if the checkpoints in `removed` did not exist.
pub(super) async fn measure_garbage(store: &Client, removed: &[CheckpointId]) -> Result<u64> {
    let report = run_collection(store, true, || store.gc_try(removed)).await?;
    match report.error {
        Some(why) => Err(failed(format!("the collection failed: {why}"))),
        None => Ok(report.garbage_bytes),
    }
}

/// Starts a collection and returns its last report. A running one goes first if it is of the other
/// kind, or if the store started it: it may have begun before the caller's last removal.
async fn run_collection<F>(store: &Client, is_dry: bool, start: impl Fn() -> F) -> Result<GcReport>
where
    F: Future<Output = Result<Vec<u8>>>,
{
    let mut losses = 0;
    while losses < MAX_LOSSES {
        let started = parse_report(&start().await?)?;
        let is_own = |report: &GcReport| report.dry == is_dry && !report.automatic;
        match wait_for_end(store, &started).await? {
            Some(ended) if is_own(&started) && is_own(&ended) => return Ok(ended),
            Some(_) => {}
            None => losses += u32::from(is_own(&started)),
        }
    }
    let text = format!(
        "the store's leader changed during {MAX_LOSSES} collections in a row; see `tidepool status`"
    );
    Err(ClientError::new(ErrorKind::Unavailable, text))
}

/// Returns `None` if the leader tells of another collection, as a new leader does.
async fn wait_for_end(store: &Client, started: &GcReport) -> Result<Option<GcReport>> {
    loop {
        let report = show_gc(store).await?;
        // The clocks of two leaders may differ, so a later start proves nothing.
        if report.started_ms != started.started_ms {
            return Ok(None);
        }
        if report.ended_ms != 0 {
            return Ok(Some(report));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn parse_report(bytes: &[u8]) -> Result<GcReport> {
    serde_json::from_slice(bytes)
        .map_err(|e| failed(format!("cannot parse the collection's report: {e}")))
}
