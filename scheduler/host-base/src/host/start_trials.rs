//! Finds out whether a failed start was the fault of this host, by a trial start that has no input
//! of a user. Creations, forks and restores call this. See `docs/design/87-placement.md`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tidepool_basics::tasks;
use tidepool_proto::{ErrorKind, ErrorReason};
use tidepool_scheduler_core::start_health::{StartHealth, TrialResult};

use crate::context::HostContext;
use crate::error::HostError;
use crate::sandbox::shorten;

/// A failed request waits at most so long for the trials, which go on without it.
const VERDICT_TIME: Duration = Duration::from_secs(10);
/// The time between two trials of a failing host.
const RECOVERY_INTERVAL: Duration = Duration::from_secs(3);
/// The longest cause in a condition, in bytes.
const MAX_CAUSE: usize = 400;

pub struct StartTrials {
    context: Arc<HostContext>,
    health: Mutex<StartHealth>,
    /// Held during a trial. Has the time at which the last one began.
    last_trial: tokio::sync::Mutex<Option<Instant>>,
}

impl StartTrials {
    pub(super) fn new(context: Arc<HostContext>) -> Self {
        Self {
            context,
            health: Mutex::default(),
            last_trial: Default::default(),
        }
    }

    /// Returns why the starts of this host fail, if they do.
    pub fn find_fault(&self) -> Option<String> {
        self.health.lock().find_fault().map(String::from)
    }

    pub fn is_failing(&self) -> bool {
        self.health.lock().find_fault().is_some()
    }

    /// Notes that a user's sandbox has started from its image, which proves more than a trial.
    pub fn note_creation(&self) {
        self.note_result(TrialResult::Passed);
    }

    /// Runs trials after a start has failed with `error`. Returns the fault of this host, if any.
    pub async fn examine_failure(self: &Arc<Self>, error: &HostError) -> Option<String> {
        let is_explained = error.reason == Some(ErrorReason::HostUnavailable)
            || !matches!(error.kind, ErrorKind::Failed | ErrorKind::Unavailable);
        if is_explained {
            return None;
        }
        if !self.is_failing() {
            let trials = tasks::spawn(self.clone().reach_verdict(Instant::now()));
            let _ = tokio::time::timeout(VERDICT_TIME, trials).await;
        }
        self.find_fault()
    }

    /// Examines the failure of a creation or a fork that has left nothing behind. If this host of a
    /// cluster is at fault, the returned error makes the search go on to the next host.
    pub async fn explain_failure(self: &Arc<Self>, error: HostError) -> HostError {
        if self.examine_failure(&error).await.is_none() || self.context.lease.is_none() {
            return error;
        }
        let name = self.context.config.choose_host_name();
        let cause = error.describe_cause();
        let text = format!("{cause}; all starts fail on host {name}, see `tidepool status`");
        HostError::unavailable(ErrorReason::HostUnavailable, text).with_source(error)
    }

    /// Repeats the trial while this host is failing, since no request may reach it meanwhile.
    pub async fn keep_trying(self: Arc<Self>) {
        loop {
            tokio::time::sleep(RECOVERY_INTERVAL).await;
            if self.is_failing() {
                let _trying = self.last_trial.lock().await;
                self.run_trials().await;
            }
        }
    }

    async fn reach_verdict(self: Arc<Self>, failed_at: Instant) {
        let mut last_trial = self.last_trial.lock().await;
        // Starts that fail together share their trials.
        if !self.is_failing() && last_trial.is_none_or(|began| began < failed_at) {
            *last_trial = Some(Instant::now());
            self.run_trials().await;
        }
    }

    async fn run_trials(&self) {
        loop {
            self.note_result(self.run_trial().await);
            if !self.health.lock().is_in_doubt() {
                return;
            }
        }
    }

    async fn run_trial(&self) -> TrialResult {
        let host = &self.context;
        let find_period = || host.lease.as_ref().map_or(Some(0), |l| l.find_period());
        // A full disk has a condition of its own, and already keeps sandboxes away.
        let is_disk_full = || host.disks.space.is_exhausted().unwrap_or(false);
        let period = find_period();
        if period.is_none() || is_disk_full() {
            return TrialResult::Inconclusive;
        }
        match host.backends.try_starts().await {
            Ok(()) => TrialResult::Passed,
            // The lease guard may have frozen the trial.
            Err(_) if find_period() != period || is_disk_full() => TrialResult::Inconclusive,
            Err(e) => TrialResult::Failed(shorten(&e.message, MAX_CAUSE)),
        }
    }

    fn note_result(&self, result: TrialResult) {
        let mut health = self.health.lock();
        let was_failing = health.find_fault().is_some();
        health.note_trial(result);
        match (was_failing, health.find_fault()) {
            (false, Some(error)) => tracing::error!(error, "this host cannot start sandboxes"),
            (true, None) => tracing::info!("this host starts sandboxes again"),
            _ => {}
        }
    }
}
