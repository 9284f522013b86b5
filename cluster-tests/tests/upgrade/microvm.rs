//! Emulated microVMs that a release has started and stored.

use tidepool_cluster_tests::TestHost;
use tidepool_cluster_tests::counter::{ask_counter, start_counter};
use tidepool_cluster_tests::output::stdout_of;
use tidepool_cluster_tests::release::Release;

use super::{FIFTH, FOURTH, LAST, SEVENTH, SIXTH, run_line, upgrade_daemon};

/// A file, and a setting that only the guest's kernel keeps.
const CHANGE: &str = "echo kept >/root/note; echo 17 >/proc/sys/vm/swappiness";
const DESCRIBE: &str = "cat /root/note /proc/sys/vm/swappiness";

#[test]
#[ignore = "boots emulated guests: ops/test --long"]
fn microvms_of_the_last_release_keep_their_files_memory_and_kernel() {
    check_microvms(LAST);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn microvms_of_the_seventh_release_keep_their_files_memory_and_kernel() {
    check_microvms(SEVENTH);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn microvms_of_the_sixth_release_keep_their_files_memory_and_kernel() {
    check_microvms(SIXTH);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn microvms_of_the_fifth_release_keep_their_files_memory_and_kernel() {
    check_microvms(FIFTH);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn microvms_of_the_fourth_release_keep_their_files_memory_and_kernel() {
    check_microvms(FOURTH);
}

fn check_microvms(release: &str) {
    let mut host = TestHost::prepare();
    host.use_release(Some(&Release::find(release)));
    host.add_option("--vm-accelerator", "tcg");
    host.start();
    host.import_small();
    run_line(&host, "sandbox create running small --isolation vm");
    host.exec("running", CHANGE);
    start_counter(&host, "running");
    run_line(&host, "fork running stopped");
    run_line(&host, "sandbox rm stopped");

    upgrade_daemon(&mut host);
    run_line(&host, "restore stopped");
    for name in ["running", "stopped"] {
        assert_eq!(ask_counter(&host, name), Some(2), "{name}");
        // The present daemon has taken this checkpoint, from the release's guest.
        run_line(&host, &format!("restore --force {name}"));
        assert_eq!(ask_counter(&host, name), Some(3), "{name}");
        assert_eq!(stdout_of(&host.exec(name, DESCRIBE)), "kept\n17\n");
    }
}
