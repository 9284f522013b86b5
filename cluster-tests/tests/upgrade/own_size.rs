//! A host of an earlier release never meets a sandbox with `--own-size`.

use tidepool_cluster_tests::Fleet;
use tidepool_cluster_tests::output::stdout_of;
use tidepool_cluster_tests::release::Release;

use super::{LAST, upgrade_daemon};

#[test]
fn sandbox_with_own_size_stays_off_the_hosts_of_the_last_release() {
    let mut fleet = Fleet::of_release(2, &Release::find(LAST));
    upgrade_daemon(fleet.host_mut(0));
    fleet.host_mut(0).use_release(None);
    let ask = |line: &str| fleet.host(0).cli(line.split(' '));
    let assert_refused = |line: &str, reason: &str| {
        let output = ask(line);
        let said = format!("{}{}", output.stdout, output.stderr);
        assert!(output.code != 0 && said.contains(reason), "{output:?}");
    };
    let create = "sandbox create a small --own-size --cpus 3";
    assert_refused(&format!("{create} --host host-1"), "own_size");
    assert_eq!(ask(create).json()["host"], "host-0");
    for line in [
        "sandbox move a host-1",
        "fork a b --host host-1",
        "team create lab --own-size",
    ] {
        assert_refused(line, "tidepool.own-size");
    }
    assert_eq!(stdout_of(&fleet.host(1).exec("a", "nproc")), "3\n");
}
