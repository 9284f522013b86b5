//! The services of a group: their isolation, their start, their stop and their share of a turn.

use serde_json::{Value, json};
use tidepool_cluster_tests::api::calls;
use tidepool_cluster_tests::output::{EXIT_INVALID, EXIT_NOT_FOUND, exit_code_of, verdict_of};
use tidepool_cluster_tests::{SharedHost, TestHost, wait_until};

use super::{ASK, build_request, create_group, describe_pair, exec_in, run, run_in};
use crate::logs::read_log;

/// Adds `web` on the network `front`, `side` in the namespace of `db`, and `alone`.
fn describe_five() -> Value {
    let mut group = describe_pair();
    let retry = "echo try >>/root/tries; test $(wc -l </root/tries) = 2";
    group["services"].as_array_mut().expect("a list").extend([
        json!({"name": "web", "image": "small", "networks": [{"network": "front"}],
               "hostname": "shop", "extra_hosts": {"old": "127.0.0.7"},
               "depends_on": [{"service": "alone", "condition": "completed"}]}),
        json!({"name": "side", "image": "small", "network_of": "db"}),
        json!({"name": "alone", "image": "small", "command": ["sh", "-c", retry],
               "restart": {"policy": "on_failure"}}),
    ]);
    group
}

fn can_connect(host: &TestHost, place: &str, to: &str) -> bool {
    let script = format!("timeout 5 bash -c ': </dev/tcp/{to}/5000'");
    exit_code_of(&exec_in(host, place, &script)) == Some(0)
}

#[test]
fn services_are_apart_and_only_those_that_ran_are_dumped() {
    let host = SharedHost::borrow();
    create_group(&host, "g", describe_five());
    assert_eq!(run_in(&host, "g/alone", "cat /root/tries"), "try\ntry");
    check_isolation(&host);
    check_dumps(&host);
    run(&host, "restore --force g");
    assert_eq!(run_in(&host, "g/app", ASK), "2");
    assert!(can_connect(&host, "g/side", "127.0.0.1"));
    check_requests(&host);
    check_stop(&host);
}

fn check_isolation(host: &TestHost) {
    let shown = run(host, "sandbox show g");
    let db = shown["services"][1]["address"].as_str();
    let db = db.expect("an address");
    assert!(can_connect(host, "g/app", "db") && can_connect(host, "g/app", db));
    assert!(can_connect(host, "g/web", "app") && can_connect(host, "g/side", "127.0.0.1"));
    assert!(!can_connect(host, "g/web", db) && !can_connect(host, "g/alone", db));
    let names = "hostname; getent hosts old | wc -l; grep -cw store /etc/hosts; true";
    assert_eq!(run_in(host, "g/web", names), "shop\n1\n0");

    let written = run_in(host, "g/db", "echo $ROLE | tee /root/own /data/v");
    assert_eq!(written, "db");
    let look = "! cat /root/own /data/v /proc/*/root/root/own 2>/dev/null &&
        ! grep -ls 'pyth[o]n3' /proc/[0-9]*/cmdline && test -z \"$ROLE\"";
    assert_eq!(run_in(host, "g/side", look), "");
    // A signal can only name a process of the sender's own namespace.
    for kind in ["pid", "mnt", "ipc"] {
        let read = |place: &str| run_in(host, place, &format!("readlink /proc/self/ns/{kind}"));
        assert_ne!(read("g/side"), read("g/db"));
    }
    let write = "! touch /shared/new && cat /shared/v";
    assert_eq!(run_in(host, "g/app", write), "db");
}

fn check_dumps(host: &TestHost) {
    let expect_dumped = |place: &str, script: &str, names: &str| {
        let result = exec_in(host, place, script);
        let reason = &result["turn"]["evidence"]["reasons"][0];
        assert_eq!(*reason, format!("services to dump: {names}"), "{result}");
    };
    wait_until("the group rests", || {
        verdict_of(&exec_in(host, "g/web", "true")) == "clean"
    });
    expect_dumped("g/web", "sleep 1000 >/dev/null 2>&1 &", "web");
    expect_dumped("g/app", ASK, "app, db");
    let result = exec_in(host, "g/alone", "echo >/root/new");
    assert_eq!(verdict_of(&result), "files", "{result}");
}

fn check_requests(host: &TestHost) {
    let read = host.cli(["cp", "--service=db", "g:/root/own", "-"]);
    assert_eq!(read.stdout, "db\n", "{read:?}");
    let of_default = host.cli(["cp", "g:/root/own", "-"]);
    of_default.assert_refused(EXIT_NOT_FOUND, "/root/own");
    assert_eq!(read_log(host, "g --service db"), "listening\n");
    let api = host.api();
    let tunnel = api.ask(calls::open_port_of("g", Some("db"), 5000));
    drop(tunnel.expect("db listens"));
    api.expect_failure(calls::open_port_of("g", Some("web"), 5000));
    let unknown = host.cli(["exec", "g", "--service=absent", "--", "true"]);
    assert_eq!(unknown.code, EXIT_INVALID, "{unknown:?}");
}

fn check_stop(host: &TestHost) {
    assert_eq!(run(host, "service stop g app")["is_running"], false);
    run(host, "restore --force g");
    let services = run(host, "service list g");
    assert_eq!(services[0]["is_running"], false, "{services}");
    assert_eq!(services[1]["is_running"], true, "{services}");
    assert!(!can_connect(host, "g/web", "app"));
    assert_eq!(run(host, "service start g app")["is_running"], true);
    wait_until("it listens", || can_connect(host, "g/web", "app"));
    assert_eq!(run_in(host, "g/app", ASK), "1");
}

#[test]
fn group_that_cannot_start_tells_why_and_leaves_nothing() {
    let host = SharedHost::borrow();
    let refuse = |service: Value, expected: &str| {
        let request = build_request("g", json!({"services": [service]}));
        let failure = host.api().expect_failure(calls::create_sandbox(&request));
        assert!(failure.to_string().contains(expected), "{failure}");
        assert_eq!(run(&host, "sandbox list"), json!([]));
    };
    let check = json!({"argv": ["sh", "-c", "echo no luck; false"], "interval_ms": 10});
    refuse(
        json!({"name": "a", "image": "small", "command": ["sleep", "99"], "health_check": check}),
        "no luck",
    );
    refuse(
        json!({"name": "a", "image": "small", "network_of": "absent"}),
        "absent",
    );
    host.create("plain");
    let named = host.cli(["exec", "plain", "--service=a", "--", "true"]);
    assert_eq!(named.code, EXIT_INVALID, "{named:?}");
}
