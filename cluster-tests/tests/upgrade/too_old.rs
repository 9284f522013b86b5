//! A program from before the last release is refused with the versions and the way out.

use tidepool_cluster_tests::counter::{ask_counter, start_counter};
use tidepool_cluster_tests::output::{EXIT_FAILED, stdout_of};
use tidepool_cluster_tests::release::Release;
use tidepool_cluster_tests::{CommandOutput, Fleet, TestHost};
use tidepool_proto::release::VERSION;

use super::python::run_python;
use super::{SEVENTH, SIXTH, run_line};

#[track_caller]
fn assert_says(text: &str, message: &str) {
    assert!(text.contains(message), "expected {message:?}: {text}");
}

fn count_hosts(fleet: &Fleet) -> usize {
    run_line(fleet.host(0), "host list")
        .as_array()
        .unwrap()
        .len()
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn host_of_the_seventh_release_is_refused_until_it_is_upgraded() {
    let mut fleet = Fleet::new(1);
    let old = fleet.prepare_host_without_store();
    old.use_release(Some(&Release::find(SEVENTH)));
    let message = format!(
        "host host-1 runs a release before 0.8, and the store runs {VERSION}, which needs 0.8 or \
         newer; upgrade the host"
    );
    assert_says(&old.start_refused(), &message);
    assert_eq!(count_hosts(&fleet), 1);

    fleet.host_mut(1).use_release(None);
    fleet.host_mut(1).start();
    let created = run_line(fleet.host(1), "sandbox create a small --host host-1");
    assert_eq!(created["host"], "host-1");
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn store_node_of_the_seventh_release_cannot_join() {
    let fleet = Fleet::new(1);
    let log = fleet.refuse_release(Some(&Release::find(SEVENTH)), &fleet.invite());
    let message = format!(
        "the new store node runs a release before 0.8, and the cluster runs {VERSION}, which needs \
         0.8 or newer; upgrade this machine before it joins"
    );
    assert_says(&log, &message);
    assert_eq!(count_hosts(&fleet), 1);
    // A member that never starts would take the majority from this cluster.
    fleet.host(0).create("a");
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn present_host_does_not_join_a_cluster_of_the_sixth_release() {
    let fleet = Fleet::of_release(1, &Release::find(SIXTH));
    let message = format!(
        "cannot join the cluster: the store runs 0.6.0, and this program runs {VERSION}, which \
         needs 0.8 or newer; upgrade the store's nodes first"
    );
    assert_says(&fleet.refuse(&fleet.invite()), &message);
    let nodes = run_line(fleet.host(0), "node list");
    assert_eq!(nodes.as_array().map(Vec::len), Some(1), "{nodes}");
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn node_that_is_upgraded_alone_in_the_seventh_release_exits_and_can_go_back() {
    let release = Release::find(SEVENTH);
    let mut fleet = Fleet::of_release(3, &release);
    run_line(fleet.host(0), "sandbox create a small --host host-0");
    fleet.host(0).exec("a", "echo kept >/root/note");
    start_counter(fleet.host(0), "a");
    let check_sandbox = |host: &TestHost, count| {
        assert_eq!(stdout_of(&host.exec("a", "cat /root/note")), "kept\n");
        assert_eq!(ask_counter(host, "a"), Some(count));
    };

    let alone = fleet.host_mut(0);
    alone.stop();
    alone.use_release(None);
    let message = format!(
        "runs 0.7.0, and store node 1 runs {VERSION}, which needs 0.8 or newer; upgrade all store \
         nodes to 0.8 first, or stop them all and upgrade them together"
    );
    assert_says(&alone.start_refused(), &message);
    alone.use_release(Some(&release));
    alone.start();
    fleet.wait_for_replicas(3);
    check_sandbox(fleet.host(0), 2);

    fleet.upgrade_all();
    check_sandbox(fleet.host(0), 3);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn present_clients_refuse_a_host_of_the_seventh_release_and_change_nothing() {
    let message = "the host runs 0.7.0, and this client needs 0.8 or newer; upgrade the host";
    let host = TestHost::of_release(&Release::find(SEVENTH));
    run_line(&host, "sandbox create a small --label job=7");
    for line in [
        "status",
        "sandbox create b small",
        "sandbox rm --forget --label job=7",
    ] {
        let output = host.command_of(None, line.split(' ')).output();
        CommandOutput::from(output.unwrap()).assert_refused(EXIT_FAILED, message);
    }
    for call in ["create('small')", "remove_sandboxes(labels={'job': '7'})"] {
        let script = format!("with tidepool.Client(HOSTS) as client: client.{call}");
        run_python(&host, None, &script).assert_refused(EXIT_FAILED, message);
    }
    let listed = run_line(&host, "sandbox list");
    assert_eq!(listed.as_array().unwrap().len(), 1, "{listed}");
    assert_eq!(listed[0]["state"], "running");
}
