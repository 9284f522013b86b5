//! `tidepool sandbox resize`: new limits for a sandbox that keeps its processes.

use std::process::{Command, Stdio};

use serde_json::{Value, json};
use tidepool_cluster_tests::output::{EXIT_INVALID, assert_script_failed, stdout_of};
use tidepool_cluster_tests::{CommandOutput, Fleet, SharedHost, TestHost, program, wait_until};

use super::{create_with, run};
use crate::logs::{Follower, SERVER, read_log, serve};

const TAKE_MEMORY: &str = "dd if=/dev/zero of=/dev/null bs=40M count=1 status=none";
const TAKE_PIDS: &str = "for i in $(seq 20); do sleep 1000 & p=\"$p $!\"; done; kill $p; wait";
const TAKE_DISK: &str = "head -c 20M /dev/zero >/root/big; code=$?; rm /root/big; exit $code";

fn run_line(host: &TestHost, line: &str) -> Value {
    host.cli(line.split(' ')).json()
}

fn assert_refused(host: &TestHost, options: &str, why: &str) {
    let refused = host.cli(format!("sandbox resize a {options}").split(' '));
    assert_eq!(refused.code, EXIT_INVALID, "{refused:?}");
    assert!(refused.stderr.contains(why), "{refused:?}");
}

fn assert_has_grown(host: &TestHost, name: &str) {
    serve(host, name, "still");
    run(
        host,
        name,
        &format!("set -e; {TAKE_MEMORY}; {TAKE_PIDS}; {TAKE_DISK}"),
    );
    let limits = &run_line(host, &format!("sandbox show {name}"))["limits"];
    let expected =
        json!({"memory_bytes": 64 << 20, "pids": 40, "disk_bytes": 48 << 20, "cpu_millis": 1500});
    assert_eq!(*limits, expected);
}

#[test]
fn raised_limits_apply_at_once_and_last_and_processes_stay() {
    let host = SharedHost::borrow();
    let limits = ["--memory=32M", "--pids=12", "--disk=16M", "--cpus=1"];
    let id = create_with(&host, "a", &limits);
    run(&host, "a", SERVER);
    let early = run(&host, "a", "touch /root/early")["turn"]["checkpoint"].clone();
    assert_script_failed(&host.try_exec("a", TAKE_DISK), "No space left on device");
    let killed = Command::new(program("tidepool"))
        .env_remove("TIDEPOOL_HOSTS")
        .arg("--socket")
        .arg(host.socket())
        .args(["exec", "a", "--", "sh", "-c", TAKE_MEMORY])
        .output();
    let killed = CommandOutput::from(killed.unwrap());
    let advice = "sandbox resize a --memory 64M";
    assert!(killed.stderr.contains(advice), "{killed:?}");
    run_line(&host, advice);
    run(&host, "a", TAKE_MEMORY);

    assert_refused(&host, "--memory 32M", "can only be raised");
    assert_refused(&host, "--memory 1000T", "no host has");
    assert_refused(&host, "--disk 8T", "its host has only");

    // A command that is under way goes on, and its client gets its result.
    let wait =
        "echo before; touch /root/waits; until [ -e /root/go ]; do sleep 0.05; done; echo ok";
    let mut waiting = host.command(["exec", "a", "--", "sh", "-c", wait]);
    let waiting = waiting.stdout(Stdio::piped()).spawn().unwrap();
    wait_until("it waits", || {
        host.upper_dir(&id).join("root/waits").exists()
    });
    run_line(&host, "sandbox resize a --pids 40 --disk 48M --cpus 1.5");
    run(&host, "a", "touch /root/go");
    let waited = CommandOutput::wait_for(waiting).json();
    assert_eq!(stdout_of(&waited), "before\nok\n");
    assert_has_grown(&host, "a");

    run_line(
        &host,
        &format!("rollback a --to {}", early.as_str().unwrap()),
    );
    run_line(&host, "sandbox sleep a");
    assert_has_grown(&host, "a");
    run_line(&host, "fork a b");
    assert_has_grown(&host, "b");

    run_line(&host, "sandbox stop b");
    run_line(&host, "sandbox resize b --disk 96M");
    run_line(&host, "restore b");
    run(&host, "b", "fallocate -l 64M /root/big && rm /root/big");
}

#[test]
fn sandbox_moves_to_a_host_with_room_and_keeps_its_limits_and_log_in_a_failover() {
    let total = |i| format!("--total-memory={}MiB", if i == 0 { 128 } else { 512 });
    let mut fleet = Fleet::with_options(3, |i| vec![total(i).into()]);
    let host = fleet.host(0);
    create_with(host, "a", &["--memory=32M", "--host=host-0"]);
    run(host, "a", SERVER);
    serve(host, "a", "1");
    let follower = Follower::start(host, "a");
    assert_eq!(run_line(host, "sandbox resize a -m 48M")["host"], "host-0");
    assert_refused(host, "-m 1G", "no host has more than 512 MiB");
    let moved = run_line(host, "sandbox resize a -m 256M");
    let holder = (1..3).find(|i| moved["host"] == format!("host-{i}"));
    serve(host, "a", "2");
    follower.expect("served 1\nserved 2\n");

    fleet.kill_machine(holder.expect("it has moved"));
    let host = fleet.host(0);
    wait_until("it has failed over", || {
        let shown = host.cli(["sandbox", "show", "a"]).stdout;
        let shown: Value = serde_json::from_str(&shown).unwrap_or_default();
        shown["state"] == "running" && shown["host"] != moved["host"]
    });
    serve(host, "a", "3");
    let limits = &run_line(host, "sandbox show a")["limits"];
    assert_eq!(limits["memory_bytes"], 256 << 20);
    run(
        host,
        "a",
        "dd if=/dev/zero of=/dev/null bs=60M count=1 status=none",
    );
    follower.expect("served 1\nserved 2\nserved 3\n");
    assert_eq!(read_log(host, "a"), "served 1\nserved 2\nserved 3\n");
}
