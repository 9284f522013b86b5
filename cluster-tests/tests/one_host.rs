//! The basic features through the command line on one host: verdicts, restores, keys, forks,
//! rollbacks, removal and exit codes.

use std::ffi::OsStr;
use std::process::Stdio;
use std::time::Duration;

use tidepool_cluster_tests::output::{
    EXIT_CONFLICT, EXIT_INVALID, EXIT_NOT_FOUND, EXIT_UNAVAILABLE, assert_script_failed, id_of,
    stdout_of, verdict_of,
};
use tidepool_cluster_tests::{SharedHost, TestHost, rootfs, wait_until};

/// A server that counts its connections in memory and answers with the count.
const COUNTER: &str = r#"
import socket, sys
s = socket.socket(); s.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
s.bind(("127.0.0.1", 9000)); s.listen(8)
n = 0
while True:
    c, _ = s.accept(); n += 1
    c.sendall(str(n).encode()); c.close()
"#;

const ASK: &str = r#"python3 -c 'import socket
s = socket.create_connection(("127.0.0.1", 9000)); print(s.recv(64).decode())'"#;

fn start_counter(host: &TestHost, sandbox: &str) {
    let script = format!(
        "mkdir -p /srv && cat > /srv/counter.py <<'X'\n{COUNTER}X\nsetsid python3 /srv/counter.py </dev/null >/dev/null 2>&1 &\n\
         for i in $(seq 100); do python3 -c 'import socket; socket.create_connection((\"127.0.0.1\", 9000))' 2>/dev/null && exit 0; sleep 0.05; done; exit 1"
    );
    let started = host.exec(sandbox, &script);
    assert_eq!(verdict_of(&started), "full", "{started}");
}

/// Connects to the counter. Returns how many connections it has accepted, this one included.
fn ask_counter(host: &TestHost, sandbox: &str) -> u64 {
    let answer = stdout_of(&host.exec(sandbox, ASK));
    answer.trim().parse().expect("a number")
}

#[test]
fn turn_verdict_matches_the_changes_of_the_turn() {
    let host = TestHost::new();
    host.create("a");
    let files = host.exec("a", "echo hello > /root/f");
    assert_eq!(verdict_of(&files), "files", "{files}");
    let paths = files["turn"]["evidence"]["paths"].to_string();
    assert!(paths.contains("root/f"), "{paths}");

    let clean = host.exec("a", "cat /root/f; ls / > /dev/null");
    assert_eq!(verdict_of(&clean), "clean", "{clean}");
    assert_eq!(stdout_of(&clean), "hello\n");
    assert_eq!(clean["turn"]["checkpoint"], files["turn"]["checkpoint"]);
    let stats = &clean["turn"]["stats"];
    assert_eq!(
        (stats["sent_bytes"].as_u64(), stats["frozen_us"].as_u64()),
        (Some(0), Some(0)),
        "{stats}"
    );
    assert!(
        clean["turn"]["record_bytes"].as_u64() < Some(1024),
        "{clean}"
    );

    // A file created and deleted again is no change.
    let nothing = host.exec("a", "touch /root/x && rm /root/x");
    assert_eq!(verdict_of(&nothing), "clean", "{nothing}");

    // A failed command is a normal turn.
    let failed = host.try_exec("a", "exit 3");
    assert_eq!(failed["status"]["code"], 3);
    assert_eq!(verdict_of(&failed), "clean");

    start_counter(&host, "a");
    let asked = host.exec("a", ASK);
    assert!(
        matches!(verdict_of(&asked), "processes" | "full"),
        "{asked}"
    );
}

#[test]
fn sandbox_is_restored_after_the_loss_of_its_processes_daemon_and_files() {
    let mut host = TestHost::new();
    let id = id_of(&host.create("a"));
    start_counter(&host, "a");
    let before = ask_counter(&host, "a");
    host.exec("a", "echo kept > /root/kept; rm /etc/hostname");

    host.kill();
    host.kill_sandbox(&id);
    host.delete_sandbox_files(&id);
    host.start();
    let shown = host.cli(["sandbox", "show", "a"]).json();
    assert_eq!(shown["state"], "dead", "{shown}");
    let refused = host.cli(["exec", "a", "--", "true"]);
    assert_eq!(refused.code, EXIT_UNAVAILABLE, "{refused:?}");

    let restored = host.cli(["restore", "a"]).json();
    assert_eq!(restored["sandbox"]["epoch"], 2);
    let after = ask_counter(&host, "a");
    assert_eq!(after, before + 1, "the counter in memory was restored");
    let kept = host.exec("a", "cat /root/kept; test ! -e /etc/hostname && echo gone");
    assert_eq!(stdout_of(&kept), "kept\ngone\n");
}

