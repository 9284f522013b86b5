//! Runs the quick set of seeds, replays some, and checks that deliberate bugs are found.

use std::sync::Mutex;

use tidepool_store_simulation::{Plan, Summary, run};
use tidepool_store_state_machine::bugs::Bug;

fn new_plan(seeds: std::ops::Range<u64>, bug: Option<Bug>) -> Plan {
    Plan {
        seeds,
        nodes: None,
        mends: Some(false),
        steps: 10_000,
        trace: false,
        bug,
        stop: bug.is_some(),
        threads: 2,
    }
}

/// Runs a plan and returns its summary with all violations.
fn run_plan(plan: &Plan) -> (Summary, Vec<String>) {
    let violations = Mutex::new(Vec::new());
    let summary = run(plan, |outcome| {
        if let Some(reason) = &outcome.violation {
            let violation = format!("seed {}: {reason}", outcome.seed);
            violations.lock().unwrap().push(violation);
        }
    });
    (summary, violations.into_inner().unwrap())
}

#[test]
fn quick_seeds_have_no_violations() {
    let plan = Plan {
        mends: None,
        ..new_plan(0..100, None)
    };
    let (summary, violations) = run_plan(&plan);
    assert_eq!(violations, Vec::<String>::new());
    // A run in which nothing happens would prove nothing.
    for event in [
        "commits",
        "reads",
        "swept",
        "removed",
        "retained",
        "expired_turns",
        "rounds",
        "snapshots",
        "refoundings",
        "copies",
    ] {
        assert!(summary.checked[event] > 20, "{event}: {summary:?}");
    }
    assert!(summary.checked["splits"] > 10, "{summary:?}");
    assert!(summary.checked["moved"] > 100, "{summary:?}");
    assert!(summary.checked["replaced"] > 20, "{summary:?}");
    assert!(summary.checked["revived"] > 0, "{summary:?}");
    assert_eq!(summary.seeds, 100);
}

#[test]
fn cluster_converges_after_the_sender_of_a_snapshot_died() {
    let (_, violations) = run_plan(&new_plan(7020..7021, None));
    assert_eq!(violations, Vec::<String>::new());
}

#[test]
fn cluster_converges_after_a_second_death_beside_a_change_of_members() {
    let (summary, violations) = run_plan(&new_plan(287_057..287_058, None));
    assert_eq!(violations, Vec::<String>::new());
    assert!(summary.faults["death"] > 0, "{summary:?}");
}

#[test]
fn only_voter_with_a_full_disk_answers_no_read_behind_its_learner() {
    let plan = Plan {
        mends: Some(true),
        ..new_plan(9_500_080..9_500_081, None)
    };
    assert_eq!(run_plan(&plan).1, Vec::<String>::new());
}

#[test]
fn same_seeds_have_the_same_trace_hash() {
    let (first, _) = run_plan(&new_plan(40..52, None));
    let single_threaded = Plan {
        threads: 1,
        ..new_plan(40..52, None)
    };
    let (second, _) = run_plan(&single_threaded);
    assert_eq!(
        (first.steps, &first.trace_hash),
        (second.steps, &second.trace_hash)
    );
    let (other, _) = run_plan(&new_plan(41..53, None));
    assert_ne!(first.trace_hash, other.trace_hash);
}

#[test]
fn deliberate_bugs_are_found_within_a_number_of_seeds() {
    // The seed that found a bug last time comes first. A stale one costs only time.
    for (bug, seeds, likely) in [
        (Bug::AckBeforeFsync, 10, 0),
        (Bug::AppendBeforeBodies, 10, 0),
        (Bug::NoFence, 100, 0),
        (Bug::ApplyReadsClock, 10, 1),
        (Bug::ForgetTruncation, 100, 0),
        (Bug::StaleRead, 80, 10),
        (Bug::RefoundWithoutLog, 300, 274),
        (Bug::RefoundWithHoles, 100, 43),
        (Bug::InstallBeforeBodies, 60, 1),
        (Bug::SweepNamed, 100, 12),
        (Bug::NoLeaseGrace, 100, 0),
        (Bug::ShortLeaseGrace, 100, 4),
        (Bug::MoveWithoutLeaving, 30, 6),
        (Bug::NoFailover, 30, 0),
        (Bug::AcceptMovedChunks, 60, 3),
        (Bug::StaleRetention, 100, 27),
        (Bug::DeleteBeforeHandOver, 100, 42),
    ] {
        assert!(likely < seeds);
        let (_, violations) = run_plan(&new_plan(likely..likely + 1, Some(bug)));
        if !violations.is_empty() {
            continue;
        }
        let (summary, violations) = run_plan(&new_plan(0..seeds, Some(bug)));
        assert!(!violations.is_empty(), "{bug:?} was not found: {summary:?}");
        eprintln!("{bug:?} is found by {}", violations[0]);
    }
}

#[test]
fn deliberate_bugs_of_a_store_that_mends_itself_are_found() {
    // Each search begins at the seed that found the bug last time.
    for (bug, likely, finding) in [
        (Bug::MendEarly, 1, "but it answered"),
        (Bug::MendDuringUpgrade, 25, "during an upgrade"),
        (Bug::MendWithoutSuccessor, 0, "leaves only"),
        (Bug::RemoveBeforeCopy, 2, "still votes"),
    ] {
        let plan = Plan {
            mends: Some(true),
            ..new_plan(likely..likely + 200, Some(bug))
        };
        let (summary, violations) = run_plan(&plan);
        let is_found = violations.iter().any(|text| text.contains(finding));
        assert!(is_found, "{bug:?}: {violations:?}, {summary:?}");
        eprintln!("{bug:?} is found by {}", violations[0]);
    }
}
