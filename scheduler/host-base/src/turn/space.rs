//! Makes turns wait for the store to free space, so that sandboxes cannot write faster than
//! retention and collections delete. `Turns::end_turn` calls this.

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use tidepool_proto::api::TurnInfo;

use crate::context::HostContext;
use crate::error::{Obstacle, Result};

/// The longest wait of a turn that was refused for lack of space.
const REFUSED_WAIT: Duration = Duration::from_secs(30);
/// The longest wait of a committed turn.
const WRITER_WAIT: Duration = Duration::from_secs(10);
/// A turn that sends less than this is never slowed down.
const SMALL_TURN_BYTES: u64 = 1 << 20;
/// After a wait that has not helped, committed turns do not wait for this long.
const FUTILE_TIME: Duration = Duration::from_secs(5);
/// The time in which the store returns the space of swept chunks to the file system.
const RETURN_TIME: Duration = Duration::from_millis(500);
const RETURN_CHECK: Duration = Duration::from_millis(20);

/// Frees space for a turn that was refused. Returns whether the store has deleted anything.
pub(super) async fn free_space_for_turn(host: &HostContext) -> bool {
    let began = Instant::now();
    // One collection may end early, as when its node loses the lead.
    reclaim_space(host, REFUSED_WAIT).await
        || reclaim_space(host, REFUSED_WAIT.saturating_sub(began.elapsed())).await
}

/// Notes whether large turns fit on the disk, for the condition `disk_full`.
pub(super) fn note_refusal(host: &HostContext, ended: &Result<TurnInfo>) {
    let was_refused = match ended {
        Ok(turn) if turn.stats.sent_bytes >= SMALL_TURN_BYTES => false,
        Err(e) if e.obstacle == Some(Obstacle::DiskFull) => true,
        _ => return,
    };
    host.refuses_large_turns.store(was_refused, Relaxed);
}

/// Holds back the result of a large turn while the disk is tight, until a collection has run. The
/// next command would otherwise find no room for its files.
pub(super) async fn slow_down_writer(host: &HostContext, sent_bytes: u64) {
    let was_futile = *host.futile_wait.lock();
    if sent_bytes < SMALL_TURN_BYTES
        || !is_tight(host)
        || was_futile.is_some_and(|at| at.elapsed() < FUTILE_TIME)
    {
        return;
    }
    if !reclaim_space(host, WRITER_WAIT).await {
        *host.futile_wait.lock() = Some(Instant::now());
    }
}

/// Whether an embedded store leaves little of this host's disk.
fn is_tight(host: &HostContext) -> bool {
    host.config.store.is_empty() && host.disks.space.is_tight().unwrap_or(false)
}

/// Returns whether a collection has deleted anything within `limit`.
async fn reclaim_space(host: &HostContext, limit: Duration) -> bool {
    let reclaimed = tokio::select! {
        reclaimed = tokio::time::timeout(limit, host.store.client.reclaim_space(true)) => reclaimed,
        _ = host.wait_for_lost_lease() => return false,
    };
    tracing::debug!(?reclaimed, "waited for the store to free space");
    let has_swept = matches!(reclaimed, Ok(Ok(1..)));
    let since = Instant::now();
    // The disks of a separate store cannot be seen from here.
    let is_separate = !host.config.store.is_empty();
    while has_swept && (is_separate || is_tight(host)) && since.elapsed() < RETURN_TIME {
        tokio::time::sleep(RETURN_CHECK).await;
    }
    has_swept
}