#[test]
fn restarted_daemon_adopts_running_sandboxes() {
    let mut host = TestHost::new();
    let id = id_of(&host.create("a"));
    start_counter(&host, "a");
    let before = ask_counter(&host, "a");
    host.kill();
    host.start();
    let shown = host.cli(["sandbox", "show", "a"]).json();
    assert_eq!(
        (&shown["state"], &shown["epoch"]),
        (&"running".into(), &1.into()),
        "{shown}"
    );
    let after = ask_counter(&host, "a");
    assert_eq!(after, before + 1);
    // The first turn after a restart compares all files, so it finds changes made without a daemon.
    host.stop();
    host.touch_inside(&id, "/root/one");
    host.start();
    host.exec("a", "true");
    host.kill_and_restore("a");
    let seen = host.exec("a", "test -e /root/one && echo there");
    assert_eq!(stdout_of(&seen), "there\n");
}

#[test]
fn repeated_key_runs_its_command_once() {
    let mut host = TestHost::new();
    host.create("a");
    let args = [
        "exec",
        "a",
        "--key",
        "k1",
        "--",
        "sh",
        "-c",
        "echo x >> /root/log; wc -l < /root/log",
    ];
    let first = host.cli(args).json();
    let again = host.cli(args).json();
    assert_eq!(stdout_of(&first), "1\n");
    assert_eq!(stdout_of(&again), "1\n");
    assert_eq!(
        (&first["replayed"], &again["replayed"]),
        (&false.into(), &true.into())
    );
    assert_eq!(first["turn"]["turn"], again["turn"]["turn"]);
    // Long output is recorded too.
    let long = ["exec", "a", "--key", "k2", "--", "seq", "20000"];
    let (one, two) = (host.cli(long).json(), host.cli(long).json());
    assert_eq!(two["replayed"], true);
    assert_eq!(one["stdout_base64"], two["stdout_base64"]);

    // The daemon dies while a command runs: the repeated request finds the running command.
    let slow = [
        "exec",
        "a",
        "--key",
        "k3",
        "--",
        "sh",
        "-c",
        "echo y >> /root/slow; sleep 2; wc -l < /root/slow",
    ];
    let child = host.command(slow).stdout(Stdio::piped()).spawn().unwrap();
    std::thread::sleep(Duration::from_millis(800));
    host.kill();
    let cut = child.wait_with_output().unwrap();
    assert_eq!(
        cut.status.code(),
        Some(EXIT_UNAVAILABLE),
        "the client reports the lost daemon"
    );
    host.start();
    assert_eq!(stdout_of(&host.cli(slow).json()), "1\n");
}

#[test]
fn rollback_and_fork_restore_the_given_checkpoint() {
    let host = SharedHost::borrow();
    host.create("a");
    let one = host.exec("a", "echo one > /root/f");
    host.exec("a", "echo two > /root/f; touch /root/g");
    let to = one["turn"]["checkpoint"].as_str().unwrap();

    let diff = host.cli(["checkpoint", "diff", "a", to]).json();
    let paths = diff["paths"].to_string();
    assert!(
        paths.contains("root/f") && paths.contains("root/g"),
        "{diff}"
    );

    host.cli(["fork", "a", "b", "--checkpoint", to]).json();
    assert_eq!(
        stdout_of(&host.exec("b", "cat /root/f && test ! -e /root/g")),
        "one\n"
    );

    let back = host.cli(["rollback", "a", "--to", to]).json();
    assert_eq!(back["checkpoint"], to);
    assert_eq!(
        stdout_of(&host.exec("a", "cat /root/f && test ! -e /root/g")),
        "one\n"
    );
    host.exec("a", "echo three > /root/f");
    assert_eq!(stdout_of(&host.exec("b", "cat /root/f")), "one\n");
    // A restore after a rollback uses the newest turn, not an undone one.
    host.kill_and_restore("a");
    assert_eq!(stdout_of(&host.exec("a", "cat /root/f")), "three\n");
}

#[test]
fn fork_of_a_running_sandbox_has_its_processes() {
    let host = SharedHost::borrow();
    host.create("a");
    start_counter(&host, "a");
    let before = ask_counter(&host, "a");
    let forked = host.cli(["fork", "a", "b"]).json();
    assert!(forked["processes_restored"].as_u64() >= Some(1), "{forked}");
    for sandbox in ["a", "b"] {
        let after = ask_counter(&host, sandbox);
        assert_eq!(after, before + 1, "{sandbox}");
    }
}

