//! Decides whether the starts of a host fail for a cause of its own. The daemon's
//! `host/start_trials.rs` runs the trial starts. See `docs/design/87-placement.md`.
//!
//! A user's failed start is never evidence, so no input can make a host count as failing.

/// A single failed trial may be bad luck.
const FAILURES_NEEDED: u32 = 2;

/// The result of starting a sandbox that has no input of a user, and needs no store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TrialResult {
    Passed,
    /// With the cause.
    Failed(String),
    /// The trial proves nothing: the host had no lease, or its disk was full.
    Inconclusive,
}

/// The evidence about the starts of one host.
#[derive(Debug, Default)]
pub struct StartHealth {
    /// The trials that have failed in a row.
    failures: u32,
    last_cause: String,
}

impl StartHealth {
    pub fn note_trial(&mut self, result: TrialResult) {
        match result {
            TrialResult::Failed(cause) => {
                self.failures = self.failures.saturating_add(1);
                self.last_cause = cause;
            }
            TrialResult::Inconclusive if self.find_fault().is_some() => {}
            TrialResult::Inconclusive | TrialResult::Passed => self.failures = 0,
        }
    }

    /// Returns whether a failed trial waits for the next one to confirm it.
    pub fn is_in_doubt(&self) -> bool {
        (1..FAILURES_NEEDED).contains(&self.failures)
    }

    /// Returns why the starts of the host fail, if they do.
    pub fn find_fault(&self) -> Option<&str> {
        (self.failures >= FAILURES_NEEDED).then_some(self.last_cause.as_str())
    }
}
