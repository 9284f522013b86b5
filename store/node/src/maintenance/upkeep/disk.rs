//! Watches this node's disk, and asks the leader of the meta group for a collection in time.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::forecast::Forecast;
use crate::config::NodeConfig;
use crate::context::NodeContext;
use crate::storage::files;

const INTERVAL: Duration = Duration::from_secs(1);
/// The interval while the room could be used up within a few seconds.
const FAST_INTERVAL: Duration = Duration::from_millis(100);
const FAST_BELOW_BYTES: u64 = 4 << 30;
/// Less growth than this asks for no collection.
const MIN_GROWTH_BYTES: u64 = 8 << 20;
/// While space is short, the pause between requests doubles from the first to the longest.
const FIRST_PAUSE: Duration = Duration::from_secs(10);
const LONGEST_PAUSE: Duration = Duration::from_secs(600);

#[derive(Debug, Clone, Copy)]
pub(super) struct DiskState {
    pub(super) free_bytes: u64,
    /// Less than twice the space is free at which writes are refused.
    pub(super) is_short: bool,
    /// Large turns are refused, or all writes.
    pub(super) is_full: bool,
    pub(super) full_in_s: Option<u64>,
}

/// Decides when to ask for a collection.
struct Trigger {
    /// The lowest size of the store since the last request.
    lowest_bytes: u64,
    /// The start of the present pause, while space is short.
    short_since: Option<Duration>,
    pause: Duration,
}

impl Trigger {
    /// Returns whether a collection is due: the store has grown by a third of the room that is
    /// left, or space has been short for a while.
    fn observe(
        &mut self,
        at: Duration,
        stored_bytes: u64,
        room_bytes: u64,
        is_short: bool,
    ) -> bool {
        self.lowest_bytes = self.lowest_bytes.min(stored_bytes);
        let has_grown = stored_bytes - self.lowest_bytes >= (room_bytes / 3).max(MIN_GROWTH_BYTES);
        if !is_short {
            (self.short_since, self.pause) = (None, FIRST_PAUSE);
        }
        let has_lasted = is_short && at - *self.short_since.get_or_insert(at) >= self.pause;
        if has_lasted {
            (self.short_since, self.pause) = (Some(at), (self.pause * 2).min(LONGEST_PAUSE));
        }
        if has_grown || has_lasted {
            self.lowest_bytes = stored_bytes;
        }
        has_grown || has_lasted
    }
}

pub(super) struct DiskWatch {
    context: Arc<NodeContext>,
    /// The disk counts as full with less free space than this.
    floor_bytes: u64,
    forecast: Mutex<Forecast>,
}

impl DiskWatch {
    pub(super) fn new(context: Arc<NodeContext>, config: &NodeConfig) -> Self {
        let own_margin = || (files::read_disk_size(&config.data_dir) / 20).min(1 << 30);
        let kept_bytes = config.kept_bytes.unwrap_or_else(own_margin);
        Self {
            context,
            floor_bytes: kept_bytes.max(config.reserve_bytes),
            forecast: Mutex::new(Forecast::new()),
        }
    }

    pub(super) fn read_state(&self) -> DiskState {
        let free_bytes = self.context.space.free_bytes();
        let room_bytes = free_bytes.saturating_sub(self.floor_bytes);
        DiskState {
            free_bytes,
            is_short: room_bytes < self.floor_bytes,
            is_full: room_bytes == 0,
            full_in_s: self.forecast.lock().estimate_seconds_left(room_bytes),
        }
    }

    /// Runs until the task is aborted.
    pub(super) async fn run(self: Arc<Self>) {
        let began = Instant::now();
        let mut trigger = Trigger {
            lowest_bytes: u64::MAX,
            short_since: None,
            pause: FIRST_PAUSE,
        };
        // Dropped with this task, which ends a request that is under way.
        let mut requests = tokio::task::JoinSet::new();
        let mut is_due = false;
        loop {
            let stats = self.context.run_blocking(|c| Ok(c.stats())).await;
            let Ok(stats) = stats else {
                tokio::time::sleep(INTERVAL).await;
                continue;
            };
            let room_bytes = stats.free_bytes.saturating_sub(self.floor_bytes);
            let (at, is_short) = (began.elapsed(), room_bytes < self.floor_bytes);
            self.forecast.lock().add_sample(at, stats.chunk_bytes);
            is_due |= trigger.observe(at, stats.chunk_bytes, room_bytes, is_short);
            requests.try_join_next();
            if requests.is_empty() && std::mem::take(&mut is_due) {
                let client = self.context.client.clone();
                requests.spawn(async move {
                    if let Err(e) = client.request_reclaim(0, is_short).await {
                        tracing::debug!(error = %e, "cannot ask for a garbage collection");
                    }
                });
            }
            let is_small = room_bytes < FAST_BELOW_BYTES;
            tokio::time::sleep(if is_small { FAST_INTERVAL } else { INTERVAL }).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn new_trigger() -> Trigger {
        Trigger {
            lowest_bytes: u64::MAX,
            short_since: None,
            pause: FIRST_PAUSE,
        }
    }

    #[test]
    fn filling_disk_asks_at_ever_shorter_distances() {
        let mut trigger = new_trigger();
        let is_due =
            |gib: &u64| trigger.observe(Duration::ZERO, gib << 30, (100 - gib) << 30, false);
        let asked: Vec<u64> = (0..90).filter(is_due).collect();
        assert_eq!(asked, [25, 44, 58, 69, 77, 83, 88]);
    }

    #[test]
    fn lasting_shortage_asks_at_doubling_pauses() {
        let mut trigger = new_trigger();
        let is_due = |at: &u64| trigger.observe(Duration::from_secs(*at), 5, 5, true);
        assert_eq!(
            (0..200).filter(is_due).collect::<Vec<_>>(),
            [10, 30, 70, 150]
        );
    }
}
