//! Kills the daemon at random moments of capture, upload, commit and restore.
//!
//! `TIDEPOOL_CRASH_SEED` repeats the choices of a run, but not its timing.

use std::process::Stdio;
use std::time::Duration;

use serde_json::Value;
use tidepool_cluster_tests::output::stdout_of;
use tidepool_cluster_tests::random::Random;
use tidepool_cluster_tests::{TestHost, is_long_run};

fn rounds() -> u64 {
    if is_long_run() { 300 } else { 20 }
}

#[test]
fn committed_checkpoints_survive_random_deaths_of_the_daemon() {
    let mut random = Random::from_env("TIDEPOOL_CRASH_SEED");
    let mut host = TestHost::new();
    host.create("a");
    let (mut acknowledged, mut interrupted) = (0, 0);
    let mut expected_log = String::new();
    for round in 0..rounds() {
        let key = format!("r{round}");
        let kind = random.below(10);
        let script = match kind {
            // Change files. The log shows how often each round ran.
            0..=5 => format!(
                "echo {round} >> /root/log; seq {} > /root/data-{}",
                random.below(50_000),
                random.below(8)
            ),
            // Start a process, so that the daemon may die during a dump.
            6 | 7 => format!(
                "echo {round} >> /root/log; kill $(cat /root/pid) 2>/dev/null; setsid python3 -c 'memory = bytearray(8 << 20); import time; time.sleep(1e6)' >/dev/null 2>&1 & echo $! > /root/pid"
            ),
            // Only restore.
            _ => String::new(),
        };
        let args: Vec<&str> = match script.as_str() {
            "" => vec!["restore", "--force", "a"],
            script => vec!["exec", "a", "--key", &key, "--", "sh", "-c", script],
        };
        let child = host
            .command(&args)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("the command line starts");
        std::thread::sleep(Duration::from_millis(random.below(700)));
        host.kill();
        let output = child.wait_with_output().expect("it ends");
        host.start();
        if output.status.success() {
            acknowledged += 1;
        } else {
            interrupted += 1;
        }
        if host.cli(["sandbox", "show", "a"]).json()["state"] == "dead" {
            host.cli(["restore", "a"]).json();
        }
        // Repeating a command with the same key is always safe.
        if !script.is_empty() {
            expected_log += &format!("{round}\n");
            let again = host.cli(&args);
            assert_eq!(again.code, 0, "round {round}: {again:?}\n{}", host.log());
            let turn: Value = serde_json::from_str(&again.stdout).expect("JSON");
            if output.status.success() {
                assert_eq!(
                    turn["replayed"], true,
                    "round {round}: an acknowledged turn was lost"
                );
            }
        }
    }
    println!("{acknowledged} requests completed, the daemon's death interrupted {interrupted}");
    assert_eq!(stdout_of(&host.exec("a", "cat /root/log")), expected_log);

    check_all_checkpoints(&host);
}

/// Restores every checkpoint of the sandbox as a fork, which verifies its files.
fn check_all_checkpoints(host: &TestHost) {
    let checkpoints = host.cli(["checkpoint", "list", "a"]).json();
    let checkpoints = checkpoints.as_array().expect("a list");
    assert!(
        checkpoints.len() > rounds() as usize / 4,
        "{} checkpoints",
        checkpoints.len()
    );
    for (n, checkpoint) in checkpoints.iter().enumerate() {
        let id = checkpoint["id"].as_str().expect("an id");
        let name = format!("v{n}");
        let forked = host.cli(["fork", "a", &name, "--checkpoint", id]);
        assert_eq!(
            forked.code,
            0,
            "checkpoint {id}: {forked:?}\n{}",
            host.log()
        );
        // No round ran twice: each line of the log is there once.
        let twice = host.exec(&name, "test ! -e /root/log || sort /root/log | uniq -d");
        assert_eq!(
            stdout_of(&twice),
            "",
            "checkpoint {id}: a round ran twice: {twice}"
        );
        host.cli(["sandbox", "rm", "--forget", &name]).json();
    }
    println!("{} checkpoints restored and verified", checkpoints.len());
}
