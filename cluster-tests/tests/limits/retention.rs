//! Retention as an operator uses it on a host: on a small disk, and on single checkpoints.

use serde_json::{Value, json};
use tidepool_cluster_tests::output::{EXIT_INVALID, EXIT_NOT_FOUND, stdout_of, verdict_of};
use tidepool_cluster_tests::{CommandOutput, TestHost, wait_until};

fn run_cli(host: &TestHost, line: &str) -> CommandOutput {
    host.cli(line.split(' '))
}

fn list_checkpoint_turns(host: &TestHost, sandbox: &str) -> Vec<Value> {
    let all = host.cli(["checkpoint", "list", sandbox]).json();
    let all = all.as_array().unwrap().iter();
    all.map(|checkpoint| checkpoint["turn"].clone()).collect()
}

#[test]
fn full_disk_is_announced_and_an_automatic_rule_keeps_turns_going() {
    let host = TestHost::with_disk(700);
    host.create("writer");
    run_cli(&host, "retention set --keep-last 2").json();
    let rewrite = "head -c 20M /dev/urandom > /root/blob && sha1sum /root/blob > /root/sum";
    let read_warnings = || run_cli(&host, "status").json()["conditions"].to_string();
    assert!(read_warnings().contains("without --auto"));
    host.wait_for_condition("retention_manual");
    let mut turns = 0;
    while !read_warnings().contains("is nearly full") {
        host.exec("writer", rewrite);
        turns += 1;
        if read_warnings().contains("will be full") {
            break;
        }
    }
    assert_eq!(list_checkpoint_turns(&host, "writer").len(), turns + 1);

    run_cli(&host, "retention set --keep-last 2 --auto").json();
    // More than the disk has left.
    for _ in 0..25 {
        host.exec("writer", rewrite);
    }
    wait_until("two checkpoints are left", || {
        list_checkpoint_turns(&host, "writer").len() == 2
    });
    assert!(!read_warnings().contains("without --auto"));
    host.kill_and_restore("writer");
    host.exec("writer", "sha1sum -c /root/sum");
}

#[test]
fn checkpoints_are_removed_and_kept_by_turn_and_a_bare_rule_is_refused() {
    let host = TestHost::new();
    host.create("web");
    // Turns 2 to 5. Turn 4 makes no checkpoint.
    for script in [
        "echo 2 > /root/f",
        "echo 3 > /root/f",
        "true",
        "echo 5 > /root/f",
    ] {
        host.exec("web", script);
    }
    run_cli(&host, "retention set --keep-last 10").json();
    for line in [
        "retention set",
        "retention set --auto",
        "retention set --sandbox web",
        "retention set --keep-last 1 --expire-turns 1d",
        "checkpoint rm web @2 @5",
    ] {
        assert_eq!(run_cli(&host, line).code, EXIT_INVALID, "{line}");
    }
    assert_eq!(run_cli(&host, "retention show").json()["version"], 1);
    assert_eq!(
        run_cli(&host, "checkpoint rm web @2 @9").code,
        EXIT_NOT_FOUND
    );
    run_cli(&host, "retention keep web @4").json();
    let refused = run_cli(&host, "checkpoint rm web @3");
    assert!(refused.stderr.contains("marked as kept"), "{refused:?}");
    run_cli(&host, "checkpoint rm web @1 --dry-run").json();
    assert_eq!(run_cli(&host, "checkpoint rm web @2").json()[0]["turn"], 2);
    assert_eq!(
        list_checkpoint_turns(&host, "web"),
        [1, 3, 5].map(|n| json!(n))
    );
    run_cli(&host, "gc run").json();
    run_cli(&host, "rollback web --to @3").json();
    assert_eq!(stdout_of(&host.exec("web", "cat /root/f")), "3\n");
}

#[test]
fn paused_and_removed_sandboxes_expire_and_an_idle_one_stays() {
    let options = [
        "--retention",
        "expire-stopped=1s",
        "--stop-paused-after",
        "1s",
    ];
    let host = TestHost::with_options(options.map(Into::into));
    for name in ["idle", "paused", "removed"] {
        host.create(name);
    }
    run_cli(&host, "sandbox pause paused").json();
    run_cli(&host, "sandbox rm removed").json();
    let list = || run_cli(&host, "sandbox list").json();
    wait_until("two sandboxes expire", || {
        list().as_array().unwrap().len() == 1
    });
    assert_eq!(list()[0]["name"], "idle");
    host.create("removed");
    for name in ["idle", "removed"] {
        host.exec(name, "true");
    }
}

#[test]
fn ignorable_changes_reach_the_next_checkpoint_after_a_collection() {
    let host = TestHost::new();
    run_cli(
        &host,
        "sandbox create web small --ignore __pycache__/ --ignore /a/*/f",
    )
    .json();
    let prepare = "mkdir -p /a/touched /a/rewritten /a/__pycache__ /b && \
        seq 2000 > /a/touched/f && seq 3000 > /a/rewritten/f";
    host.exec("web", prepare);
    let describe = "find /a /b -type f | sort | xargs sha1sum";
    for (change, work) in [
        ("touch /a/touched/f", "echo 1 > /b/f"),
        ("seq 3000 > /a/rewritten/f", "echo 2 > /b/f"),
        ("seq 400000 > /a/__pycache__/m.pyc", "echo 3 > /b/f"),
        ("touch /a/touched/f", "sleep 1000 > /dev/null 2>&1 &"),
    ] {
        // The second change builds on the index of the first.
        for script in [change, "echo more >> /a/__pycache__/n.pyc", "true"] {
            assert_eq!(verdict_of(&host.exec("web", script)), "clean", "{script}");
        }
        assert_ne!(run_cli(&host, "gc run").json()["swept"], 0);
        host.exec("web", work);
        let before = stdout_of(&host.exec("web", describe));
        assert_eq!(run_cli(&host, "gc run").json()["missing"], 0);
        host.kill_and_restore("web");
        assert_eq!(stdout_of(&host.exec("web", describe)), before, "{change}");
    }
}
