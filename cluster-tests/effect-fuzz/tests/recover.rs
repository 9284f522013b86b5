//! The recovery fuzzer finds nothing in a sound daemon, and sees damage done on purpose. Needs
//! root, runc, CRIU and `cargo build --workspace`.

use anyhow::{Result, ensure};
use tidepool_cluster_tests::is_long_run;

use crate::common::{FuzzerRun, run_fuzzer, run_fuzzer_with};

/// Launchers are left to long runs: on a busy machine they need more time than a test has.
const KINDS: &str = "actors,links,keys,rollbacks,forks";

fn run_recover(arguments: &[&str]) -> Result<FuzzerRun> {
    let common = ["recover", "--json", "--only", KINDS];
    run_fuzzer(&[&common[..], arguments].concat(), "findings")
}

#[test]
fn sound_daemon_gives_no_finding() -> Result<()> {
    let seeds: u64 = if is_long_run() { 8 } else { 1 };
    let run = run_recover(&["--seeds", &format!("0..{seeds}"), "--turns", "60"])?;
    let counts = run.counts;
    ensure!(run.found_nothing, "{}", run.text);
    ensure!(counts["turns"] == 60 * seeds, "{counts}");
    // A run that does nothing would find nothing.
    ensure!(counts["restores"].as_u64() >= Some(seeds), "{counts}");
    ensure!(counts["dumps"].as_u64() > Some(5 * seeds / 2), "{counts}");
    ensure!(
        counts["operations_done"].as_u64() > Some(50 * seeds),
        "{counts}"
    );
    Ok(())
}

#[test]
#[ignore = "takes minutes: ops/test --long"]
fn microvms_give_no_finding() -> Result<()> {
    let run = run_recover(&["--microvms", "--seeds", "0..10", "--turns", "100"])?;
    ensure!(run.found_nothing, "{}", run.text);
    ensure!(run.counts["turns"] == 1000, "{}", run.counts);
    Ok(())
}

fn damage_is_found(damage: &str, phrase: &str) -> Result<()> {
    let arguments = ["--seeds", "0..4", "--turns", "40", "--damage", damage];
    let run = run_recover(&arguments)?;
    ensure!(!run.found_nothing, "{}", run.text);
    ensure!(run.text.contains(phrase), "{}", run.text);
    Ok(())
}

#[test]
#[ignore = "takes minutes: ops/test --long"]
fn removed_file_is_found() -> Result<()> {
    damage_is_found("file", "file /etc/hosts is missing")
}

#[test]
#[ignore = "takes minutes: ops/test --long"]
fn changed_memory_is_found() -> Result<()> {
    damage_is_found("memory", ": mapping ")
}

#[test]
#[cfg(target_arch = "x86_64")]
fn no_touch_of_a_ticking_server_keeps_its_dump() -> Result<()> {
    let (seeds, turns) = if is_long_run() {
        ("0..10", "500")
    } else {
        ("1..2", "1")
    };
    let arguments = ["touches", "--json", "--seeds", seeds, "--turns", turns];
    let run = run_fuzzer(&arguments, "findings")?;
    ensure!(run.found_nothing, "{}", run.text);
    ensure!(run.counts["restores"].as_u64() > Some(0), "{}", run.counts);
    Ok(())
}

#[test]
fn services_keep_the_files_that_lose_their_names_in_shared_volumes() -> Result<()> {
    let seeds = if is_long_run() { "0..40" } else { "0..1" };
    let run = run_fuzzer(&["volumes", "--seeds", seeds], "findings")?;
    ensure!(run.found_nothing, "{}", run.text);
    ensure!(run.counts["restores_of_lost_files"] != 0, "{}", run.counts);
    Ok(())
}

fn run_compare(variables: &[(&str, &str)], arguments: &[&str]) -> Result<FuzzerRun> {
    let arguments = [&["compare", "--json"], arguments].concat();
    run_fuzzer_with(variables, &arguments, "findings")
}

#[test]
fn program_sees_the_same_with_and_without_restores() -> Result<()> {
    let is_long = std::env::var_os("TIDEPOOL_LONG").is_some();
    let (seeds, turns) = if is_long {
        ("0..20", 500)
    } else {
        ("0..1", 25)
    };
    let run = run_compare(&[], &["--seeds", seeds, "--turns", "25"])?;
    ensure!(run.found_nothing, "{}", run.text);
    ensure!(run.counts["turns"] == turns, "{}", run.counts);
    Ok(())
}

#[test]
#[ignore = "takes minutes: ops/test --long"]
fn faults_of_b337477_are_found() -> Result<()> {
    let faults = [
        ("files", "'same identity': (False"),
        ("processes", "restore failed"),
        ("tcp", "undisturbed: tcp: "),
        ("unix", "; disturbed: unix: /root/sockets is "),
    ];
    // These are faults of restores, whatever the probe set. Each seed starts a daemon, and Linux
    // 6.18 needs minutes to reject the probes of this release.
    let without_probes = [("TIDEPOOL_PROBES", "walk")];
    for (area, phrase) in faults {
        let arguments = ["--release", "b337477", "--seeds", "0..8", "--only", area];
        let run = run_compare(&without_probes, &arguments)?;
        ensure!(run.text.contains(phrase), "{area}: {}", run.text);
    }
    Ok(())
}
