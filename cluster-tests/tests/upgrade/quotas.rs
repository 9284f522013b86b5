//! A team's quota stays exact while its reservations move from the sealed row into the store.

use tidepool_cluster_tests::network::run_in;
use tidepool_cluster_tests::release::Release;
use tidepool_cluster_tests::{Fleet, wait_until};
use tidepool_store_client::Client;

use super::operator::Operator;
use super::rows::run_as_member;
use super::{LAST, SIXTH, run_line, upgrade_daemon};

const HOSTS: usize = 3;
const QUOTA: usize = 2;

#[test]
fn quota_is_exact_on_each_host_of_a_mixed_cluster_and_after_its_upgrade() {
    check_quota(LAST);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn quota_of_the_sixth_release_moves_into_the_store_after_the_last_upgrade() {
    check_quota(SIXTH);
}

fn check_quota(commit: &str) {
    let release = Release::find(commit);
    let mut fleet = Fleet::of_release(HOSTS, &release);
    let team = format!("team create lab --image small --sandboxes {QUOTA}");
    run_line(fleet.host(0), &team);
    let token = run_line(fleet.host(0), "token create ci --team lab");
    let run = |fleet: &Fleet, i, line: &str| run_as_member(fleet.host(i), &token, line);
    let create = |fleet: &Fleet, i, name: &str| {
        let line = format!("sandbox create {name} small");
        run(fleet, i, &line)
    };
    // One host frees a place, and the next host takes it.
    let replace = |fleet: &Fleet, i: usize| {
        run(fleet, i, "sandbox rm --forget changing").json();
        create(fleet, (i + 1) % HOSTS, "changing").json();
        for i in 0..HOSTS {
            let refused = create(fleet, i, "beyond");
            assert!(refused.stderr.contains("quota"), "host {i}: {refused:?}");
        }
    };
    let list_open = |fleet: &Fleet| {
        let operator = Operator::connect(fleet.host(0), &release);
        // An old store node does not know the request.
        let read = async |store: Client| store.read_reservations("lab").await.unwrap_or_default();
        run_in(&fleet.open_host_network(0), || Ok(operator.use_store(read))).unwrap()
    };
    for name in ["lasting", "changing"] {
        create(&fleet, 0, name).json();
    }
    for i in 0..HOSTS {
        if commit == SIXTH {
            assert!(list_open(&fleet).is_empty());
        }
        upgrade_daemon(fleet.host_mut(i));
        fleet.wait_for_replicas(HOSTS as u64);
        replace(&fleet, i);
        replace(&fleet, (i + HOSTS - 1) % HOSTS);
    }
    wait_until("the store sums up the reservations", || {
        replace(&fleet, 0);
        !list_open(&fleet).is_empty()
    });
    (0..HOSTS).for_each(|i| replace(&fleet, i));
    assert_eq!(list_open(&fleet).len(), QUOTA);
}
