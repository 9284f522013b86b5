//! Many sandboxes that share state over several hosts, and requests that come twice.

mod lazy_memory;
mod ready;
mod served_disks;

use std::collections::BTreeSet;

use serde_json::Value;
use tidepool_cluster_tests::output::{EXIT_CONFLICT, id_of, stdout_of};
use tidepool_cluster_tests::{Fleet, SharedHost};

/// Returns the values of a field of each fork.
fn collect_field(forks: &Value, field: &str) -> BTreeSet<String> {
    let made = forks["made"].as_array().into_iter().flatten();
    let field = made.map(|fork| {
        fork["sandbox"][field]
            .as_str()
            .unwrap_or_default()
            .to_owned()
    });
    field.collect()
}

#[test]
fn eight_agents_on_two_hosts_share_their_image_and_repository() {
    let fleet = Fleet::new(2);
    let host = fleet.host(0);
    host.create("agent");
    let clone = "mkdir /repository; head -c 30M /dev/urandom > /repository/pack";
    host.exec("agent", clone);
    let fork = ["fork", "agent", "agent", "--count", "7", "--key", "k"];
    let forks = host.cli(fork).json();
    assert_eq!(forks["failed"], serde_json::json!([]));
    assert_eq!(collect_field(&forks, "name").len(), 7, "{forks}");
    assert_eq!(
        collect_field(&forks, "host").len(),
        2,
        "both hosts make some"
    );
    let length = "wc -c < /repository/pack";
    assert_eq!(
        stdout_of(&fleet.host(1).exec("agent-7", length)),
        "31457280\n"
    );

    let store = &host.cli(["status"]).json()["store"];
    let [unique, logical] = ["chunk_bytes", "logical_bytes"].map(|name| store[name].as_u64());
    eprintln!("8 agents: {unique:?} bytes of chunks for {logical:?} logical bytes");
    assert!(logical > unique.map(|bytes| bytes * 7), "{store}");

    // The new host has the same files from other forks, so the move fetches nothing.
    let shown = host.cli(["sandbox", "show", "agent-1"]).json();
    let other = match shown["host"].as_str() {
        Some("host-0") => "host-1",
        _ => "host-0",
    };
    host.cli(["sandbox", "move", "agent-1", other]).json();
    assert_eq!(stdout_of(&host.exec("agent-1", length)), "31457280\n");
    let moved = host.cli(["sandbox", "show", "agent-1"]).json();
    assert_eq!(moved["arrival"]["fetched_bytes"], 0, "{moved}");

    // A client that lost the answer repeats the request and gets the same forks.
    let again = host.cli(fork).json();
    assert_eq!(collect_field(&again, "id"), collect_field(&forks, "id"));
}

#[test]
fn repeated_request_makes_and_restores_nothing_again() {
    let host = SharedHost::borrow();
    let create = ["sandbox", "create", "a", "small", "--key", "k"];
    let id = id_of(&host.cli(create).json());
    assert_eq!(id_of(&host.cli(create).json()), id);
    let other = host.cli([
        "sandbox", "create", "a", "small", "--env", "X=1", "--key", "k",
    ]);
    assert_eq!(other.code, EXIT_CONFLICT, "{other:?}");
    let unkeyed = host.cli(["sandbox", "create", "a", "small"]);
    assert_eq!(unkeyed.code, EXIT_CONFLICT, "{unkeyed:?}");

    host.exec("a", "echo 1 > /root/f");
    let restore = ["restore", "--force", "a", "--key", "r"];
    host.cli(restore).json();
    let running = host.processes(&id);
    host.cli(restore).json();
    assert_eq!(host.processes(&id), running);
    assert_eq!(stdout_of(&host.exec("a", "cat /root/f")), "1\n");
    let other = host.cli(["rollback", "a", "--to", "@1", "--key", "r"]);
    assert_eq!(other.code, EXIT_CONFLICT, "{other:?}");
}
