//! Starts the scrubs of this node, and remembers the end of the last one over restarts.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tidepool_basics::tasks;
use tidepool_proto::api::store::ScrubReport;
use tidepool_proto::wire::request;

use super::disk::DiskWatch;
use crate::config::NodeConfig;
use crate::maintenance::scrub::{ORPHAN_GRACE, Scrubber};
use crate::replication::driver::now_ms;
use crate::storage::files;

const FILE: &str = "scrub.json";
const LONGEST_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// A pause is at least this many times as long as the scrub before it, if it is shortened.
const PAUSE_FACTOR: u64 = 10;

/// The content of the file.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct ScrubState {
    /// The end of the last scrub. Before the first one, the node's first start.
    since_ms: u64,
    /// The last scrub that has ended.
    pub(super) last: ScrubReport,
    /// The last scrub came early, to delete the orphans that the one before it had found.
    was_second_look: bool,
    /// The time at which this node last found damage, in any of its runs; 0 if it found none.
    pub(super) damage_ms: u64,
}

impl ScrubState {
    /// Takes the report of a scrub, if that has ended and is new.
    fn note_report(&mut self, mut report: ScrubReport) {
        if report.error.is_some() {
            // It may have ended before it reached the chunks that have no good copy.
            report.quarantined = report.quarantined.max(self.last.quarantined);
        }
        if report.ended_ms != 0 && report != self.last {
            self.since_ms = report.ended_ms;
            self.was_second_look = self.has_orphans_to_delete();
            self.last = report;
        }
    }

    fn has_orphans_to_delete(&self) -> bool {
        self.last.orphans > self.last.orphans_removed && !self.was_second_look
    }

    fn is_due(&self, every: Duration, is_short: bool, now_ms: u64) -> bool {
        let mut pause_ms = every.as_millis() as u64;
        if is_short || self.has_orphans_to_delete() || self.last.error.is_some() {
            let cost_ms = self.last.ended_ms.saturating_sub(self.last.started_ms);
            let least_ms = ORPHAN_GRACE.as_millis() as u64;
            pause_ms = pause_ms.min(cost_ms.saturating_mul(PAUSE_FACTOR).max(least_ms));
        }
        now_ms.abs_diff(self.since_ms) >= pause_ms
    }
}

pub(super) struct Scrubs {
    scrubber: Arc<Scrubber>,
    disk: Arc<DiskWatch>,
    path: PathBuf,
    every: Duration,
    state: Mutex<ScrubState>,
}

impl Scrubs {
    pub(super) fn new(scrubber: Arc<Scrubber>, disk: Arc<DiskWatch>, config: &NodeConfig) -> Self {
        let path = config.data_dir.join(FILE);
        // A lost or damaged file only begins the schedule anew.
        let saved = std::fs::read(&path).ok();
        let state = saved.and_then(|json| serde_json::from_slice(&json).ok());
        Self {
            scrubber,
            disk,
            path,
            every: config.upkeep.scrub_every,
            state: Mutex::new(state.unwrap_or_default()),
        }
    }

    /// Returns the state, with a scrub that has just ended.
    pub(super) fn read_state(&self) -> ScrubState {
        let (report, mut state) = (self.scrubber.read_report(), self.state.lock());
        state.note_report(report);
        state.damage_ms = state.damage_ms.max(self.scrubber.read_damage_ms());
        if state.since_ms == 0 {
            state.since_ms = now_ms();
        }
        state.clone()
    }

    /// Runs until the task is aborted.
    pub(super) async fn run(self: Arc<Self>) {
        let list_times = |state: &ScrubState| [state.since_ms, state.damage_ms];
        let mut saved = list_times(&self.state.lock());
        loop {
            tokio::time::sleep(self.every.min(LONGEST_CHECK_INTERVAL)).await;
            let is_running = self.scrubber.read_report().running;
            let state = self.read_state();
            if list_times(&state) != saved && self.save_state(&state).await {
                saved = list_times(&state);
            }
            if !is_running && state.is_due(self.every, self.disk.read_state().is_short, now_ms()) {
                let _ = self.scrubber.start(&request::ScrubStart::default());
            }
        }
    }

    /// Returns whether the file was written. The next check tries again.
    async fn save_state(&self, state: &ScrubState) -> bool {
        let (path, json) = (self.path.clone(), serde_json::to_vec(state));
        let save = move || json.is_ok_and(|json| files::write_atomic(&path, &json, 0o600).is_ok());
        tasks::spawn_blocking(save).await.unwrap_or(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WEEK: Duration = Duration::from_secs(7 * 24 * 3600);
    const HOUR_MS: u64 = 3_600_000;

    #[test]
    fn only_a_whole_scrub_ends_the_count_of_damaged_chunks() {
        let mut state = ScrubState::default();
        let mut note = |ended_ms, quarantined, error: Option<&str>| {
            state.note_report(ScrubReport {
                ended_ms,
                quarantined,
                error: error.map(String::from),
                ..ScrubReport::default()
            });
            state.last.quarantined
        };
        assert_eq!(note(1, 3, None), 3);
        assert_eq!(note(2, 0, Some("the disk is full")), 3);
        assert_eq!(note(3, 0, None), 0);
    }

    #[test]
    fn scrub_comes_early_for_a_short_disk_and_once_for_orphans() {
        let mut state = ScrubState::default();
        assert!(
            !state.is_due(WEEK, false, 167 * HOUR_MS) && state.is_due(WEEK, false, 168 * HOUR_MS)
        );
        assert!(state.is_due(WEEK, true, HOUR_MS));
        state.last.orphans = 1;
        assert!(state.is_due(WEEK, false, HOUR_MS));
        state.was_second_look = true;
        assert!(!state.is_due(WEEK, false, HOUR_MS));
        // A scrub of an hour keeps to its budget.
        (state.last.ended_ms, state.since_ms) = (HOUR_MS, HOUR_MS);
        assert!(!state.is_due(WEEK, true, 10 * HOUR_MS) && state.is_due(WEEK, true, 11 * HOUR_MS));
    }
}