#[test]
fn second_sandbox_with_equal_files_sends_few_chunks() {
    let host = TestHost::empty();
    let image = host
        .cli([
            OsStr::new("image"),
            OsStr::new("import"),
            OsStr::new("small"),
            rootfs().as_os_str(),
        ])
        .json();
    let sent = |name: &str| -> u64 {
        let turns = host.cli(["turn", "list", name]).json();
        turns
            .as_array()
            .unwrap()
            .iter()
            .map(|t| t["stats"]["sent_bytes"].as_u64().unwrap())
            .sum()
    };
    // File contents are shared. Directory nodes differ, because they contain modification times.
    let files = "for i in $(seq 20); do seq $i 7 90000 | tr -d 1 > /root/$i; done; cp -r /usr/lib/python3* /root/";
    let task = |name: &str| {
        host.create(name);
        host.exec(name, files);
        let of_files = sent(name);
        start_counter(&host, name);
        host.exec(name, ASK);
        (of_files, sent(name))
    };
    let image = image["sent_bytes"].as_u64().unwrap();
    let ((files_a, all_a), (files_b, all_b)) = (task("a"), task("b"));
    let all_a = image + all_a;
    println!(
        "files: first {files_a} bytes, second {files_b}: {:.4}",
        files_b as f64 / files_a as f64
    );
    println!(
        "image, files, server: first {all_a} bytes, second {all_b}: {:.4}",
        all_b as f64 / all_a as f64
    );
    assert!(
        files_b < files_a,
        "the second sent {files_b} bytes, the first {files_a}"
    );
    assert!(
        all_b * 20 < all_a,
        "the second sent {all_b} bytes, the first {all_a}"
    );
}

#[test]
fn removed_sandbox_leaves_nothing_on_the_host() {
    let host = TestHost::new();
    let ids = vec![id_of(&host.create("a")), id_of(&host.create("b"))];
    start_counter(&host, "a");
    assert!(
        !host.find_leftovers(&ids).is_empty(),
        "a running sandbox must be found"
    );
    host.cli(["sandbox", "rm", "a"]).json();
    host.cli(["sandbox", "rm", "--forget", "b"]).json();
    assert_eq!(host.find_leftovers(&ids), Vec::<String>::new());
    // Without --forget the checkpoints stay, and with them the sandbox.
    host.cli(["restore", "a"]).json();
    // `start_counter` made the first connection.
    assert_eq!(ask_counter(&host, "a"), 2);
    assert_eq!(host.cli(["restore", "b"]).code, EXIT_NOT_FOUND);
    host.cli(["sandbox", "rm", "--forget", "a"]).json();
    assert_eq!(host.find_leftovers(&ids), Vec::<String>::new());
}

#[test]
fn invalid_request_has_the_exit_code_of_its_error() {
    let host = SharedHost::borrow();
    host.create("a");
    let code = |args: &[&str]| {
        let output = host.cli(args);
        assert!(
            output.stderr.contains("error") || output.stdout.contains("error"),
            "{args:?}: {output:?}"
        );
        output.code
    };
    assert_eq!(
        code(&["sandbox", "create", "x", "--image", "nope"]),
        EXIT_NOT_FOUND
    );
    assert_eq!(
        code(&["sandbox", "create", "a", "--image", "small"]),
        EXIT_CONFLICT
    );
    assert_eq!(
        code(&["sandbox", "create", "../a", "--image", "small"]),
        EXIT_INVALID
    );
    assert_eq!(code(&["exec", "nobody", "--", "true"]), EXIT_NOT_FOUND);
    assert_eq!(code(&["restore", "a"]), EXIT_CONFLICT, "it runs");
    assert_eq!(
        code(&["restore", "a", "--force", "--checkpoint", "ffffffff"]),
        EXIT_NOT_FOUND
    );
    assert_eq!(code(&["rollback", "a", "--to", "@99"]), EXIT_NOT_FOUND);
    assert_eq!(
        code(&["image", "import", "y", "/does/not/exist"]),
        EXIT_NOT_FOUND
    );
    assert_eq!(code(&["image", "import", "bad name", "/tmp"]), EXIT_INVALID);
    // Refused requests did not change the sandbox.
    assert_eq!(stdout_of(&host.exec("a", "echo fine")), "fine\n");
    let missing = host.cli(["exec", "a", "--", "/no/such/program"]);
    assert_eq!(missing.code, 127, "{missing:?}");
    let missing = serde_json::from_str(&missing.stdout).unwrap();
    assert_script_failed(&missing, "No such file or directory");
    assert_eq!(stdout_of(&host.exec("a", "echo fine")), "fine\n");
}

