//! Processes that compute on their own: their share of the CPUs, and their checkpoints.

use std::process::Stdio;

use tidepool_cluster_tests::output::{id_of, stdout_of};
use tidepool_cluster_tests::{CommandOutput, SharedHost, TestHost, wait_until};

use super::{create_with, run};

/// Reads how often the kernel has held a sandbox back for its CPU limit.
fn count_throttlings(host: &TestHost, id: &str) -> u64 {
    let init = host.processes(id)[0];
    let cgroups = std::fs::read_to_string(format!("/proc/{init}/cgroup")).unwrap();
    let counts = cgroups.lines().filter_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        let stat = std::fs::read_to_string(format!("/sys/fs/cgroup/{controllers}{path}/cpu.stat"));
        let stat = stat.ok()?;
        let count = stat.lines().find_map(|l| l.strip_prefix("nr_throttled "))?;
        count.parse::<u64>().ok()
    });
    counts.sum()
}

#[test]
fn cpu_limit_holds_after_a_restore_and_in_a_fork() {
    let host = SharedHost::borrow();
    let id = create_with(&host, "a", &["--cpus", "0.1"]);
    run(&host, "a", "while :; do :; done >/dev/null 2>&1 &");
    let wait_for_limit =
        |id: &str| wait_until("it is limited", || count_throttlings(&host, id) > 0);
    wait_for_limit(&id);
    host.kill_and_restore("a");
    wait_for_limit(&id);
    let fork = &host.cli(["fork", "a", "b"]).json()["sandbox"];
    assert_eq!(fork["limits"]["cpu_millis"], 100);
    wait_for_limit(&id_of(fork));
}

#[test]
fn work_without_a_command_is_checkpointed_and_rest_is_not() {
    let host = TestHost::with_options(["--checkpoint-idle-after".into(), "200ms".into()]);
    let count_idle_turns = |name: &str| {
        let turns = host.cli(["turn", "list", name]).json();
        let turns = turns.as_array().unwrap().iter();
        turns.filter(|turn| turn["command"] == "(idle)").count()
    };
    let resting = id_of(&host.create("resting"));
    // An upload that stalls is no work of the sandbox.
    let mut upload = host.command(["cp", "-", "resting:/file"]);
    let upload = upload.stdin(Stdio::piped()).stdout(Stdio::piped());
    let upload = upload.spawn().unwrap();
    wait_until("its tool runs", || host.processes(&resting).len() == 2);
    let id = id_of(&host.create("busy"));
    let work = "{ until [ -e /root/go ]; do sleep 0.05; done; echo done >/root/result; \
                while sleep 0.05; do :; done; } >/dev/null 2>&1 &";
    run(&host, "busy", work);
    host.touch_inside(&id, "root/go");
    let result = host.upper_dir(&id).join("root/result");
    wait_until("the work is done", || result.exists());
    // The first of these may have been captured before the result.
    let before = count_idle_turns("busy");
    wait_until("turns follow", || count_idle_turns("busy") >= before + 3);
    host.kill_and_restore("busy");
    assert_eq!(stdout_of(&run(&host, "busy", "cat /root/result")), "done\n");
    assert_eq!(count_idle_turns("resting"), 0);
    CommandOutput::wait_for(upload).json();
}

#[test]
fn last_files_of_a_process_that_cannot_be_dumped_are_checkpointed() {
    let options = "--checkpoint-idle-after 200ms --criu /nonexistent/criu";
    let host = TestHost::with_options(options.split(' ').map(Into::into));
    let id = id_of(&host.create("a"));
    let work = "{ until [ -e /root/go ]; do :; done; echo done >/root/result; } >/dev/null 2>&1 &";
    run(&host, "a", work);
    host.touch_inside(&id, "root/go");
    wait_until("a turn finds no process", || {
        host.cli(["sandbox", "show", "a"]).json()["lacks_processes"].is_null()
    });
    host.kill_and_restore("a");
    assert_eq!(stdout_of(&run(&host, "a", "cat /root/result")), "done\n");
}
