//! A team's quota stays exact over an upgrade.

use serde_json::Value;
use tidepool_cluster_tests::network::run_in;
use tidepool_cluster_tests::release::Release;
use tidepool_cluster_tests::{CommandOutput, Fleet};
use tidepool_store_client::Client;

use super::operator::Operator;
use super::rows::run_as_member;
use super::{LAST, run_line, upgrade_daemon};

pub(super) const HOSTS: usize = 3;
const QUOTA: usize = 2;

/// A team at its quota, with the sandboxes `lasting` and `changing`.
pub(super) struct FullTeam {
    token: Value,
}

impl FullTeam {
    pub(super) fn write(fleet: &Fleet) -> Self {
        let line = format!("team create lab --image small --sandboxes {QUOTA}");
        run_line(fleet.host(0), &line);
        let token = run_line(fleet.host(0), "token create ci --team lab");
        let team = Self { token };
        for name in ["lasting", "changing"] {
            team.create(fleet, 0, name).json();
        }
        team
    }

    fn create(&self, fleet: &Fleet, i: usize, name: &str) -> CommandOutput {
        let line = format!("sandbox create {name} small");
        run_as_member(fleet.host(i), &self.token, &line)
    }

    pub(super) fn assert_full(&self, fleet: &Fleet) {
        for i in 0..HOSTS {
            let refused = self.create(fleet, i, "beyond");
            assert!(refused.stderr.contains("quota"), "host {i}: {refused:?}");
        }
    }

    /// One host frees a place, and the next host takes it.
    fn replace_sandbox(&self, fleet: &Fleet, i: usize) {
        run_as_member(fleet.host(i), &self.token, "sandbox rm --forget changing").json();
        self.create(fleet, (i + 1) % HOSTS, "changing").json();
        self.assert_full(fleet);
    }

    /// Checks the quota on each host of an upgraded cluster, and the store's sums.
    pub(super) fn check(&self, fleet: &Fleet) {
        (0..HOSTS).for_each(|i| self.replace_sandbox(fleet, i));
        let operator = Operator::connect(fleet.host(0));
        let read = async |store: Client| store.read_reservations("lab").await.unwrap();
        let open = run_in(&fleet.open_host_network(0), || Ok(operator.use_store(read)));
        assert_eq!(open.unwrap().len(), QUOTA);
    }
}

#[test]
fn quota_is_exact_on_each_host_of_a_mixed_cluster_and_after_its_upgrade() {
    let mut fleet = Fleet::of_release(HOSTS, &Release::find(LAST));
    let team = FullTeam::write(&fleet);
    for i in 0..HOSTS {
        upgrade_daemon(fleet.host_mut(i));
        fleet.wait_for_replicas(HOSTS as u64);
        team.replace_sandbox(&fleet, i);
        team.replace_sandbox(&fleet, (i + HOSTS - 1) % HOSTS);
    }
    team.check(&fleet);
}
