//! The release 38169c27 commits checkpoints that name collected chunks. They heal after the upgrade.

use serde_json::{Value, json};
use tidepool_cluster_tests::counter::{ask_counter, start_counter};
use tidepool_cluster_tests::output::{EXIT_CORRUPTION, stdout_of};
use tidepool_cluster_tests::release::Release;
use tidepool_cluster_tests::{CommandOutput, TestHost, wait_until};

use super::THIRD;

const PREPARE: &str = "mkdir -p /w/src /w/doc /w/out; seq 2000 > /w/src/a; seq 3000 > /w/src/b; \
    ln /w/src/b /w/doc/link";
const IGNORABLE: &str = "touch /w/src/a; seq 900000 > /w/out/large.tmp";
const WORK: &str = "echo work > /w/doc/note; echo kept > /w/out/kept";
const DESCRIBE: &str =
    "cd /w; find . -type f ! -name '*.tmp' | sort | xargs md5sum; stat -c %h src/b";

fn run_cli(host: &TestHost, line: &str) -> CommandOutput {
    host.cli(line.split(' '))
}

fn list_broken_heads(host: &TestHost) -> Vec<Value> {
    let status = run_cli(host, "status").json();
    let all = status["conditions"].as_array().into_iter().flatten();
    let broken = all.filter(|condition| condition["kind"] == "checkpoint_broken");
    broken
        .map(|condition| condition["subject"].clone())
        .collect()
}

/// Leaves `running` and `stopped` with a broken head. Returns the description of their files.
fn break_checkpoints(host: &TestHost) -> String {
    for name in ["running", "stopped"] {
        run_cli(host, &format!("sandbox create {name} small --ignore *.tmp")).json();
        host.exec(name, PREPARE);
        host.exec(
            name,
            &format!("{IGNORABLE}; echo {name} >> /w/out/large.tmp"),
        );
    }
    run_cli(host, "gc run").json();
    for name in ["running", "stopped"] {
        host.exec(name, WORK);
    }
    start_counter(host, "running");
    let files = stdout_of(&host.exec("stopped", DESCRIBE));
    run_cli(host, "sandbox rm stopped").json();
    assert_eq!(run_cli(host, "restore stopped").code, EXIT_CORRUPTION);
    files
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn checkpoints_that_lack_chunks_heal_after_the_upgrade() {
    let mut host = TestHost::of_release(&Release::find(THIRD));
    let files = break_checkpoints(&host);
    let count = ask_counter(&host, "running").unwrap();
    host.stop();
    host.use_release(None);
    host.add_option("--retention", "keep-last=1");
    host.start();

    // No command, collection or scrub is needed for that.
    wait_until("only the stopped sandbox is broken", || {
        let turns = run_cli(&host, "turn list running").stdout;
        turns.contains("(healing)") && list_broken_heads(&host) == ["stopped"]
    });
    wait_until("the rule has thinned out the healed sandbox", || {
        run_cli(&host, "checkpoint list running").json()[1].is_null()
    });
    assert_eq!(run_cli(&host, "scrub start --wait").code, EXIT_CORRUPTION);
    assert_ne!(run_cli(&host, "gc run").json()["missing"], 0);
    host.kill_and_restore("running");
    assert_eq!(ask_counter(&host, "running"), Some(count + 1));
    assert_eq!(stdout_of(&host.exec("running", DESCRIBE)), files);
    let location = tempfile::tempdir().unwrap();
    let back_up = || {
        let line = format!("backup create --location {}", location.path().display());
        let made: Value = serde_json::from_str(&run_cli(&host, &line).stdout).unwrap();
        made["backup"]["sandboxes"].clone()
    };
    assert_eq!(back_up(), 1);

    run_cli(&host, "retention set --clear").json();
    let refused = run_cli(&host, "restore stopped");
    assert!(refused.stderr.contains("--salvage"), "{refused:?}");
    let restored = run_cli(&host, "restore stopped --salvage").json();
    let lost = json!([{"path": "/w/out/large.tmp"}, {"path": "/w/src/", "replaced_from": 2}]);
    assert_eq!(restored["salvaged"]["lost"], lost);
    assert_eq!(stdout_of(&host.exec("stopped", DESCRIBE)), files);
    assert_eq!(back_up(), 2);

    let remedy = || host.wait_for_condition("history_broken").remedy;
    wait_until("the older checkpoint is named", || {
        remedy().contains("checkpoint rm stopped @4`")
    });
    run_cli(&host, "checkpoint rm stopped @4").json();
    host.wait_for_end_of_condition("history_broken");
    assert_eq!(run_cli(&host, "gc run").json()["missing"], 0);
    run_cli(&host, "scrub start --wait").json();
}
