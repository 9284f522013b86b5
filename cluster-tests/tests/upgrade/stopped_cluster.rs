//! All three hosts of a release are stopped, and start upgraded. That way is open to every release.

use serde_json::Value;
use tidepool_cluster_tests::Fleet;
use tidepool_cluster_tests::counter::{ask_counter, start_counter};
use tidepool_cluster_tests::output::{id_of, stdout_of};
use tidepool_cluster_tests::release::Release;

use super::listings::{Listings, assert_kept};
use super::quotas::{FullTeam, HOSTS};
use super::{FOURTH, LAST, SEVENTH, SIXTH, read_recorded_turn, run_line};

const KEYED: &str = "seq 100000 >/root/large; echo ran >>/root/once; date +%N";
const DESCRIBE: &str = "md5sum /root/large; cat /root/once";
/// The upgrade must not change the results of these.
const LISTINGS: [&str; 4] = [
    "image list",
    "retention show",
    "token list",
    "egress show ruled",
];

/// A running sandbox whose counter is at 1, with the results of its release.
struct WrittenSandbox {
    name: String,
    id: String,
    keyed: Value,
    files: String,
}

fn run_keyed(fleet: &Fleet, i: usize, name: &str) -> Value {
    let argv = ["exec", name, "--key=once", "--", "sh", "-c", KEYED];
    fleet.host(i).cli(argv).json()
}

impl WrittenSandbox {
    fn write(fleet: &Fleet, i: usize) -> Self {
        let (host, name) = (fleet.host(i), format!("s{i}"));
        let created = host.create(&name);
        if created["host"] != format!("host-{i}") {
            run_line(host, &format!("sandbox move {name} host-{i}"));
        }
        start_counter(host, &name);
        Self {
            id: id_of(&created),
            keyed: run_keyed(fleet, i, &name),
            files: stdout_of(&host.exec(&name, DESCRIBE)),
            name,
        }
    }

    /// Checks it as the upgrade has left it, and again after a move to another host.
    fn check(&self, fleet: &Fleet, i: usize) {
        let (host, name) = (fleet.host(i), &self.name);
        for count in [2, 3] {
            assert_eq!(ask_counter(host, name), Some(count), "{name}");
            let again = run_keyed(fleet, i, name);
            assert_eq!(again["replayed"], true, "{again}");
            assert_kept(&self.keyed["turn"], &read_recorded_turn(&again));
            assert_eq!(stdout_of(&again), stdout_of(&self.keyed));
            assert_eq!(stdout_of(&host.exec(name, DESCRIBE)), self.files);
            let shown = run_line(host, &format!("sandbox show {name}"));
            assert_eq!(id_of(&shown), self.id);
            if count == 2 {
                let other = usize::from(shown["host"] == "host-0");
                run_line(host, &format!("sandbox move {name} host-{other}"));
            }
        }
    }
}

/// Uses the features that releases 0.5 to 0.8 have brought. None of them may wait for an agreement.
fn check_later_features(fleet: &Fleet) {
    let host = fleet.host(0);
    run_line(host, "volume create data");
    run_line(host, "team create sized --image small --own-size");
    run_line(host, "retention set --team sized --keep-last 2");
    run_line(
        host,
        "retention set --auto --expire-sleeping 7d --expire-images 7d",
    );
    for i in 0..HOSTS {
        let options = "--own-size --cpus 3 --ttl 1h --label job=7 --volume data:/v:ro";
        run_line(
            host,
            &format!("sandbox create new{i} small {options} --host host-{i}"),
        );
        run_line(host, &format!("sandbox resize new{i} --cpus 5"));
        assert_eq!(stdout_of(&host.exec(&format!("new{i}"), "nproc")), "5\n");
    }
    let labelled = run_line(host, "sandbox list --label job=7");
    assert_eq!(labelled.as_array().unwrap().len(), HOSTS, "{labelled}");
}

fn check_stopped_cluster(commit: &str) {
    let mut fleet = Fleet::of_release(HOSTS, &Release::find(commit));
    let sandboxes = Vec::from_iter((0..HOSTS).map(|i| WrittenSandbox::write(&fleet, i)));
    let team = FullTeam::write(&fleet);
    run_line(fleet.host(0), "retention set --keep-last 7 --daily 3");
    run_line(
        fleet.host(0),
        "sandbox create ruled small --allow good.test",
    );
    let listed = Listings::record(fleet.host(0), commit, &LISTINGS);

    fleet.upgrade_all();
    (0..HOSTS).for_each(|i| listed.check(fleet.host(i)));
    team.assert_full(&fleet);
    check_later_features(&fleet);
    // A collection must find all that the old records need.
    assert_eq!(run_line(fleet.host(0), "gc run --grace 0s")["missing"], 0);
    for (i, sandbox) in sandboxes.iter().enumerate() {
        sandbox.check(&fleet, i);
    }
    team.check(&fleet);
}

#[test]
fn stopped_cluster_of_the_last_release_starts_upgraded_and_whole() {
    check_stopped_cluster(LAST);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn stopped_cluster_of_the_seventh_release_starts_upgraded_and_whole() {
    check_stopped_cluster(SEVENTH);
}

/// The reservations of its team lie in a sealed row, and have to move into the store's sums.
#[test]
#[ignore = "builds another release: ops/test --long"]
fn stopped_cluster_of_the_sixth_release_starts_upgraded_and_whole() {
    check_stopped_cluster(SIXTH);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn stopped_cluster_of_the_fourth_release_starts_upgraded_and_whole() {
    check_stopped_cluster(FOURTH);
}
