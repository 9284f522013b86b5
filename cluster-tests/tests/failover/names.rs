//! Requests through a host that remembers an earlier sandbox of a name, or a sandbox that has left.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;

use serde_json::{Value, json};
use tidepool_cluster_tests::api::calls;
use tidepool_cluster_tests::output::{id_of, stdout_of};
use tidepool_cluster_tests::{Fleet, wait_until};

/// Lets host 0 get to know a sandbox of host 1, which then makes another one of that name.
fn reuse_name(fleet: &Fleet, name: &str, make: &[&str]) -> Value {
    let (front, back) = (fleet.host(0), fleet.host(1));
    back.cli(["sandbox", "create", name, "small", "--host=host-1"])
        .json();
    front.exec(name, "true");
    back.cli(["sandbox", "rm", "--forget", name]).json();
    back.cli(make).json();
    back.cli(["sandbox", "show", name]).json()
}

#[test]
fn each_request_for_a_reused_name_reaches_the_new_sandbox() {
    let fleet = Fleet::new(2);
    let (front, back) = (fleet.host(0), fleet.host(1));
    front
        .cli(["sandbox", "create", "base", "small", "--host=host-0"])
        .json();
    let fork_as = |name| reuse_name(&fleet, name, &["fork", "base", name, "--host=host-1"]);

    fork_as("keyed");
    let query = serde_json::from_value(json!({"path": "/root/work"})).unwrap();
    let write = || {
        let call = calls::write_file("keyed", &query, "draft".into());
        front.api().ask_with("idempotency-key", "k", call).unwrap();
    };
    write();
    back.exec("keyed", "echo finished >/root/work");
    write();
    back.cli(["sandbox", "stop", "keyed"]).json();
    back.cli(["restore", "keyed"]).json();
    write();
    let kept = front.exec("keyed", "cat /root/work");
    assert_eq!(stdout_of(&kept), "finished\n");

    fork_as("source");
    back.exec("source", "echo merged >/root/result");
    let merge = serde_json::from_value(json!({"from": "source", "apply": true, "key": "m"}));
    let merge = calls::merge_sandbox("base", &merge.unwrap());
    front.api().ask(merge).unwrap();
    let merged = front.exec("base", "cat /root/result");
    assert_eq!(stdout_of(&merged), "merged\n");

    let id = id_of(&fork_as("moved"));
    let moved = front.cli(["sandbox", "move", "moved", "host-0"]).json();
    assert_eq!(id_of(&moved), id);

    fork_as("renewed");
    let renewal = serde_json::from_value(json!({"ttl_s": 3600})).unwrap();
    let renewal = calls::renew_sandbox("renewed", &renewal);
    front
        .api()
        .ask_with("tidepool-owner", "me", renewal)
        .unwrap();

    fork_as("kept");
    front.cli(["retention", "keep", "kept", "@1"]).json();

    fork_as("commanded");
    back.exec("commanded", "touch /root/new");
    front.exec("commanded", "test -e /root/new");
}

#[test]
fn key_that_another_request_has_taken_meanwhile_is_an_error() {
    let fleet = Fleet::new(1);
    let host = fleet.host(0);
    let id = id_of(&host.create("a"));
    let mut slow = UnixStream::connect(host.socket()).unwrap();
    let head = "PUT /v1/sandboxes/a/files/content?path=/root/slow HTTP/1.1\r\n\
                Idempotency-Key: k\r\nConnection: close\r\nContent-Length: 2\r\n\
                Expect: 100-continue\r\n\r\n";
    slow.write_all(head.as_bytes()).unwrap();
    // The host asks for the body only after it has found the key unused.
    let mut go_on = [0; "HTTP/1.1 100 Continue\r\n\r\n".len()];
    slow.read_exact(&mut go_on).unwrap();
    let renewal = serde_json::from_value(json!({"ttl_s": 3600})).unwrap();
    let renewal = calls::renew_sandbox("a", &renewal);
    host.api()
        .ask_with("idempotency-key", "k", renewal)
        .unwrap();
    slow.write_all(b"ab").unwrap();
    let mut response = String::new();
    slow.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 409"), "{response}");
    assert!(response.contains("its key cannot be kept"), "{response}");

    // A removal takes all keys of its sandbox along.
    let removal = calls::remove_sandbox(&id, true);
    host.api()
        .ask_with("idempotency-key", "end", removal)
        .unwrap();
}

#[test]
fn removal_that_reaches_the_earlier_host_after_a_move_leaves_no_instance() {
    let fleet = Fleet::new(2);
    let (earlier, later) = (fleet.host(0), fleet.host(1));
    let created = earlier.cli(["sandbox", "create", "a", "small", "--host=host-0"]);
    let id = id_of(&created.json());
    earlier.cli(["sandbox", "move", "a", "host-1"]).json();
    // A host answers a forwarded request itself, as it does one that has waited for the move.
    let removal = calls::remove_sandbox("a", true);
    let late = earlier.api().ask_with("tidepool-forwarded", "1", removal);
    assert!(late.is_err(), "the other host still runs the sandbox");
    later.exec("a", "touch /kept");
    earlier.cli(["sandbox", "rm", "--forget", "a"]).json();
    wait_until("it has ended", || !later.sandbox_dir(&id).exists());
}
