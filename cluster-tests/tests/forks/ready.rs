//! Instances that are restored ahead of a fork or a rollback.

use serde_json::Value;
use tidepool_cluster_tests::counter::{ask_counter, start_counter};
use tidepool_cluster_tests::host::is_init;
use tidepool_cluster_tests::output::{EXIT_CONFLICT, EXIT_INVALID, id_of, stdout_of};
use tidepool_cluster_tests::{Fleet, TestHost, send_signal, wait_until};

use crate::failover::leases::is_frozen;
use crate::incidents::list_incidents;

const DESCRIBE: &str = "cat /proc/sys/kernel/hostname /etc/hostname /etc/hosts; env | sort
    ls -A / /etc/tidepool; cut -d' ' -f2,3 /proc/mounts";

fn run(host: &TestHost, line: &str) -> Value {
    host.cli(line.split(' ')).json()
}

/// Forks or rolls back, and returns whether that took a ready instance.
fn takes_ready(host: &TestHost, line: &str) -> bool {
    run(host, line)["ready_for_ms"].is_u64()
}

fn count_instances(host: &TestHost) -> usize {
    let bundles = std::fs::read_dir(host.state().join("run/sandboxes"));
    bundles.unwrap().count()
}

/// Creates `a`, whose turn 1 has no processes, and whose turn 3 has a counter at 1.
fn create_parent(host: &TestHost) -> String {
    let id = id_of(&host.create("a"));
    start_counter(host, "a");
    id
}

/// Repeats a request until it takes an instance that nobody has asked for. Such an instance with
/// processes is gone after a second, so a slow test may miss some.
fn repeat_until_ready(host: &TestHost, mut next_line: impl FnMut() -> String) {
    wait_until("a request of a series takes a ready instance", || {
        let started = run(host, &next_line());
        assert_eq!(list_incidents(&started), [""; 0]);
        started["ready_for_ms"].is_u64()
    });
}

#[test]
fn later_fork_of_a_series_is_ready_and_like_the_first() {
    let host = TestHost::new();
    let parent = create_parent(&host);
    for (turn, count) in [(1, None), (3, Some(2))] {
        let mut names = vec![];
        let mut fork = || {
            names.push(format!("fork-{}-x", names.len()));
            format!("fork a {} --checkpoint @{turn}", names[names.len() - 1])
        };
        for _ in 0..2 {
            assert!(!takes_ready(&host, &fork()));
        }
        repeat_until_ready(&host, fork);
        let describe = |name: &str| {
            assert_eq!(ask_counter(&host, name), count);
            stdout_of(&host.exec(name, DESCRIBE)).replace(name, "NAME")
        };
        let last = &names[names.len() - 1];
        assert_eq!(describe(last), describe(&names[0]));
        run(&host, &format!("restore --force {last}"));
        assert_eq!(ask_counter(&host, last), count.map(|n| n + 1));
        let hostname = stdout_of(&host.exec(last, "cat /etc/hostname"));
        assert_eq!(hostname.trim(), last);
        run(&host, &format!("sandbox rm --forget {}", names.join(" ")));
    }
    run(&host, "sandbox rm --forget a");
    assert_eq!(count_instances(&host), 0);
    assert_eq!(host.find_leftovers(&[parent]), [""; 0]);
}

#[test]
fn only_a_requested_instance_with_processes_waits_long_and_its_fork_tells_of_the_clocks() {
    let host = TestHost::new();
    create_parent(&host);
    run(&host, "checkpoint ready a @2 --forks 1");
    let mut numbers = 0..;
    let mut fork = || format!("fork a f{} --checkpoint @3", numbers.next().unwrap());
    repeat_until_ready(&host, &mut fork);
    let count = || run(&host, "checkpoint ready a @3")["forks"].clone();
    let sandboxes = run(&host, "status")["sandboxes_running"].as_u64().unwrap() as usize;
    wait_until("only the requested instance is left", || {
        count() == 0 && count_instances(&host) == sandboxes + 1
    });
    // The clock of a command shows that a second has passed.
    host.exec("a", "sleep 1");
    let late = run(&host, "fork a late --checkpoint @2");
    assert_eq!(list_incidents(&late), ["clock_jump"]);
    assert_eq!(late["incidents"][0]["duration_ms"], late["ready_for_ms"]);
}

#[test]
fn ready_rollback_is_durable_and_no_instance_outlives_its_daemon() {
    let mut host = TestHost::new();
    create_parent(&host);
    run(&host, "checkpoint ready a @1 --rollback");
    assert!(takes_ready(&host, "rollback a --to @1"));
    assert_eq!(ask_counter(&host, "a"), None);
    // The rollback needs the name of this instance, and not its state.
    run(&host, "checkpoint ready a @1 --rollback");
    for is_ready in [false, false, true, true] {
        if is_ready {
            repeat_until_ready(&host, || "rollback a --to @3".into());
        } else {
            assert!(!takes_ready(&host, "rollback a --to @3"));
        }
        assert_eq!(ask_counter(&host, "a"), Some(2));
        assert_eq!(stdout_of(&host.exec("a", "echo 1 >>/n; cat /n")), "1\n");
    }
    run(&host, "checkpoint ready a @3 --forks 1 --rollback");
    host.kill();
    host.start();
    assert_eq!(count_instances(&host), 1);
    assert_eq!(ask_counter(&host, "a"), Some(3));
    host.kill_and_restore("a");
    assert_eq!(ask_counter(&host, "a"), Some(4));
    assert_eq!(stdout_of(&host.exec("a", "cat /n")), "1\n");
    run(&host, "checkpoint ready a @3 --forks 1 --rollback");
    host.stop();
    assert_eq!(count_instances(&host), 1);
}

