//! Named volumes: their writer's life here, their places in `mounts`, their own API in `files`, and
//! collections and backups in `store`. The chaos test has moves, failovers and crashes.

mod files;
mod mounts;
mod store;

use std::io::Write;
use std::process::Stdio;

use serde_json::{Value, json};
use tidepool_cluster_tests::output::{
    EXIT_CONFLICT, EXIT_NOT_FOUND, assert_script_failed, exit_code_of, id_of, stdout_of,
};
use tidepool_cluster_tests::{CommandOutput, TestHost};

/// Serves the number of its rows, and holds each kind of thing open in the volume.
const SERVER: &str = r#"cd /srv/a/data; python3 -c '
import mmap, os, socket, sqlite3
server = socket.socket(socket.AF_UNIX)
server.bind("/srv/a/data/socket"); server.listen()
if os.fork(): os._exit(0)
db = sqlite3.connect("db", isolation_level=None)
db.execute("pragma journal_mode=wal"); db.execute("create table t (x)")
gone = open("gone", "w+b", 0); gone.write(b"unlinked"); os.remove("gone")
page = mmap.mmap(gone.fileno(), 0)
while True:
    with server.accept()[0] as peer:
        db.execute("insert into t values (1)")
        rows = db.execute("select count(*) from t").fetchone()[0]
        peer.sendall(b"%d %s" % (rows, page[:]))' >/dev/null 2>&1"#;
const ASK: &str = r#"python3 -c '
import socket
peer = socket.socket(socket.AF_UNIX); peer.connect("/srv/a/data/socket")
print(peer.recv(99).decode(), end="")'"#;
const RENAME: &str = r#"python3 -c '
import os
for path in ["/srv", "/srv/a", "/srv/a/data"]:
    try: os.rename(path, "/moved")
    except OSError: print("stays")'"#;

/// Runs `tidepool LINE`, split at spaces, which must succeed.
#[track_caller]
fn run(host: &TestHost, line: &str) -> Value {
    host.cli(line.split(' ')).json()
}

#[track_caller]
fn assert_refused(host: &TestHost, line: &str, code: i32, reason: &str) {
    host.cli(line.split(' ')).assert_refused(code, reason);
}

/// Runs a script whose every command must succeed, and returns its output.
#[track_caller]
fn run_inside(host: &TestHost, sandbox: &str, script: &str) -> String {
    stdout_of(&host.exec(sandbox, &format!("exec 2>&1; set -e; {script}")))
}

#[track_caller]
fn read_file(host: &TestHost, volume: &str, path: &str) -> String {
    let output = host.cli(["volume", "read", volume, path]);
    assert_eq!(output.code, 0, "{output:?}");
    output.stdout
}

fn write_file(host: &TestHost, volume: &str, path: &str, content: &str) -> CommandOutput {
    let mut command = host.command(["volume", "write", volume, path]);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.stdin(Stdio::piped()).spawn().unwrap();
    // A refusal may come before the end of the input.
    let _ = child.stdin.take().unwrap().write_all(content.as_bytes());
    CommandOutput::wait_for(child)
}

fn check_processes_survive(host: &TestHost) {
    run_inside(host, "agent", SERVER);
    assert_eq!(run_inside(host, "agent", ASK), "1 unlinked");
    let restored = host.kill_and_restore("agent");
    assert_eq!(restored["processes_lost"], Value::Null);
    assert_eq!(run_inside(host, "agent", ASK), "2 unlinked");
    run(host, "sandbox sleep agent");
    assert_eq!(read_file(host, "data", "note"), "one\n");
    assert!(run(host, "sandbox show agent")["asleep_since_ms"].is_u64());
    assert_eq!(run_inside(host, "agent", ASK), "3 unlinked");
}

fn check_reader_keeps_its_version(host: &TestHost) {
    let create = "sandbox create verifier small --volume data:/in";
    assert_refused(host, create, EXIT_CONFLICT, "agent is the writer");
    run(host, &format!("{create}:ro"));
    run_inside(host, "agent", "echo two > /srv/a/data/note");
    assert_eq!(read_file(host, "data", "note"), "two\n");
    host.kill_and_restore("verifier");
    assert_eq!(run_inside(host, "verifier", "cat /in/note"), "one\n");
    let writes = "touch /in/new || rm /in/note || mv /in /out || chmod 0 /in || ln /in/note /note";
    let refused = host.try_exec("verifier", writes);
    assert_eq!(exit_code_of(&refused), Some(1));
    assert_script_failed(&refused, "Read-only file system");
}

fn check_fork_has_a_copy(host: &TestHost) {
    run(host, "fork agent twin");
    let expected = json!([{"name": "data", "path": "/srv/a/data", "access": "copy"}]);
    assert_eq!(run(host, "sandbox show twin")["volumes"], expected);
    assert_eq!(run_inside(host, "twin", ASK), "4 unlinked");
    run_inside(host, "twin", "echo twin > /srv/a/data/note");
    run(host, "sandbox rm --forget twin");
    assert_eq!(read_file(host, "data", "note"), "two\n");
    assert_eq!(run(host, "volume show data")["writer"]["sandbox"], "agent");
}

#[test]
fn volume_follows_the_turns_of_its_writer_and_outlives_it() {
    let host = TestHost::new();
    run(&host, "volume create data");
    let create = "sandbox create agent small --ignore *.log --volume data:/srv/a/data";
    let id = id_of(&run(&host, create));
    let first = host.exec("agent", "echo one > /srv/a/data/note");
    run_inside(&host, "agent", "echo kept > /srv/a/data/run.log");
    assert_eq!(read_file(&host, "data", "run.log"), "kept\n");
    assert_eq!(run_inside(&host, "agent", RENAME), "stays\n".repeat(3));

    host.touch_inside(&id, "/srv/a/data/uncommitted");
    assert_refused(
        &host,
        "volume ls data uncommitted",
        EXIT_NOT_FOUND,
        "uncommitted",
    );
    check_processes_survive(&host);
    check_reader_keeps_its_version(&host);
    check_fork_has_a_copy(&host);

    let first = &first["turn"]["turn"];
    run(&host, &format!("rollback agent --to @{first}"));
    assert_eq!(read_file(&host, "data", "note"), "one\n");
    host.touch_inside(&id, "/srv/a/data/last");
    assert_refused(&host, "volume rm data", EXIT_CONFLICT, "--force");
    run(&host, "sandbox rm --forget agent");
    let shown = run(&host, "volume show data");
    assert_eq!(json!([shown["writer"], shown["files"]]), json!([null, 2]));

    run(&host, "sandbox create next small --volume data:/d");
    assert_eq!(run_inside(&host, "next", "ls /d"), "last\nnote\n");
    run(&host, "volume rm data --force");
    run(&host, "volume create data");
    let shown = run(&host, "sandbox show next");
    assert_eq!(shown["volumes"][0]["access"], "copy");
    run(&host, "sandbox rm --forget next");
    assert_eq!(run(&host, "volume ls data"), json!([]));
    assert_eq!(run_inside(&host, "verifier", "cat /in/note"), "one\n");
}
