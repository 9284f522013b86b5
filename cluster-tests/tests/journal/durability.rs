//! Sandboxes whose results return before their checkpoint, and deaths in between.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use serde_json::Value;
use tempfile::TempDir;
use tidepool_cluster_tests::output::{EXIT_NOT_FOUND, EXIT_UNAVAILABLE, id_of, stdout_of};
use tidepool_cluster_tests::{Fleet, SharedHost, TestHost, wait_until};

use crate::incidents::list_incidents;

use super::run;

/// Holds a checkpoint back while the test wants that.
const INSTALL_HOOK: &str = "mkdir -p /etc/tidepool; cd /etc/tidepool
    printf '%s\\n' '#!/bin/sh' 'while test -e /mnt/hold; do echo >/mnt/held; sleep 0.02; done' \\
        >before-checkpoint
    chmod +x before-checkpoint";
/// Counts its runs outside and inside of the sandbox, and prints the count inside.
const SAME: &str = "echo >>/mnt/runs; echo >>/root/runs; wc -l </root/runs";
/// The same, but prints the count outside, which a restore does not take back.
const DIFFERENT: &str = "echo >>/mnt/runs; echo >>/root/runs; wc -l </mnt/runs";
const COUNT_INSIDE: &str = "cat /root/runs | wc -l";

/// The sandbox `a`, and a host directory that it has at `/mnt`.
struct Journaled {
    id: String,
    outside: TempDir,
}

