//! The evidence by which a host counts as failing.

use tidepool_scheduler_core::start_health::StartHealth;
use tidepool_scheduler_core::start_health::TrialResult::{self, Failed, Inconclusive, Passed};

fn fail(cause: &str) -> TrialResult {
    Failed(cause.to_owned())
}

fn judge<const N: usize>(results: [TrialResult; N]) -> StartHealth {
    let mut health = StartHealth::default();
    for result in results {
        health.note_trial(result);
    }
    health
}

#[test]
fn one_failed_trial_is_a_doubt_and_two_are_a_fault_with_the_newest_cause() {
    let once = judge([fail("a")]);
    assert!(once.is_in_doubt() && once.find_fault().is_none());
    let twice = judge([fail("a"), fail("b")]);
    assert!(!twice.is_in_doubt());
    assert_eq!(twice.find_fault(), Some("b"));
}

#[test]
fn passed_trial_ends_a_fault_and_the_count_begins_anew() {
    let recovered = judge([fail("a"), fail("a"), Passed]);
    assert!(!recovered.is_in_doubt() && recovered.find_fault().is_none());
    assert_eq!(judge([fail("a"), Passed, fail("a")]).find_fault(), None);
}

#[test]
fn inconclusive_trial_ends_a_doubt_but_no_fault() {
    let doubted = judge([fail("a"), Inconclusive]);
    assert!(!doubted.is_in_doubt() && doubted.find_fault().is_none());
    let failing = judge([fail("a"), fail("a"), Inconclusive]);
    assert_eq!(failing.find_fault(), Some("a"));
}
