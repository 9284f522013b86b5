//! Files outlive processes that cannot be restored.

use std::process::Stdio;

use serde_json::Value;
use tidepool_cluster_tests::counter::{ask_counter, start_counter};
use tidepool_cluster_tests::output::{EXIT_UNAVAILABLE, id_of, stdout_of};
use tidepool_cluster_tests::{CommandOutput, SharedHost, TestHost, wait_until};

#[test]
fn failed_restore_of_processes_offers_the_files_and_the_checkpoint_stays_whole() {
    let mut host = TestHost::new();
    host.create("a");
    host.exec("a", "echo kept > /root/note");
    start_counter(&host, "a");
    host.cli(["sandbox", "rm", "a"]).json();
    let whole = host.cli(["sandbox", "show", "a"]).json()["checkpoint"].clone();
    host.stop();
    host.criu = Some("/nonexistent/criu".into());
    host.start();
    for args in [&["fork", "a", "b"][..], &["restore", "a"]] {
        let refused = host.cli(args);
        assert_eq!(refused.code, EXIT_UNAVAILABLE, "{refused:?}");
        assert!(refused.stderr.contains("--files-only"), "{refused:?}");
        let restored = host.cli([args, &["--files-only"]].concat());
        assert_eq!(restored.json()["processes_restored"], 0);
        assert!(
            restored.stderr.contains("not its processes"),
            "{restored:?}"
        );
        let name = args.last().unwrap();
        // The newest checkpoint is now one that this host can restore.
        host.cli(["restore", "--force", name]).json();
        assert_eq!(stdout_of(&host.exec(name, "cat /root/note")), "kept\n");
        assert_eq!(ask_counter(&host, name), None);
    }
    host.stop();
    host.criu = None;
    host.start();
    host.cli(["rollback", "a", "--to", whole.as_str().unwrap()])
        .json();
    assert_eq!(ask_counter(&host, "a"), Some(2));
}

#[test]
fn command_that_is_lost_with_its_processes_does_not_run_again() {
    let host = SharedHost::borrow();
    let id = id_of(&host.create("a"));
    let script = "echo began >> /root/log; exec sleep infinity";
    let args = ["exec", "a", "--key=long", "--", "sh", "-c", script];
    let client = host
        .command(args)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn();
    wait_until("it runs", || host.upper_dir(&id).join("root/log").exists());
    host.exec("a", "until test -s /root/log; do sleep 0.01; done");
    host.kill_sandbox(&id);
    drop(CommandOutput::wait_for(client.unwrap()));
    host.wait_until_dead("a");
    host.cli(["restore", "a", "--files-only"]).json();
    let again = host.cli(args);
    assert_eq!(again.code, 128 + 9, "{again:?}");
    let again: Value = serde_json::from_str(&again.stdout).unwrap();
    assert_eq!(again["replayed"], true, "{again}");
    assert_eq!(again["turn"]["masked"], true, "{again}");
    assert_eq!(stdout_of(&host.exec("a", "cat /root/log")), "began\n");
}
