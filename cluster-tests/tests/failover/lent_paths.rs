//! Sandboxes whose mounts have left the option `lend-path`.

use tidepool_cluster_tests::Fleet;
use tidepool_cluster_tests::output::EXIT_FAILED;

use super::host_of;

fn lend_nothing(fleet: &mut Fleet, i: usize) {
    fleet.host_mut(i).stop();
    fleet.host_mut(i).add_option("--lend-path", "none");
    fleet.host_mut(i).start();
}

#[test]
fn start_goes_to_a_lender_and_without_one_the_sandbox_stays_as_it_was() {
    let mut fleet = Fleet::new(1);
    fleet.add_host_without_store();
    let dir = tempfile::tempdir().unwrap();
    let mount = format!("--mount={}:/mnt:ro", dir.path().display());
    let put_away = |fleet: &Fleet| {
        fleet.host(0).cli(["sandbox", "sleep", "asleep"]).json();
        fleet.host(0).cli(["sandbox", "stop", "stopped"]).json();
    };
    let requests = [
        ("asleep", "exec asleep -- true"),
        ("stopped", "restore stopped"),
    ];
    for (name, _) in requests {
        let create = ["sandbox", "create", name, "small", &mount];
        fleet.host(1).cli(create).json();
    }
    put_away(&fleet);

    lend_nothing(&mut fleet, 1);
    for (name, request) in requests {
        fleet.host(1).cli(request.split(' ')).json();
        assert_eq!(host_of(fleet.host(1), name), 0);
    }
    put_away(&fleet);

    lend_nothing(&mut fleet, 0);
    for host in [fleet.host(0), fleet.host(1)] {
        for (name, request) in requests {
            let refused = host.cli(request.split(' '));
            assert!(refused.stdout.contains("does not lend"), "{refused:?}");
            // A sandbox that the cluster wants to start would have a reason for running nowhere.
            let shown = host.cli(["sandbox", "show", name]).json();
            assert!(shown["stranded"].is_null(), "{shown}");
        }
        host.cli(["fork", "stopped", "copy"])
            .assert_refused(EXIT_FAILED, "does not lend");
        assert!(host.find_condition("sandbox_stranded").is_none());
    }
}
