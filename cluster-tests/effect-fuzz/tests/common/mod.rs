//! Runs the fuzzer and reads its result, for `finds.rs` and `recover.rs`.

use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

pub(crate) struct FuzzerRun {
    /// Everything printed on stdout.
    pub(crate) text: String,
    /// The JSON document of the last line.
    pub(crate) counts: Value,
    pub(crate) found_nothing: bool,
}

/// Runs the fuzzer. `findings_field` is the field of its JSON document with the number of findings.
pub(crate) fn run_fuzzer(arguments: &[&str], findings_field: &str) -> Result<FuzzerRun> {
    run_fuzzer_with(&[], arguments, findings_field)
}

/// As [`run_fuzzer`], with further variables, which the fuzzer's daemons get too.
pub(crate) fn run_fuzzer_with(
    variables: &[(&str, &str)],
    arguments: &[&str],
    findings_field: &str,
) -> Result<FuzzerRun> {
    let ran = Command::new(env!("CARGO_BIN_EXE_tidepool-effect-fuzz"))
        .args(arguments)
        .envs(variables.iter().copied())
        .stderr(Stdio::inherit())
        .output()?;
    let text = String::from_utf8_lossy(&ran.stdout).into_owned();
    let last = text.lines().last().context("the fuzzer printed nothing")?;
    let counts: Value = serde_json::from_str(last).with_context(|| text.clone())?;
    let found_nothing = ran.status.success();
    ensure!(
        found_nothing == (counts[findings_field] == 0),
        "the exit status contradicts {counts}"
    );
    Ok(FuzzerRun {
        text,
        counts,
        found_nothing,
    })
}
