//! A fork's file changes come back into the sandbox that it was forked from.

use serde_json::{Value, json};
use tidepool_cluster_tests::output::{EXIT_CONFLICT, EXIT_INVALID, stdout_of};
use tidepool_cluster_tests::{SharedHost, TestHost};

use crate::incidents::list_incidents;

/// Runs a script that has to succeed, and returns what it prints.
fn run(host: &TestHost, sandbox: &str, script: &str) -> String {
    let turn = host.exec(sandbox, &format!("set -e; cd /srv; {script}"));
    stdout_of(&turn)
}

/// Merges `fork` into `web`. Returns the exit code and the document.
fn merge(host: &TestHost, options: &[&str]) -> (i32, Value) {
    let command = ["checkpoint", "merge", "fork", "--into", "web"];
    let output = host.cli(command.iter().chain(options));
    let document = serde_json::from_str(&output.stdout);
    let document = document.unwrap_or_else(|e| panic!("{e}: {output:?}\n{}", host.log()));
    (output.code, document)
}

fn paths_of(list: &Value) -> Vec<&str> {
    let list = list.as_array().expect("a list");
    let paths = list.iter().map(|entry| entry["path"].as_str());
    paths.map(|path| path.expect("a path")).collect()
}

#[test]
fn changes_of_a_fork_are_merged_into_the_running_sandbox() {
    // Checks the merged files. `sleep` keeps the replaced `held` open, so it still reads "1".
    const MERGED: &str = "grep -qx fork theirs; grep -qx fork held; grep -qx mine own both
        test ! -e /etc/debian_version; grep -qx added /etc/issue; test ! -e gone
        test $(stat -c %u:%g:%a new/file) = 1000:7:640; test new/file -ef new/link
        test $(readlink new/etc) = /etc; grep -qx 1 /proc/$(pgrep -x sleep)/fd/3";
    let host = SharedHost::borrow();
    host.create("web");
    run(
        &host,
        "web",
        "mkdir gone; for f in both theirs held gone/f; do echo 1 > $f; done
         (exec sleep 1000 3<held >/dev/null 2>&1) &
         while ! pgrep -x sleep; do :; done",
    );
    host.cli(["fork", "web", "fork"]).json();
    run(
        &host,
        "fork",
        "for f in both theirs held; do echo fork > $f; done
         rm -r gone /etc/debian_version; echo added >> /etc/issue; mkdir new; echo x > new/file
         chown 1000:7 new/file; chmod 640 new/file; ln new/file new/link; ln -s /etc new/etc",
    );
    run(&host, "web", "echo mine > both; echo mine > own");
    let process = run(&host, "web", "pgrep -x sleep");

    for options in [&["--dry-run"][..], &[]] {
        let (code, found) = merge(&host, options);
        assert_eq!(
            (code, &found["turn"]),
            (EXIT_CONFLICT, &Value::Null),
            "{found}"
        );
        assert_eq!(paths_of(&found["conflicts"]), ["srv/both"]);
        let changes = [
            "etc/debian_version",
            "etc/issue",
            "srv/gone",
            "srv/held",
            "srv/new",
            "srv/new/etc",
            "srv/new/file",
            "srv/new/link",
            "srv/theirs",
        ];
        assert_eq!(paths_of(&found["paths"]), changes, "{found}");
        run(
            &host,
            "web",
            "grep -qx 1 theirs; test -e gone/f -a ! -e new",
        );
    }

    let (code, merged) = merge(&host, &["--ours", "--key", "k"]);
    assert_eq!((code, &merged["turn"]["key"]), (0, &json!("k")), "{merged}");
    run(&host, "web", MERGED);
    assert_eq!(run(&host, "web", "pgrep -x sleep"), process);
    let (_, mut repeated) = merge(&host, &["--ours", "--key", "k"]);
    assert_eq!(list_incidents(&repeated["turn"]), ["replay"]);
    repeated["turn"]
        .as_object_mut()
        .unwrap()
        .remove("incidents");
    assert_eq!(repeated["turn"], merged["turn"]);
    let (code, again) = merge(&host, &["--ours"]);
    assert_eq!(
        (code, &again["paths"], &again["turn"]),
        (0, &json!([]), &Value::Null)
    );

    host.kill_and_restore("web");
    run(&host, "web", MERGED);
    assert_eq!(run(&host, "web", "pgrep -x sleep"), process);

    let turn = merged["turn"]["turn"].as_u64().expect("a number");
    let before = format!("@{}", turn - 1);
    host.cli(["rollback", "web", "--to", &before]).json();
    run(
        &host,
        "web",
        "grep -qx 1 theirs; grep -qx mine own; test -e gone/f -a ! -e new",
    );
}

#[test]
fn sandboxes_without_a_common_checkpoint_are_not_merged() {
    let host = SharedHost::borrow();
    host.create("web");
    host.create("fork");
    let refused = host.cli(["checkpoint", "merge", "fork", "--into", "web"]);
    assert_eq!(refused.code, EXIT_INVALID, "{refused:?}");
    assert!(
        refused.stderr.contains("no checkpoint in common"),
        "{refused:?}"
    );
}

#[test]
fn merge_keeps_sockets_and_fifos_and_takes_a_fork_whose_processes_cannot_be_saved() {
    const SERVE: &str = r#"python3 -c '
import socket
server = socket.socket(socket.AF_UNIX); server.bind("sock"); server.listen(); open("up", "w")
while True: server.accept()[0].close()' >/dev/null 2>&1 &
until [ -e up ]; do sleep 0.02; done; mkfifo fifo; stat -c %i fifo"#;
    const TRACE: &str = r#"(python3 -c '
import ctypes, time
ctypes.CDLL(None).ptrace(0, 0, 0, 0); open("traced", "w"); time.sleep(1000)'; true) >/dev/null 2>&1 &
until [ -e traced ]; do sleep 0.02; done; touch -d 2020-01-01 sock fifo"#;
    const CONNECT: &str = r#"python3 -c '
import socket; socket.socket(socket.AF_UNIX).connect("sock")'; stat -c %i fifo"#;
    let host = SharedHost::borrow();
    host.create("web");
    let inode = run(&host, "web", SERVE);
    host.cli(["fork", "web", "fork"]).json();
    run(&host, "fork", TRACE);
    let (code, merged) = merge(&host, &[]);
    assert_eq!(code, 0, "{merged}");
    let mut paths = paths_of(&merged["paths"]);
    paths.retain(|path| path.starts_with("srv/"));
    assert_eq!(paths, ["srv/traced"]);
    assert_eq!(run(&host, "web", CONNECT), inode);

    run(&host, "fork", "chmod 600 sock");
    let (code, refused) = merge(&host, &[]);
    assert_eq!(code, EXIT_CONFLICT, "{refused}");
}
