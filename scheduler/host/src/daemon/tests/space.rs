//! Tests of the store's space: its report, and the rules that bound it.

use serde_json::{Value, json};
use tidepool_host_client::calls;
use tidepool_proto::api::retention::{Keep, SetRule};
use tidepool_proto::api::space::UsageKind::{self, Images, Sleeping, Snapshots, Templates};
use tidepool_testing::wait_until;

use super::rig::{Rig, parse};

const SNAPSHOT: &str = "e2b0123456789abcdef0123-snapshot";
const TEMPLATE: &str = "e2b-template-tpl0123456789abcdef0123";

/// Starts a host with one sandbox of each kind, and waits until the store knows of the sleep.
fn start_with_all_kinds() -> Rig {
    let rig = Rig::start();
    for name in ["awake", "sleeper", "stopped"] {
        rig.create(name, json!({})).unwrap();
    }
    for name in [SNAPSHOT, TEMPLATE, "plain-snapshot"] {
        let fork = parse(json!({"name": name, "stopped": true, "annotation": "text"}));
        rig.ask(calls::fork_sandbox("awake", &fork)).unwrap();
    }
    rig.ask(calls::stop_sandbox("stopped")).unwrap();
    rig.ask(calls::put_to_sleep("sleeper")).unwrap();
    wait_until("the sleep is marked", || {
        !preview(&rig, json!({"sleeping_ms": 1000})).is_empty()
    });
    rig
}

fn build_rule(expire: Value) -> SetRule {
    parse(json!({"keep": {"last": Keep::ALL}, "auto": true, "expire": expire}))
}

fn preview(rig: &Rig, expire: Value) -> Vec<(UsageKind, String)> {
    let shown = rig.ask(calls::preview_rule(&build_rule(expire))).unwrap();
    let kinds = shown.expiring.unwrap().into_iter();
    kinds.map(|one| (one.kind, one.names.join(" "))).collect()
}

#[test]
fn each_kind_expires_only_by_its_own_option_as_the_dry_run_has_told() {
    let rig = start_with_all_kinds();
    let mut left = rig.list_names();
    for (option, kind, name) in [
        ("snapshots_ms", Snapshots, SNAPSHOT),
        ("templates_ms", Templates, TEMPLATE),
        ("sleeping_ms", Sleeping, "sleeper"),
    ] {
        let expire = json!({option: 1000});
        assert_eq!(preview(&rig, expire.clone()), [(kind, name.into())]);
        rig.ask(calls::set_rule(&build_rule(expire))).unwrap();
        left.retain(|other| other != name);
        wait_until("it has expired", || {
            !rig.list_names().contains(&name.into())
        });
        assert_eq!(rig.list_names(), left);
    }
    assert_eq!(left, ["awake", "plain-snapshot", "stopped"]);
}

#[test]
fn woken_sandbox_and_restored_snapshot_do_not_expire_and_a_fork_counts_as_a_use() {
    let rig = start_with_all_kinds();
    rig.exec("sleeper", "ls", json!({})).unwrap();
    assert_eq!(preview(&rig, json!({"sleeping_ms": 1000})), []);

    let id = rig.ask(calls::show_sandbox(SNAPSHOT)).unwrap().id;
    let read_use = || {
        let rest = rig.daemon.host.store.client.read_rest(id);
        rig.runtime.block_on(rest).unwrap().unwrap().since_ms
    };
    assert_eq!(read_use(), None);
    let fork = parse(json!({"name": "child"}));
    rig.ask(calls::fork_sandbox(SNAPSHOT, &fork)).unwrap();
    // Further uses leave no note for a while, so a short rule must not count from this moment.
    assert!(read_use() > Some(tidepool_basics::clock::now_ms()));
    rig.ask(calls::restore_sandbox(SNAPSHOT, &Default::default()))
        .unwrap();
    assert_eq!(preview(&rig, json!({"snapshots_ms": 1000})), []);
}

#[test]
fn collection_counts_each_stored_byte_once() {
    let rig = Rig::start();
    let (dir, data) = (rig.make_dir("large"), rand::random::<[u8; 4096]>());
    std::fs::write(dir.join("data"), data).unwrap();
    for name in ["large", "twin"] {
        let import = json!({"name": name, "source": dir});
        rig.ask(calls::import_image(&parse(import))).unwrap();
    }
    rig.ask(calls::run_gc(&parse(json!({})))).unwrap();
    let space = rig.ask(calls::show_space()).unwrap();
    let [row] = &space.store.rows[..] else {
        panic!("{space:?}");
    };
    let stored = rig.ask(calls::read_status()).unwrap().store.chunk_bytes;
    assert_eq!((row.kind, &row.team, row.bytes), (Images, &None, stored));
    assert!((4096..8192).contains(&stored), "{stored}");
    assert!(
        space.hosts[0].images >= 2 && space.hosts[0].bytes >= 4096,
        "{space:?}"
    );
}