#[test]
fn paused_sandbox_stays_paused_over_a_daemon_restart_and_resumes() {
    let mut host = TestHost::new();
    let id = id_of(&host.create("a"));
    host.exec(
        "a",
        "setsid sh -c 'while :; do date +%s%N > /root/new; mv /root/new /root/now; sleep 0.02; done' >/dev/null 2>&1 &",
    );
    // If the loop slept from the turn's end until the pause, no file would have changed.
    let read_time = || std::fs::read(host.upper_dir(&id).join("root/now")).ok();
    let first = read_time();
    wait_until("the loop writes again", || read_time() != first);
    host.cli(["sandbox", "pause", "a"]).json();
    assert_eq!(host.cli(["exec", "a", "--", "true"]).code, EXIT_CONFLICT);
    let turns = host.cli(["turn", "list", "a"]).json();
    let taken = turns.as_array().and_then(|all| all.last()).expect("a turn");
    assert_eq!(taken["command"], "(pause)", "{taken}");
    assert_eq!(taken["verdict"], "full", "{taken}");
    let paused_at = read_time();
    host.kill();
    host.start();
    host.cli(["checkpoint", "create", "a"]).json();
    assert_eq!(host.cli(["sandbox", "show", "a"]).json()["state"], "paused");
    assert_eq!(
        std::fs::read(host.upper_dir(&id).join("root/now")).ok(),
        paused_at
    );
    host.cli(["sandbox", "resume", "a"]).json();
    let moved = host.exec(
        "a",
        "for i in $(seq 50); do a=$(cat /root/now); sleep 0.1; test \"$a\" != \"$(cat /root/now)\" && echo moves && exit; done",
    );
    assert_eq!(stdout_of(&moved), "moves\n");
}

#[test]
fn client_that_dies_during_its_input_does_not_block_the_sandbox() {
    let host = TestHost::new();
    host.create("a");
    let mut child = host
        .command(["exec", "-i", "a", "--", "sh", "-c", "cat > /root/typed"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    // The other two processes are init and the command's parent.
    let id = id_of(&host.cli(["sandbox", "show", "a"]).json());
    wait_until("the command runs", || host.processes(&id).len() >= 3);
    child.kill().unwrap();
    child.wait().unwrap();
    let after = host.exec("a", "echo fine");
    assert_eq!(stdout_of(&after), "fine\n");
    let list_turns = || host.cli(["turn", "list", "a"]);
    wait_until("the command has ended", || {
        list_turns().stdout.contains("typed")
    });
    let turns = list_turns().json();
    // The client's death ends the command with SIGHUP (1).
    let hung_up = turns
        .as_array()
        .unwrap()
        .iter()
        .find(|t| t["command"].as_str().unwrap_or_default().contains("typed"));
    assert_eq!(
        hung_up.expect("the turn is journaled")["status"]["signal"],
        1
    );
}

#[test]
fn program_that_cannot_start_exits_as_in_a_shell() {
    let host = SharedHost::borrow();
    host.create("a");
    for (program, code) in [("nope", 127), ("/etc/passwd", 126)] {
        let key = format!("key-{code}");
        // The second answer comes from the journal.
        for _ in 0..2 {
            let done = host.cli(["exec", "a", "--key", &key, "--", program]);
            assert_eq!(done.code, code, "{done:?}");
        }
    }
}

/// After much new data, an upload stops asking which chunks the store lacks.
#[test]
fn known_data_after_much_new_data_is_mostly_not_sent_and_is_restored() {
    let host = TestHost::new();
    host.create("a");
    host.exec("a", "head -c 40M /dev/urandom > /known");
    let joined = "(head -c 52M /dev/urandom; cat /known) > /joined; rm /known; cksum /joined";
    let joined = host.exec("a", joined);
    let sent_mib = joined["turn"]["stats"]["sent_bytes"].as_u64().unwrap() >> 20;
    assert!((52..52 + 28).contains(&sent_mib), "{sent_mib}");
    host.kill_and_restore("a");
    let restored = host.exec("a", "cksum /joined");
    assert_eq!(stdout_of(&restored), stdout_of(&joined));
}
