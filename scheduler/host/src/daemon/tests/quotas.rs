//! The quotas of teams.

use serde_json::{Value, json};
use tidepool_host_client::{TEAM, calls};
use tidepool_proto::ErrorReason;
use tidepool_proto::api::ApiError;

use super::rig::{Rig, parse};

const MIB: u64 = 1 << 20;

/// Returns a rig whose requests are those of a team with these quotas.
fn start_as_team(mut settings: Value) -> Rig {
    let mut rig = Rig::start();
    settings["images"] = json!(["empty"]);
    let team = parse(json!({"version": 0, "settings": settings}));
    rig.ask(calls::set_team("lab", &team)).unwrap();
    rig.client = rig.client.clone().with_header(TEAM, "lab");
    rig
}

#[track_caller]
fn assert_exceeds<T>(result: Result<T, ApiError>, quota: &str) {
    let refusal = result.map(drop).unwrap_err();
    assert_eq!(
        refusal.reason,
        Some(ErrorReason::QuotaExceeded),
        "{refusal}"
    );
    assert!(refusal.message.contains(quota), "{refusal}");
}

#[test]
fn sleeper_gives_its_place_up_and_needs_a_place_to_wake() {
    let rig = start_as_team(json!({"sandboxes": 1}));
    rig.create("a", json!({})).unwrap();
    assert_exceeds(rig.create("b", json!({})), "quota");
    let fork = || rig.ask(calls::fork_sandbox("a", &parse(json!({"name": "b"}))));
    assert_exceeds(fork(), "quota");
    rig.ask(calls::put_to_sleep("a")).unwrap();
    fork().unwrap();
    assert_exceeds(rig.exec("a", "ls", json!({})), "quota");
    rig.ask(calls::remove_sandbox("b", false)).unwrap();
    rig.exec("a", "ls", json!({})).unwrap();
}

#[test]
fn resized_group_counts_with_all_its_services() {
    let rig = start_as_team(json!({"memory_bytes": 1024 * MIB, "cpu_millis": 2000}));
    let services = ["app", "db"].map(|name| json!({"name": name, "image": "empty"}));
    let group =
        json!({"group": {"services": services}, "memory_bytes": 256 * MIB, "cpu_millis": 500});
    assert_eq!(
        rig.create("g", group).unwrap().limits.memory_bytes,
        Some(512 * MIB)
    );
    let resize = |limits| rig.ask(calls::resize_sandbox("g", &parse(limits)));
    assert_exceeds(resize(json!({"memory_bytes": 1025 * MIB})), "memory");
    assert_exceeds(resize(json!({"cpu_millis": 2001})), "CPU");
    resize(json!({"memory_bytes": 900 * MIB})).unwrap();
    let create = |mib: u64| rig.create("b", json!({"memory_bytes": mib * MIB}));
    assert_exceeds(create(125), "memory");
    create(124).unwrap();
}
