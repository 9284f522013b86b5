//! A host without a store node: others cannot connect to it, and an operator takes it out.

use tidepool_cluster_tests::counter::{ask_counter, start_counter};
use tidepool_cluster_tests::output::EXIT_UNAVAILABLE;
use tidepool_cluster_tests::{Fleet, issue_certificate, wait_until};

use super::host_of;

#[test]
fn host_behind_a_broken_link_is_reached_by_a_detour_or_reported_and_can_be_taken_out() {
    let mut fleet = Fleet::new(2);
    fleet.add_host_without_store();
    let (near, far) = (fleet.host(1), fleet.host(2));
    far.create("a");
    start_counter(far, "a");
    let check_listing = || {
        let list = near.cli(["sandbox", "list"]).json();
        assert!(
            list[0]["state"] == "running" && list[0]["host"] == "host-2",
            "{list}"
        );
        assert_eq!(near.cli(["host", "list"]).json()[2]["sandboxes"], 1);
    };

    fleet.separate(1, 2);
    check_listing();
    assert_eq!(ask_counter(near, "a"), Some(2));
    assert_eq!(host_of(near, "a"), 2);
    near.wait_for_condition("host_unreachable");

    fleet.close_api_port(2);
    check_listing();
    let failed = near.cli(["exec", "a", "--", "true"]);
    assert_eq!(failed.code, EXIT_UNAVAILABLE, "{failed:?}");
    assert!(failed.stdout.contains("let TCP pass"), "{failed:?}");
    fleet.heal();
    near.wait_for_end_of_condition("host_unreachable");

    let dir = tempfile::tempdir().unwrap();
    let [user, operator] = ["user", "operator"]
        .map(|role| issue_certificate(&near.state().join("store"), role, &dir.path().join(role)));
    let run_as = |identity: &std::path::Path, line: &str| {
        let mut command = far.command(line.split(' '));
        command.env("TIDEPOOL_HOSTS", fleet.addr(2));
        fleet.client(command.env("TIDEPOOL_IDENTITY", identity))
    };
    let (evacuate, remove) = ("host evacuate host-2 --deadline 170s", "host remove host-2");
    for line in ["host drain host-2", evacuate, remove] {
        let refused = run_as(&user, line);
        assert!(refused.stdout.contains("an operator's"), "{refused:?}");
    }
    run_as(&operator, "host drain host-0").json();
    far.cli(["host", "drain", "--undo", "host-0"]).json();
    run_as(&operator, evacuate).json();
    assert_eq!(ask_counter(near, "a"), Some(3));
    wait_until("it is removed", || run_as(&operator, remove).code == 0);
    fleet.drop_removed_host();
}