#[test]
fn harmed_or_unlike_instance_is_not_taken_and_memory_comes_first() {
    let host = TestHost::with_options(["--total-memory=128MiB".into()]);
    create_parent(&host);
    for options in [["--forks=33", "--ttl=1m"], ["--forks=1", "--ttl=2h"]] {
        let refused = host.cli([&["checkpoint", "ready", "a", "@3"][..], &options].concat());
        assert_eq!(refused.code, EXIT_INVALID, "{refused:?}");
    }
    run(&host, "checkpoint ready a @3 --forks 1");
    assert!(!takes_ready(
        &host,
        "fork a bare --checkpoint @3 --files-only"
    ));
    let mut pids = host.processes(&host.list_spares()[0]).into_iter();
    send_signal("-KILL", pids.find(|pid| !is_init(pid)).unwrap());
    assert!(!takes_ready(&host, "fork a f --checkpoint @3"));
    assert_eq!(ask_counter(&host, "f"), Some(2));

    let partial = host.cli("checkpoint ready a @3 --forks 32 --ttl 1h".split(' '));
    assert_eq!(partial.code, 3, "{partial:?}");
    assert!(partial.stdout.contains("cannot spare") && count_instances(&host) > 3);
    for name in ["bare", "f"] {
        // The shortage that this causes may also end the script.
        host.try_exec(name, "head -c 40M /dev/zero >/dev/shm/full");
    }
    wait_until("only the sandboxes are left", || {
        count_instances(&host) == 3
    });
    assert_eq!(run(&host, "status")["sandboxes_running"], 3);
}

#[test]
fn stock_outlasts_a_refused_fork_and_ends_with_a_resize_or_a_move() {
    let fleet = Fleet::new(2);
    let host = fleet.host(0);
    run(host, "sandbox create a --image small --host host-0");
    run(host, "checkpoint ready a @1 --forks 1 --ttl 1h");
    let refused = host.cli("fork a a --checkpoint @1".split(' '));
    refused.assert_refused(EXIT_CONFLICT, "has the name a");
    let count = || run(host, "checkpoint ready a @1")["forks"].clone();
    wait_until("the stock is full again", || count() == 1);
    run(host, "sandbox resize a --cpus 1");
    assert_eq!(count(), 0);
    run(host, "checkpoint ready a @1 --forks 1 --ttl 1h");
    run(host, "sandbox move a host-1");
    wait_until("the host is empty", || count_instances(host) == 0);
}

#[test]
#[ignore = "waits for a lease and for timers: ops/test --long"]
fn instance_stays_frozen_over_a_lapse_and_goes_with_its_checkpoint_or_its_time() {
    let fleet = Fleet::new(1);
    let host = fleet.host(0);
    let parent = create_parent(host);
    run(host, "checkpoint ready a @3 --forks 1");
    send_signal("-STOP", host.daemon_pid());
    wait_until("the guard has acted", || is_frozen(host, &parent));
    send_signal("-CONT", host.daemon_pid());
    assert_eq!(ask_counter(host, "a"), Some(2));
    assert!(is_frozen(host, &host.list_spares()[0]));
    assert!(takes_ready(host, "fork a f --checkpoint @3"));
    assert_eq!(ask_counter(host, "f"), Some(2));

    for (turn, cause) in [
        (3, "checkpoint rm a @3"),
        (1, "checkpoint ready a @1 --forks 1 --rollback --ttl 2s"),
        (1, "checkpoint ready a @1 --release"),
    ] {
        run(
            host,
            &format!("checkpoint ready a @{turn} --forks 1 --rollback --ttl 1h"),
        );
        assert_eq!(count_instances(host), 4);
        run(host, cause);
        wait_until(cause, || count_instances(host) == 2);
    }
}

#[test]
#[ignore = "needs three hosts: ops/test --long"]
fn forks_go_to_their_requested_instances_and_a_drain_removes_the_rest() {
    let fleet = Fleet::new(3);
    let (host, other) = (fleet.host(0), fleet.host(1));
    run(host, "sandbox create a --image small --host host-0");
    start_counter(host, "a");
    run(other, "checkpoint ready a @3 --forks 5 --rollback --ttl 1h");
    let forks = run(other, "fork a f --checkpoint @3 --count 3");
    assert!(
        (0..3).all(|n| forks["made"][n]["ready_for_ms"].is_u64()),
        "{forks}"
    );
    assert!(takes_ready(other, "fork a g --checkpoint @3"));
    run(other, "host drain host-0");
    wait_until("the host is empty", || count_instances(host) == 0);
    assert_eq!(ask_counter(other, "g"), Some(2));
}
