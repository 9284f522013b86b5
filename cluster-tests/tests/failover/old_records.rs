//! Hosts that know the domain's sandboxes only from the store's changes.

use serde_json::{Value, json};
use tidepool_cluster_tests::{Fleet, TestHost, wait_until};
use tidepool_host_client::calls;

/// Stores a stopped fork of `parent` with the record of a sandbox of the E2B API.
fn add_record(host: &TestHost, name: &str, phase: &str) {
    let record = json!({
        "e2b_phase": phase, "template": "small", "metadata": {}, "env": {}, "has_internet": false,
        "started_ms": 0, "end_ms": 1, "auto_pause": false, "auto_resume": false,
    });
    let fork = json!({"name": name, "stopped": true, "annotation": record.to_string()});
    let call = calls::fork_sandbox("parent", &serde_json::from_value(fork).unwrap());
    host.api().ask(call).unwrap();
}

fn count_sandboxes(host: &TestHost) -> Value {
    host.cli(["status"]).json()["sandboxes_total"].clone()
}

#[test]
fn hosts_without_a_gateway_enforce_time_outs_also_after_a_restart_of_all() {
    let mut fleet = Fleet::new(3);
    fleet.host(0).create("parent");
    add_record(fleet.host(0), "paused", "paused");
    for round in ["first", "second"] {
        add_record(fleet.host(1), round, "running");
        wait_until("the sandbox is killed", || {
            count_sandboxes(fleet.host(2)) == 2
        });
        fleet.restart_all();
    }
    let space = fleet.host(1).cli(["df"]).json();
    let hosts = space["hosts"].as_array().unwrap();
    assert_eq!(hosts.len(), 3, "{space}");
    assert!(hosts.iter().any(|host| host["in_use"] == 1), "{space}");
    let shown = fleet.host(2).cli(["sandbox", "show", "paused"]).json();
    assert_eq!(shown["state"], "dead");
}
