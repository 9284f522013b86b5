//! `--skip-untouched-servers`: which turns may keep a dump. The effect fuzzer has the touches.

use serde_json::Value;
use tidepool_cluster_tests::output::{exit_code_of, id_of, stdout_of, verdict_of};
use tidepool_cluster_tests::{SharedHost, TestHost, wait_until};

/// Starts a server that wakes up every 10 ms.
const TICKER: &str = "python3 -ISc 'import time\nwhile True: time.sleep(0.01)' >/dev/null 2>&1 &";

fn start_ticker(host: &TestHost, name: &str) {
    let create = [
        "sandbox",
        "create",
        name,
        "small",
        "--skip-untouched-servers",
    ];
    host.cli(create).json();
    host.exec(name, TICKER);
}

fn keeps_dump(done: &Value) -> bool {
    let lines = done["turn"]["evidence"]["processes"].to_string();
    lines.contains("untouched servers keep their dump")
}

fn wait_for_kept_dump(host: &TestHost, name: &str, script: &str) {
    wait_until("a turn keeps the dump", || {
        keeps_dump(&host.exec(name, script))
    });
}

#[test]
#[cfg_attr(not(target_arch = "x86_64"), ignore = "the probes need x86-64")]
fn command_keeps_the_dump_and_planned_checkpoints_do_not() {
    let host = SharedHost::borrow();
    start_ticker(&host, "a");
    wait_for_kept_dump(&host, "a", "date +%N >/root/stamp");
    let stamp = stdout_of(&host.exec("a", "cat /root/stamp"));
    host.kill_and_restore("a");
    let restored = host.exec("a", "cat /root/stamp; pgrep -c python3");
    assert_eq!(stdout_of(&restored), format!("{stamp}1\n"));

    for request in [
        ["checkpoint", "create", "a"],
        ["fork", "a", "b"],
        ["sandbox", "stop", "a"],
    ] {
        wait_for_kept_dump(&host, "a", "true");
        host.cli(request).json();
        let turns = host.cli(["turn", "list", "a"]).json();
        let turns = turns.as_array().unwrap().iter();
        let newest = turns.max_by_key(|turn| turn["turn"].as_u64()).unwrap();
        let verdict = newest["verdict"].as_str().unwrap();
        assert!(matches!(verdict, "processes" | "full"), "{newest}");
    }
    // A fork inherits the option.
    wait_for_kept_dump(&host, "b", "true");
}

#[test]
#[cfg_attr(not(target_arch = "x86_64"), ignore = "the probes need x86-64")]
fn turns_that_keep_the_dump_do_not_put_off_the_idle_checkpoint() {
    let host = TestHost::with_options(["--checkpoint-idle-after=1s".into()]);
    start_ticker(&host, "a");
    wait_for_kept_dump(&host, "a", "true");
    let count_idle_turns = || {
        host.cli(["turn", "list", "a"])
            .stdout
            .matches("(idle)")
            .count()
    };
    let before = count_idle_turns();
    wait_until("an idle turn comes between commands", || {
        host.exec("a", "true");
        count_idle_turns() > before
    });
}

#[test]
#[cfg_attr(not(target_arch = "x86_64"), ignore = "the probes need x86-64")]
fn server_that_polls_keeps_what_it_saw_in_a_file_that_is_gone() {
    let host = SharedHost::borrow();
    let create = "sandbox create a small --skip-untouched-servers";
    let id = id_of(&host.cli(create.split(' ')).json());
    let poller = "python3 -ISc 'import ctypes, os, time
libc = ctypes.CDLL(None)
while not os.path.exists(\"/root/task\"): time.sleep(0.01)
libc.prctl(15, b\"has-seen\")
while True: time.sleep(0.01)' >/dev/null 2>&1 &";
    let has_seen = || {
        let read_name = |pid| std::fs::read_to_string(format!("/proc/{pid}/comm"));
        let mut names = host.processes(&id).into_iter().flat_map(read_name);
        names.any(|name| name == "has-seen\n")
    };
    host.exec("a", poller);
    wait_for_kept_dump(&host, "a", "true");
    host.exec("a", "touch /root/task");
    wait_until("the server sees the file", has_seen);
    host.exec("a", "rm /root/task");
    host.kill_and_restore("a");
    wait_until("the restored server has seen the file", || {
        stdout_of(&host.try_exec("a", "pgrep -c has-seen")) == "1\n"
    });
}

#[test]
fn host_without_probes_dumps_and_says_why() {
    let host = TestHost::with_options(["--probes=walk".into()]);
    start_ticker(&host, "a");
    let done = host.exec("a", "true");
    let reason = done["turn"]["evidence"]["reasons"][0].as_str().unwrap();
    assert_eq!(
        reason,
        "servers: no watch: the walk probe set cannot see touches"
    );
    assert!(!keeps_dump(&done), "{done}");
}

#[test]
fn sleeping_watcher_is_dumped_when_its_directory_gets_another_path() {
    let host = SharedHost::borrow();
    host.create("a");
    let watch = "mkdir -p /root/old/dir; python3 -ISc 'import ctypes, os
libc = ctypes.CDLL(None)
fd = libc.inotify_init()
libc.inotify_add_watch(fd, b\"/root/old/dir\", 0x100)
os.fork() or (os.read(fd, 4096), os.mkdir(\"/root/seen\"))' >/dev/null 2>&1";
    host.exec("a", watch);
    host.wait_until_at_rest("a");
    assert_eq!(
        verdict_of(&host.exec("a", "mv /root/old /root/new")),
        "full"
    );
    host.kill_and_restore("a");
    host.exec("a", "touch /root/new/dir/file");
    wait_until("the watcher sees the file", || {
        exit_code_of(&host.try_exec("a", "test -e /root/seen")) == Some(0)
    });
}
