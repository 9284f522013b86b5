//! The report of a collection, updated while it runs. Clients receive it as JSON.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tidepool_proto::GcRound;
pub use tidepool_proto::api::store::{GcReport, Phase};

use crate::replication::driver::now_ms;

pub(super) fn start_report(dry: bool, automatic: bool) -> GcReport {
    GcReport {
        phase: Phase::Begin,
        dry,
        automatic,
        started_ms: now_ms(),
        ..GcReport::default()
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
    pub(super) fn start(latest: Arc<LatestReport>, report: GcReport) -> Self {
        Self { report, latest }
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
