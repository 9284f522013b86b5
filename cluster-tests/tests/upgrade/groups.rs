//! The groups and the volumes of a release.

use serde_json::json;
use tidepool_cluster_tests::TestHost;
use tidepool_cluster_tests::output::stdout_of;
use tidepool_cluster_tests::release::Release;

use super::listings::Listings;
use super::{FIFTH, LAST, SEVENTH, SIXTH, post, run_line, upgrade_daemon};
use crate::groups::{ASK, describe_pair, run_in};

/// The upgrade must not change the results of these.
const LISTINGS: [&str; 3] = ["service list running", "volume list", "volume ls free"];

fn create_pair(host: &TestHost, name: &str) {
    let request = json!({"name": name, "image": "", "group": describe_pair()});
    post(host, "strict/sandboxes", &request);
}

/// Leaves the groups `running` and `stopped`, whose connections have counted to 1.
fn write_groups(host: &TestHost) {
    create_pair(host, "running");
    run_in(
        host,
        "running/db",
        "echo 1 | tee /data/v /scratch/t /root/f",
    );
    assert_eq!(run_in(host, "running/app", ASK), "1");
    run_line(host, "fork running stopped");
    run_line(host, "sandbox rm stopped");
}

fn check_groups(host: &TestHost) {
    run_line(host, "restore stopped");
    for name in ["running", "stopped"] {
        let app = format!("{name}/app");
        assert_eq!(run_in(host, &app, ASK), "2", "{name}");
        // The present daemon has taken this checkpoint, of the release's processes.
        run_line(host, &format!("restore --force {name}"));
        assert_eq!(run_in(host, &app, ASK), "3", "{name}");
        let files = run_in(
            host,
            &format!("{name}/db"),
            "cat /data/v /scratch/t /root/f",
        );
        assert_eq!(files, "1\n1\n1", "{name}");
    }
}

/// Leaves the volume `free` without a writer, and `held` with a stopped one.
fn write_volumes(host: &TestHost) {
    run_line(host, "volume create free");
    run_line(host, "volume create held");
    run_line(host, "sandbox create filler small --volume free:/v");
    host.exec("filler", "echo free >/v/note");
    run_line(host, "sandbox rm --forget filler");
    run_line(host, "sandbox create writer small --volume held:/v");
    host.exec("writer", "echo held >/v/note");
    run_line(host, "sandbox rm writer");
}

fn check_volumes(host: &TestHost) {
    run_line(host, "gc run --grace 0s");
    let rival = host.cli("sandbox create rival small --volume held:/v".split(' '));
    assert!(rival.stderr.contains("is the writer"), "{rival:?}");
    run_line(host, "restore writer");
    host.exec("writer", "echo later >>/v/note");
    run_line(
        host,
        "sandbox create reader small --volume free:/a --volume held:/b:ro",
    );
    let notes = stdout_of(&host.exec("reader", "cat /a/note /b/note"));
    assert_eq!(notes, "free\nheld\nlater\n");
}

#[test]
fn groups_and_volumes_of_the_last_release_open_whole() {
    check_groups_and_volumes(LAST);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn groups_and_volumes_of_the_seventh_release_open_whole() {
    check_groups_and_volumes(SEVENTH);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn groups_and_volumes_of_the_sixth_release_open_whole() {
    check_groups_and_volumes(SIXTH);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn groups_and_volumes_of_the_fifth_release_open_whole() {
    check_groups_and_volumes(FIFTH);
}

fn check_groups_and_volumes(commit: &str) {
    let mut host = TestHost::of_release(&Release::find(commit));
    write_groups(&host);
    write_volumes(&host);
    let listed = Listings::record(&host, commit, &LISTINGS);
    upgrade_daemon(&mut host);
    listed.check(&host);
    check_volumes(&host);
    check_groups(&host);
}

#[test]
fn file_without_a_name_in_a_group_of_the_last_release_is_restored() {
    check_file_without_a_name(LAST);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn file_without_a_name_in_a_group_of_the_seventh_release_is_restored() {
    check_file_without_a_name(SEVENTH);
}

fn check_file_without_a_name(commit: &str) {
    let mut host = TestHost::of_release(&Release::find(commit));
    create_pair(&host, "g");
    let hold = "echo kept >/data/gone; exec 3</data/gone; rm /data/gone; sleep 1000 >&- 2>&- &";
    run_in(&host, "g/db", hold);
    run_line(&host, "sandbox rm g");
    upgrade_daemon(&mut host);
    run_line(&host, "restore g");
    let read = "test ! -e /data/gone && cat /proc/$(pgrep -x sleep)/fd/3";
    assert_eq!(run_in(&host, "g/db", read), "kept");
}
