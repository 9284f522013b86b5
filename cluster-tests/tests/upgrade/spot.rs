//! The tokens for spot hosts that a release has issued and revoked.

use serde_json::Value;
use tidepool_cluster_tests::counter::{ask_counter, start_counter};
use tidepool_cluster_tests::release::Release;
use tidepool_cluster_tests::{Fleet, TestHost, wait_until};

use super::{LAST, SEVENTH, run_line, upgrade_daemon};

fn configure_spot_host(host: &mut TestHost, invitation: &Value) {
    host.clear_options();
    host.add_option("--host-name", "host-1");
    host.add_option("--spot", "none");
    host.add_option("--join", invitation["token"].as_str().unwrap());
}

#[test]
fn spot_token_of_the_last_release_admits_a_host_unless_it_was_revoked() {
    check_spot_tokens(LAST);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn spot_token_of_the_seventh_release_admits_a_host_unless_it_was_revoked() {
    check_spot_tokens(SEVENTH);
}

fn check_spot_tokens(commit: &str) {
    let mut fleet = Fleet::of_release(1, &Release::find(commit));
    let [valid, revoked] = [(); 2].map(|()| run_line(fleet.host(0), "host invite --spot"));
    let serial = revoked["serial"].as_str().unwrap();
    run_line(fleet.host(0), &format!("certificate revoke {serial}"));
    fleet.host(0).create("a");
    start_counter(fleet.host(0), "a");

    upgrade_daemon(fleet.host_mut(0));
    fleet.add_lone_host();
    let spot = fleet.host_mut(1);
    spot.stop();
    configure_spot_host(spot, &revoked);
    let refusal = spot.start_refused();
    assert!(refusal.contains("revoked"), "{refusal}");
    configure_spot_host(spot, &valid);
    spot.start();
    let lasting = fleet.host(0);
    wait_until("the spot host is active", || {
        run_line(lasting, "host list")[1]["state"] == "active"
    });
    run_line(lasting, "sandbox move a host-1");
    assert_eq!(ask_counter(lasting, "a"), Some(2));
    assert_eq!(run_line(lasting, "sandbox show a")["host"], "host-1");
}
