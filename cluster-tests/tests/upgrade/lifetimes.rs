//! The times to live, the labels, the raised limits and the logs of a release.

use serde_json::json;
use tidepool_cluster_tests::output::EXIT_NOT_FOUND;
use tidepool_cluster_tests::release::Release;
use tidepool_cluster_tests::{TestHost, wait_until};

use super::{FIFTH, LAST, SEVENTH, SIXTH, run_line, upgrade_daemon};
use crate::logs::{SERVER, read_log, serve};

#[test]
fn lifetimes_labels_limits_and_logs_of_the_last_release_open_whole() {
    check_lifetimes_and_logs(LAST);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn lifetimes_labels_limits_and_logs_of_the_seventh_release_open_whole() {
    check_lifetimes_and_logs(SEVENTH);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn lifetimes_labels_limits_and_logs_of_the_sixth_release_open_whole() {
    check_lifetimes_and_logs(SIXTH);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn lifetimes_labels_limits_and_logs_of_the_fifth_release_open_whole() {
    check_lifetimes_and_logs(FIFTH);
}

fn check_lifetimes_and_logs(commit: &str) {
    let mut host = TestHost::of_release(&Release::find(commit));
    let options = "--ttl 2h --on-expiry remove --label job=7 --memory 32M";
    run_line(&host, &format!("sandbox create a small {options}"));
    run_line(&host, "sandbox resize a --memory 64M");
    host.exec("a", &format!("echo first; {SERVER}"));
    serve(&host, "a", "1");
    let before = run_line(&host, "sandbox show a");
    run_line(&host, "sandbox rm a");

    upgrade_daemon(&mut host);
    run_line(&host, "restore a");
    serve(&host, "a", "2");
    assert_eq!(read_log(&host, "a"), "first\nserved 1\nserved 2\n");
    let after = &run_line(&host, "sandbox list --label job=7")[0];
    assert_eq!(after["id"], before["id"]);
    assert_eq!(after["limits"], before["limits"]);
    assert_eq!(after["limits"]["memory_bytes"], json!(64 << 20));
    assert_eq!(after["lifetime"]["ttl_s"], 7200);
    // The stored setting still says what an expiry does.
    run_line(&host, "sandbox renew a --ttl 1s");
    wait_until("it is removed", || {
        host.cli(["sandbox", "show", "a"]).code == EXIT_NOT_FOUND
    });
}
