//! The web console: the requests that it is built on, its guards, and its page in Chromium.

mod access;
mod views;

use std::path::PathBuf;
use std::process::Command;

use tidepool_cluster_tests::clients::run_client;
use tidepool_cluster_tests::records::RecordedFleet;
use tidepool_cluster_tests::{TestHost, program, run_command};

/// Installs what the tests in `ops/console/tests` need, and returns the command for one file.
fn prepare_browser_test(name: &str) -> Command {
    let script = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../ops/console/run");
    run_command(&script, &["prepare-tests"]);
    let mut command = Command::new(script);
    command.args(["test", name]);
    command.env("TIDEPOOL_TEST_CLI", program("tidepool"));
    command
}

#[test]
fn browser_on_a_lone_host_opens_a_diff_and_rolls_back_while_markup_stays_text() {
    let (mut test, host) = (prepare_browser_test("cluster"), TestHost::new());
    test.env_remove("TIDEPOOL_HOSTS");
    test.env("TIDEPOOL_SOCKET", host.socket());
    assert!(test.status().unwrap().success());
}

#[test]
#[ignore = "takes minutes: ops/test --long"]
fn browser_follows_a_failover_opens_a_diff_and_rolls_back_while_markup_stays_text() {
    assert!(run_client(&mut prepare_browser_test("cluster")).success());
}

#[test]
#[ignore = "writes 20,000 records"]
fn views_of_ten_thousand_sandboxes_and_turns_load_only_what_they_show() {
    let mut test = prepare_browser_test("scale");
    let mut fleet = RecordedFleet::start().unwrap();
    fleet.host.create("long");
    fleet.host.exec("long", "echo again");
    fleet.host.cli(["sandbox", "rm", "long"]).json();
    fleet.add_turns("long", 10_000).unwrap();
    let names = (1..10_000).map(|n| format!("record-{n:04}"));
    fleet.add_records(names).unwrap();
    let status = test.env("TIDEPOOL_SOCKET", fleet.host.socket()).status();
    fleet.host.cli(["sandbox", "rm", "--forget", "long"]).json();
    fleet.host.stop_for_good();
    assert!(status.unwrap().success());
}
