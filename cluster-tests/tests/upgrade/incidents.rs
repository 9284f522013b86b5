//! The incidents of a release, and the exit codes of its commands in the background.

use tidepool_cluster_tests::TestHost;
use tidepool_cluster_tests::release::Release;

use super::listings::assert_kept;
use super::{LAST, SEVENTH, SIXTH, read_recorded_turn, run_line, upgrade_daemon};
use crate::incidents::{TRACE, list_incidents, list_told};
use crate::masks::read_mask;

const LOSS: &str = "processes_lost!";
const KEYED: &str = "exec told --key once -- true";
const EVENTS: &str = "events --kind incident.processes_lost";

#[test]
fn incidents_and_exit_codes_of_the_last_release_open_whole() {
    check_incidents(LAST);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn incidents_and_exit_codes_of_the_seventh_release_open_whole() {
    check_incidents(SEVENTH);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn incidents_and_exit_codes_of_the_sixth_release_open_whole() {
    check_incidents(SIXTH);
}

fn check_incidents(commit: &str) {
    let mut host = TestHost::of_release(&Release::find(commit));
    for name in ["told", "untold"] {
        host.create(name);
        host.exec(name, TRACE);
        assert_eq!(list_incidents(&host.kill_and_restore(name)), [LOSS]);
    }
    let told = run_line(&host, KEYED);
    assert!(list_incidents(&told["turn"]).contains(&LOSS.into()));
    let events = run_line(&host, EVENTS)["events"].clone();
    assert_eq!(events.as_array().unwrap().len(), 2, "{events}");
    host.cli(["run", "-d", "--name=job", "small", "sh", "-c", "exit 77"])
        .json();
    assert_eq!(host.cli(["wait", "job"]).code, 77);
    run_line(&host, "stop job");

    upgrade_daemon(&mut host);
    assert_kept(&events, &run_line(&host, EVENTS)["events"]);
    assert_kept(&told["turn"], &read_recorded_turn(&run_line(&host, KEYED)));
    assert_eq!(list_told(&host, "told"), [""; 0]);
    assert_eq!(list_told(&host, "untold"), [LOSS]);
    assert_eq!(list_told(&host, "untold"), [""; 0]);
    assert_eq!(host.cli(["wait", "job"]).code, 77);
    assert_eq!(read_mask(&host, "untold"), ["processes_lost"]);
}