impl Journaled {
    fn create(host: &TestHost) -> Self {
        let outside = tempfile::tempdir().unwrap();
        for name in ["runs", "held"] {
            let path = outside.path().join(name);
            fs::write(&path, "").unwrap();
            fs::set_permissions(path, fs::Permissions::from_mode(0o666)).unwrap();
        }
        fs::set_permissions(outside.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let mount = format!("--mount={}:/mnt", outside.path().display());
        let create = ["sandbox", "create", "a", "--image", "small", &mount];
        let created = host.cli([&create[..], &["--durability", "journaled"]].concat());
        let id = id_of(&created.json());
        host.exec("a", INSTALL_HOOK);
        Self { id, outside }
    }

    /// Runs a command, and returns its result while its checkpoint is held back.
    fn run_unsaved(&self, host: &TestHost, key: &str, script: &str) -> Value {
        // This waits for the checkpoint of the command before.
        host.cli(["checkpoint", "show", "a", "@1"]).json();
        let held = self.outside.path().join("held");
        fs::write(&held, "").unwrap();
        fs::write(self.outside.path().join("hold"), "").unwrap();
        let result = run(host, key, script);
        assert_eq!(result["turn"]["checkpoint_follows"], true, "{result}");
        wait_until("the checkpoint is held back", || {
            !fs::read(&held).unwrap().is_empty()
        });
        result
    }

    fn release(&self) {
        fs::remove_file(self.outside.path().join("hold")).unwrap();
    }

    fn kill(&self, host: &TestHost) {
        host.kill_sandbox(&self.id);
        self.release();
        host.wait_until_dead("a");
    }

    fn count_runs(&self) -> usize {
        fs::read(self.outside.path().join("runs")).unwrap().len()
    }
}

fn name_turn(result: &Value, offset: i64) -> String {
    format!("@{}", result["turn"]["turn"].as_i64().unwrap() + offset)
}

#[test]
fn result_returns_before_its_checkpoint_and_the_next_command_after_it() {
    let mut host = TestHost::new();
    let sandbox = Journaled::create(&host);
    let first = sandbox.run_unsaved(&host, "first", SAME);
    let shown = host.cli(["sandbox", "show", "a"]).json();
    assert_eq!(shown["turn"], first["turn"]["turn"], "{shown}");
    sandbox.release();
    let second = host.exec("a", SAME);
    assert_eq!(name_turn(&second, 0), name_turn(&first, 2));
    assert_ne!(second["turn"]["checkpoint"], first["turn"]["checkpoint"]);
    let after_first = name_turn(&first, 0);
    host.cli(["rollback", "a", "--to", &after_first]).json();
    assert_eq!(stdout_of(&host.exec("a", COUNT_INSIDE)), "1\n");

    // A daemon that dies in between leaves the effects in the sandbox, and nothing runs again.
    let third = sandbox.run_unsaved(&host, "third", SAME);
    host.kill();
    sandbox.release();
    host.start();
    let counted = host.exec("a", COUNT_INSIDE);
    assert_eq!(name_turn(&counted, 0), name_turn(&third, 2));
    assert_eq!((&*stdout_of(&counted), sandbox.count_runs()), ("2\n", 3));

    // Input cannot be sent twice, and a killed command would end differently.
    let with_input = host.cli(["exec", "a", "-i", "--", "cat"]).json();
    let killed = host.try_exec("a", "kill -9 $$");
    assert_eq!(killed["status"]["signal"], 9, "{killed}");
    host.create("default");
    for result in [with_input, killed, host.exec("default", "true")] {
        assert!(result["turn"]["turn"].is_u64(), "{result}");
        assert!(result["turn"]["checkpoint_follows"].is_null(), "{result}");
    }
}

#[test]
fn restore_runs_an_unsaved_command_again_and_a_rollback_gives_it_up() {
    let host = SharedHost::borrow();
    let sandbox = Journaled::create(&host);
    let first = sandbox.run_unsaved(&host, "first", SAME);
    sandbox.kill(&host);
    let fork = host.cli(["fork", "a", "b"]);
    assert_eq!(fork.code, EXIT_UNAVAILABLE, "{fork:?}");
    let restored = host.cli(["restore", "a"]).json();
    assert!(restored["sandbox"]["diverged"].is_null(), "{restored}");
    assert_eq!(stdout_of(&run(&host, "first", SAME)), stdout_of(&first));
    let counted = host.exec("a", COUNT_INSIDE);
    assert_eq!((&*stdout_of(&counted), sandbox.count_runs()), ("1\n", 2));
    assert!(counted["turn"]["diverged"].is_null(), "{counted}");

    let second = sandbox.run_unsaved(&host, "second", SAME);
    sandbox.kill(&host);
    let to_itself = host.cli(["rollback", "a", "--to", &name_turn(&second, 0)]);
    assert_eq!(to_itself.code, EXIT_NOT_FOUND, "{to_itself:?}");
    let before = name_turn(&second, -1);
    host.cli(["rollback", "a", "--to", &before]).json();
    host.kill_and_restore("a");
    let counted = host.exec("a", COUNT_INSIDE);
    assert_eq!((&*stdout_of(&counted), sandbox.count_runs()), ("1\n", 3));
}

#[test]
fn command_runs_again_after_its_host_died_and_the_next_result_tells_the_difference() {
    let mut fleet = Fleet::new(3);
    let sandbox = Journaled::create(fleet.host(0));
    let first = sandbox.run_unsaved(fleet.host(1), "first", DIFFERENT);
    assert_eq!(stdout_of(&first), "1\n");
    fleet.kill_machine(0);
    sandbox.release();

    let host = fleet.host(1);
    let counted = host.exec("a", COUNT_INSIDE);
    assert_eq!((&*stdout_of(&counted), sandbox.count_runs()), ("1\n", 2));
    let diverged = counted["turn"]["diverged"].as_str().unwrap_or_default();
    assert!(diverged.ends_with("its stdout differs"), "{counted}");
    assert!(list_incidents(&counted["turn"]).contains(&"second_run!".into()));
    let shown = host.cli(["sandbox", "show", "a"]).json();
    assert_eq!(shown["diverged"], diverged);
    assert!(host.exec("a", "true")["turn"]["diverged"].is_null());
    let repeated = run(host, "first", DIFFERENT);
    assert_eq!((&*stdout_of(&repeated), sandbox.count_runs()), ("1\n", 2));
}
