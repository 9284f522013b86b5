//! Times to live.

use std::time::Duration;

use serde_json::json;
use tidepool_host_client::calls;

use super::rig::{Rig, parse};

const HOUR: Duration = Duration::from_secs(3600);

#[test]
fn sandbox_and_its_fork_are_removed_unless_they_are_renewed() {
    let rig = Rig::start();
    for name in ["kept", "orphan"] {
        let lifetime = json!({"ttl_s": 3 * 3600, "on_expiry": "remove"});
        rig.create(name, lifetime).unwrap();
    }
    rig.create("plain", json!({})).unwrap();
    rig.ask(calls::fork_sandbox(
        "orphan",
        &parse(json!({"name": "fork"})),
    ))
    .unwrap();
    rig.pass_time(2 * HOUR);
    assert_eq!(rig.list_names(), ["fork", "kept", "orphan", "plain"]);
    rig.ask(calls::renew_sandbox("kept", &Default::default()))
        .unwrap();
    rig.pass_time(2 * HOUR);
    assert_eq!(rig.list_names(), ["kept", "plain"]);
    rig.pass_time(HOUR);
    assert_eq!(rig.list_names(), ["plain"]);
}

#[test]
fn expired_sandbox_sleeps_and_its_wake_renews_it() {
    let rig = Rig::start();
    let created = rig.create("a", json!({"ttl_s": 3600})).unwrap();
    rig.exec("a", "touch note", json!({})).unwrap();
    let show = || rig.ask(calls::show_sandbox("a")).unwrap();
    rig.pass_time(HOUR - Duration::from_secs(2));
    assert_eq!(show().asleep_since_ms, None);
    rig.pass_time(HOUR);
    let slept_ms = show().asleep_since_ms.unwrap();
    assert!(slept_ms >= created.lifetime.unwrap().end_ms());
    assert_eq!(rig.exec("a", "ls", json!({})).unwrap().output, "note\n");
    assert_eq!(show().lifetime.unwrap().renewed_ms, slept_ms);

    let renew = |request| rig.ask(calls::renew_sandbox("a", &parse(request)));
    renew(json!({"ttl_s": 0})).unwrap();
    let refusal = renew(json!({"on_expiry": "remove"})).unwrap_err();
    assert!(
        refusal.message.contains("needs a time to live"),
        "{refusal}"
    );
    rig.pass_time(1000 * HOUR);
    assert_eq!(show().asleep_since_ms, None);
}
