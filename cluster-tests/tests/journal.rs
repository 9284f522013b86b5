//! The journal of commands: a repeated key returns the recorded result, but only to the same
//! command.

mod durability;

use std::process::{Child, Stdio};

use serde_json::Value;
use tidepool_cluster_tests::output::{EXIT_CONFLICT, id_of, stdout_of};
use tidepool_cluster_tests::{CommandOutput, TestHost, wait_until};

fn exec_args<'a>(key: &'a str, script: &'a str) -> [&'a str; 8] {
    ["exec", "a", "--key", key, "--", "sh", "-c", script]
}

/// Runs a script in sandbox `a` and returns the document of its result.
fn run(host: &TestHost, key: &str, script: &str) -> Value {
    host.cli(exec_args(key, script)).json()
}

fn assert_refused(output: &CommandOutput, key: &str) {
    assert_eq!(output.code, EXIT_CONFLICT, "{output:?}");
    let message = format!("key {key} belongs to another command");
    assert!(output.stderr.contains(&message), "{output:?}");
}

/// Starts a command and waits until the sandbox has a process besides init and its parent.
fn start(host: &TestHost, id: &str, key: &str, script: &str) -> Child {
    let mut command = host.command(exec_args(key, script));
    let child = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn();
    let child = child.expect("the command line runs");
    wait_until("the command runs", || host.processes(id).len() > 2);
    child
}

/// Waits until the test creates a file.
const WAIT: &str = "until test -e /root/go; do sleep 0.02; done;";

#[test]
fn repeated_key_returns_a_large_output_completely() {
    const LEN: usize = 20 << 20;
    let mut host = TestHost::new();
    host.create("a");
    // Random output would reveal a second run.
    let script = format!("head -c {LEN} /dev/urandom; echo end >&2; exit 0");
    let first = run(&host, "k", &script);
    let output = first["stdout_base64"].as_str().expect("its output");
    assert_eq!(output.len(), LEN.div_ceil(3) * 4);
    let same = |again: Value| {
        assert_eq!(
            (&again["replayed"], &again["truncated"]),
            (&true.into(), &Value::Null)
        );
        assert!(
            again["stdout_base64"] == first["stdout_base64"],
            "stdout differs"
        );
        assert_eq!(again["stderr_base64"], first["stderr_base64"]);
    };
    same(run(&host, "k", &script));
    host.kill();
    host.start();
    same(run(&host, "k", &script));
}

#[test]
fn key_of_a_running_command_with_another_command_is_refused() {
    let mut host = TestHost::new();
    let created = host.create("a");
    let id = &id_of(&created);
    let script = format!("{WAIT} echo ran >> /root/runs; cat /root/runs");
    let child = start(&host, id, "k", &script);
    assert_refused(&host.cli(exec_args("k", "echo two")), "k");
    // The daemon dies, the command keeps running.
    host.kill();
    child.wait_with_output().expect("it ends");
    host.start();
    assert_refused(&host.cli(exec_args("k", "echo two")), "k");
    host.touch_inside(id, "/root/go");
    assert_eq!(stdout_of(&run(&host, "k", &script)), "ran\n");
    assert_refused(&host.cli(exec_args("k", "echo two")), "k");
}

#[test]
fn output_written_while_the_daemon_is_down_is_truncated() {
    let mut host = TestHost::new();
    let created = host.create("a");
    let id = &id_of(&created);
    let script = format!("{WAIT} head -c 5000000 /dev/urandom");
    let child = start(&host, id, "k", &script);
    host.kill();
    child.wait_with_output().expect("it ends");
    host.touch_inside(id, "/root/go");
    // Only init is left then.
    wait_until("the command ends", || host.processes(id).len() == 1);
    host.start();
    let (first, again) = (run(&host, "k", &script), run(&host, "k", &script));
    for answer in [&first, &again] {
        assert_eq!(
            (&answer["truncated"], &answer["status"]["code"]),
            (&true.into(), &0.into())
        );
    }
    assert_eq!(again["replayed"], true);
    assert!(
        first["stdout_base64"] == again["stdout_base64"],
        "stdout differs"
    );
}

#[test]
fn output_larger_than_the_disk_is_truncated_and_committed() {
    let host = TestHost::with_disk(700);
    host.create("a");
    let first = run(&host, "k", "head -c 600000000 /dev/urandom");
    let again = run(&host, "k", "head -c 600000000 /dev/urandom");
    assert_eq!(
        (&first["truncated"], &again["truncated"]),
        (&true.into(), &true.into())
    );
    assert_eq!(again["replayed"], true);
}
