//! Hostile sandboxes harm neither the host nor a neighbour, and the fuzzer sees harm done on
//! purpose. Needs root, runc, CRIU and `cargo build --workspace`.

use std::process::{Command, Stdio};
use std::sync::{Mutex, PoisonError};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

/// Runs disturb each other.
static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());

/// Runs the fuzzer and returns the document with its result.
fn run_fuzzer(arguments: &[&str]) -> Result<Value> {
    let _alone = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
    let ran = Command::new(env!("CARGO_BIN_EXE_tidepool-hostile-fuzz"))
        .arg("--json")
        .args(arguments)
        .stderr(Stdio::inherit())
        .output()?;
    let text = String::from_utf8_lossy(&ran.stdout);
    let result: Value = serde_json::from_str(text.lines().last().context("no result")?)?;
    let findings = result["findings"].as_array().context("no findings")?;
    ensure!(
        ran.status.success() == findings.is_empty(),
        "{}: {result}",
        ran.status
    );
    Ok(result)
}

fn expect_unharmed(minutes: &str) -> Result<()> {
    // Times depend on what else this machine does.
    let result = run_fuzzer(&["--minutes", minutes, "--max-ratio", "inf"])?;
    ensure!(result["findings"] == Value::Array(Vec::new()), "{result:#}");
    // A run that does nothing would find nothing.
    for (name, least) in [("hostile_operations", 10), ("turns", 50), ("restores", 2)] {
        ensure!(
            result[name].as_u64() >= Some(least),
            "few {name}: {result:#}"
        );
    }
    Ok(())
}

fn expect_found(damage: &str, phrase: &str) -> Result<()> {
    let result = run_fuzzer(&["--damage", damage])?;
    ensure!(
        result["findings"].to_string().contains(phrase),
        "{result:#}"
    );
    Ok(())
}

#[test]
fn hostile_sandboxes_harm_nobody() -> Result<()> {
    expect_unharmed("1")
}

#[test]
#[ignore = "takes an hour: ops/test --long"]
fn hostile_sandboxes_harm_nobody_for_an_hour() -> Result<()> {
    expect_unharmed("60")
}

#[test]
#[ignore = "takes minutes: ops/test --long"]
fn changed_file_of_the_host_is_found() -> Result<()> {
    expect_found("host", "a file of the host changed")
}

#[test]
#[ignore = "takes minutes: ops/test --long"]
fn changed_file_of_the_neighbour_is_found() -> Result<()> {
    expect_found("neighbour", "the neighbour's file")
}
