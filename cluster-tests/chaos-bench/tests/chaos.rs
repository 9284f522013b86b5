//! Short runs of the chaos test.

use std::process::{Command, Stdio};

use serde_json::Value;

fn run_chaos(options: &str) -> Value {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tidepool-chaos-bench"));
    command.args(options.split(' ')).arg("--json");
    let output = command.stderr(Stdio::inherit()).output().unwrap();
    let report: Value = serde_json::from_slice(&output.stdout).expect("a report");
    assert_eq!(output.status.success(), report["violations"] == 0);
    report
}

/// The long run has this many seeds.
const SEEDS: u64 = 12;

fn expect_no_violation(options: &str) {
    let report = run_chaos(options);
    assert_eq!(report["violations"], 0, "{options}: {report:#}");
    for count in ["seeds", "operations", "faults", "restores_checked"] {
        assert!(report[count].as_u64() > Some(0), "{options}: {report:#}");
    }
}

#[test]
fn few_steps_of_one_seed_lose_nothing() {
    expect_no_violation("--seeds=0..1 --steps=25 --fault-weight=15 --shrink=0s");
}

/// In CI, pairs of seeds take turns, because only some draw an older host, a bucket or a microVM.
#[test]
fn random_operations_and_faults_lose_nothing() {
    if std::env::var_os("TIDEPOOL_LONG").is_some() {
        return expect_no_violation(&format!("--seeds=0..{SEEDS} --jobs=2"));
    }
    let turn = std::env::var("TIDEPOOL_TEST_TURN").unwrap_or("0".into());
    let first = 2 * turn.parse::<u64>().expect("the turn is a number") % SEEDS;
    let end = first + 2;
    expect_no_violation(&format!("--seeds={first}..{end} --steps=150 --shrink=0s"));
}
