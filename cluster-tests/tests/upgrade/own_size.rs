//! The sandboxes and teams of a release whose programs count their own size.

use tidepool_cluster_tests::TestHost;
use tidepool_cluster_tests::counter::{ask_counter, start_counter};
use tidepool_cluster_tests::output::stdout_of;
use tidepool_cluster_tests::release::Release;

use super::{LAST, run_line, upgrade_daemon};

#[test]
fn sandboxes_and_teams_of_the_last_release_keep_their_own_size() {
    let mut host = TestHost::of_release(&Release::find(LAST));
    run_line(&host, "team create lab --image small --own-size");
    run_line(&host, "sandbox create running small --own-size --cpus 3");
    start_counter(&host, "running");
    run_line(&host, "fork running stopped");
    run_line(&host, "sandbox rm stopped");

    upgrade_daemon(&mut host);
    let count_cpus = |name| stdout_of(&host.exec(name, "nproc"));
    run_line(&host, "restore stopped");
    for name in ["running", "stopped"] {
        assert_eq!(count_cpus(name), "3\n", "{name}");
        run_line(&host, &format!("sandbox resize {name} --cpus 5"));
        run_line(&host, &format!("restore --force {name}"));
        assert_eq!(count_cpus(name), "5\n", "{name}");
        assert_eq!(ask_counter(&host, name), Some(2), "{name}");
    }
    run_line(&host, "sandbox create new small --team lab --cpus 3");
    assert_eq!(count_cpus("lab~new"), "3\n");
}
