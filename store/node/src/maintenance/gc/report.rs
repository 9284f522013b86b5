//! The report of a collection, updated while it runs. Clients receive it as JSON.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use serde::{Deserialize, Serialize};
use tidepool_proto::GcRound;

use crate::replication::driver::now_ms;

/// The phase of a collection.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// There was no collection yet.
    #[default]
    Never,
    Begin,
    /// Waits for open uploads.
    Wait,
    /// Moves the fence of every group.
    Cut,
    Mark,
    Sweep,
    Done,
    Failed,
}

/// The report of a collection.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GcReport {
    pub phase: Phase,
    /// 0 for a dry run.
    pub round: GcRound,
    /// A dry run begins no round and deletes nothing.
    pub dry: bool,
    pub started_ms: u64,
    /// 0 while the collection runs.
    pub ended_ms: u64,
    /// Checkpoints, images and journaled outputs where marking began.
    pub roots: u64,
    /// Distinct chunks with links that were visited.
    pub nodes: u64,
    /// Links that were followed. A chunk counts once for each link to it.
    pub links: u64,
    /// Chunks that nothing needs, and the size of their bodies.
    pub garbage: u64,
    pub garbage_bytes: u64,
    /// The part of the garbage that was deleted. Uploads may have pinned the rest meanwhile.
    pub swept: u64,
    pub swept_bytes: u64,
    /// Uploads in this node's shards that were still open after the grace period. They have to pin
    /// their chunks again.
    pub interrupted: u64,
    /// The reason for a failure.
    pub error: Option<String>,
}

impl GcReport {
    pub(super) fn start(dry: bool) -> Self {
        Self {
            phase: Phase::Begin,
            dry,
            started_ms: now_ms(),
            ..Self::default()
        }
    }
}

/// The latest report of this node.
#[derive(Default)]
pub(super) struct LatestReport(Mutex<Latest>);

#[derive(Default)]
struct Latest {
    report: Option<GcReport>,
    /// The cluster's newest round at the start of the collection. A dry run has none of its own.
    round_at_start: GcRound,
}

impl LatestReport {
    fn lock(&self) -> MutexGuard<'_, Latest> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn start(&self, report: &GcReport, round_at_start: GcRound) {
        *self.lock() = Latest {
            report: Some(report.clone()),
            round_at_start,
        };
    }

    pub(super) fn set(&self, report: &GcReport) {
        self.lock().report = Some(report.clone());
    }

    pub(super) fn get_running(&self) -> Option<GcReport> {
        let report = self.lock().report.clone();
        report.filter(|report| report.ended_ms == 0)
    }

    /// Returns this node's report, unless another node has collected since and left `stored`.
    pub(super) fn choose_newer(&self, stored: GcReport) -> GcReport {
        let latest = self.lock();
        match &latest.report {
            // Compare rounds, not times: the clocks of two nodes differ.
            Some(own) if own.round.max(latest.round_at_start) >= stored.round => own.clone(),
            _ => stored,
        }
    }
}

/// The report of the running collection.
pub(super) struct Progress {
    pub(super) report: GcReport,
    latest: Arc<LatestReport>,
}

impl Progress {
    pub(super) fn start(latest: Arc<LatestReport>, dry: bool) -> Self {
        Self {
            report: GcReport::start(dry),
            latest,
        }
    }

    /// Makes the current numbers visible.
    pub(super) fn publish(&self) {
        self.latest.set(&self.report);
    }

    pub(super) fn enter(&mut self, phase: Phase) {
        self.report.phase = phase;
        self.publish();
    }
}
