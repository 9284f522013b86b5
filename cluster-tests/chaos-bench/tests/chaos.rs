//! Short runs of the chaos test, and a proof that it sees a loss.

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

#[test]
fn random_operations_and_faults_lose_nothing() {
    let report = match std::env::var_os("TIDEPOOL_LONG") {
        Some(_) => run_chaos("--seeds=0..12"),
        None => run_chaos("--seeds=0..2 --steps=150 --shrink=0s"),
    };
    assert_eq!(report["violations"], 0, "{report:#}");
    for count in ["seeds", "operations", "faults", "restores_checked"] {
        assert!(report[count].as_u64() > Some(0), "{report:#}");
    }
}

/// After a change of the weights or lists, another seed may have to take this one's place.
#[test]
fn loss_of_release_38169c27_is_found() {
    let report = run_chaos("--release=38169c27 --seeds=20..21 --shrink=0s");
    let message = report["findings"][0]["message"].to_string();
    assert!(message.contains("chunk"), "{report:#}");
}
