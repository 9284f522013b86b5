//! The quotas of teams.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use tidepool_host_client::{TEAM, calls};
use tidepool_proto::api::ApiError;
use tidepool_proto::reservations::name_sealed_row;
use tidepool_proto::{ErrorReason, SandboxId};

use super::rig::{Rig, parse};
use crate::clock::now_ms;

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
fn sealed_reservations_count_and_become_sums_whenever_they_appear() {
    let rig = start_as_team(json!({"sandboxes": 2}));
    let (host, key) = (&rig.daemon.host, name_sealed_row("lab"));
    let client = &host.store.client;
    for [first, second] in [["a", "b"], ["c", "d"]] {
        let other = SandboxId([7; 16]);
        let row = json!({other.to_string(): {"c": 100, "m": MIB, "t": now_ms()}});
        let sealed = (host.store).update_domain_row(key.clone(), |all: &mut Value| {
            all.clone_from(&row);
        });
        rig.runtime.block_on(sealed).unwrap();
        let listed = rig.runtime.block_on(host.reservations.list("lab")).unwrap();
        assert_eq!(Vec::from_iter(listed.0.into_keys()), [other]);

        let created = rig.create(first, json!({})).unwrap();
        assert_exceeds(rig.create(second, json!({})), "quota");
        let sums = rig.runtime.block_on(client.read_reservations("lab"));
        let ids = BTreeSet::from_iter(sums.unwrap().into_keys());
        assert_eq!(ids, BTreeSet::from([other, created.id]));
        let row = rig.runtime.block_on(client.read_row(None, &key)).unwrap();
        assert!(row.is_none());

        rig.ask(calls::remove_sandbox(first, true)).unwrap();
        let cleared = host.reservations.clear("lab");
        rig.runtime.block_on(cleared).unwrap();
    }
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
