//! Several commands at once in one sandbox, and long ones that go on after a restore.

use std::process::{Child, Stdio};

use serde_json::Value;
use tidepool_cluster_tests::clients::ChildGuard;
use tidepool_cluster_tests::output::{id_of, stdout_of};
use tidepool_cluster_tests::{SharedHost, TestHost, wait_until};

/// Starts a command in sandbox `a` without waiting for it.
fn start(host: &TestHost, key: &str, script: &str) -> Child {
    let mut command = host.command(["exec", "a", "--key", key, "--", "sh", "-c", script]);
    let command = command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command.spawn().expect("the command line runs")
}

fn read_result(command: Child) -> Value {
    let out = command.wait_with_output().expect("it ends");
    serde_json::from_slice(&out.stdout).unwrap_or_else(|e| panic!("{e}: {out:?}"))
}

#[test]
fn server_and_other_commands_run_side_by_side() {
    let host = TestHost::new();
    let id = id_of(&host.create("a"));
    let server = start(
        &host,
        "server",
        "cd /root && exec python3 -m http.server 80",
    );
    let fetch = "import urllib.request as u; print(u.urlopen('http://127.0.0.1/log').read())";
    let fetch = format!("until python3 -c \"{fetch}\" 2>/dev/null; do sleep 0.1; done");
    let fetched = start(&host, "fetch", &fetch);
    // This command starts last, but `fetch` cannot end before it has written the file.
    host.exec("a", "echo one > /root/log");
    assert_eq!(stdout_of(&read_result(fetched)), "b'one\\n'\n");

    // The server is in the checkpoint of the other commands, and its caller may come back.
    host.kill_sandbox(&id);
    drop(server.wait_with_output());
    host.wait_until_dead("a");
    host.cli(["restore", "a"]).json();
    let again = host.exec("a", &fetch);
    assert_eq!(stdout_of(&again), "b'one\\n'\n");
    let server = start(
        &host,
        "server",
        "cd /root && exec python3 -m http.server 80",
    );
    wait_until("it is followed again", || {
        let listed = host.cli(["command", "list", "a"]).json();
        listed[0]["state"] == "running"
    });
    host.cli(["command", "kill", "a", "server"]).json();
    let ended = read_result(server);
    assert_eq!(ended["status"]["signal"], 15, "{ended}");
}

#[test]
fn turns_of_many_commands_follow_one_another() {
    let host = SharedHost::borrow();
    host.create("a");
    let started: Vec<Child> = (0..8)
        .map(|n| {
            start(
                &host,
                &format!("k{n}"),
                &format!("echo {n} >> /root/log; echo {n}"),
            )
        })
        .collect();
    let mut turns: Vec<u64> = Vec::new();
    for (n, command) in started.into_iter().enumerate() {
        let ended = read_result(command);
        assert_eq!(stdout_of(&ended), format!("{n}\n"));
        turns.push(ended["turn"]["turn"].as_u64().expect("a turn"));
    }
    turns.sort_unstable();
    // Turn 1 is the creation of the sandbox.
    assert_eq!(turns, (2..10).collect::<Vec<u64>>());
    host.kill_and_restore("a");
    assert_eq!(
        stdout_of(&host.exec("a", "sort /root/log")),
        "0\n1\n2\n3\n4\n5\n6\n7\n"
    );
}

#[test]
fn long_command_goes_on_from_its_last_checkpoint() {
    let host = SharedHost::borrow();
    let id = id_of(&host.create("a"));
    let script = "echo begun | tee -a /root/log; until [ -e /root/end ]; do sleep 0.1; done";
    let exec = [
        "exec",
        "a",
        "--key=k",
        "--checkpoint-every=500ms",
        "--",
        "sh",
        "-c",
        script,
    ];
    let client = host.command(exec).stdout(Stdio::piped()).spawn();
    wait_until("there is a checkpoint", || {
        host.cli(["sandbox", "show", "a"]).json()["turn"].as_u64() > Some(2)
    });
    host.kill_sandbox(&id);
    drop(client.expect("it runs").wait_with_output());
    host.cli(["restore", "--force", "a"]).json();

    // The long command ends without a caller. Another command's checkpoint must keep its result.
    let ended = host.exec(
        "a",
        "touch /root/end; while pgrep -f 'unti[l]'; do sleep 0.1; done; cat /root/log",
    );
    assert!(stdout_of(&ended).ends_with("begun\n"), "{ended}");
    host.kill_and_restore("a");
    assert_eq!(stdout_of(&host.cli(exec).json()), "begun\n");
    assert_eq!(stdout_of(&host.exec("a", "cat /root/log")), "begun\n");
}

#[test]
fn restored_command_without_a_caller_gets_checkpoints() {
    let host = SharedHost::borrow();
    host.create("a");
    let client = start(&host, "k", "touch /begun; sleep 1000");
    let saved = host.exec("a", "until [ -e /begun ]; do sleep 0.1; done");
    drop(ChildGuard(client));
    host.kill_and_restore("a");
    wait_until("there is an interval checkpoint", || {
        let turns = host.cli(["turn", "list", "a"]).json();
        let is_new = |turn: &&Value| turn["turn"].as_u64() > saved["turn"]["turn"].as_u64();
        let mut new = turns.as_array().expect("a list").iter().filter(is_new);
        new.any(|turn| turn["command"] == "(interval)")
    });
}
