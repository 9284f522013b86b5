//! The groups and the volumes of a release.

use serde_json::json;
use tidepool_cluster_tests::TestHost;
use tidepool_cluster_tests::api::calls;
use tidepool_cluster_tests::output::{EXIT_INVALID, stdout_of};
use tidepool_cluster_tests::release::Release;

use super::{FIFTH, LAST, SIXTH, run_line, upgrade_daemon};
use crate::groups::{ASK, create_group, describe_pair, run_in};

/// The upgrade must not change the results of these.
const LISTINGS: [&str; 3] = ["service list running", "volume list", "volume ls free"];

/// Leaves the groups `running` and `stopped`, whose connections have counted to 1.
fn write_groups(host: &TestHost) {
    create_group(host, "running", describe_pair());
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
    let listed = LISTINGS.map(|line| run_line(&host, line));
    upgrade_daemon(&mut host);
    assert_eq!(LISTINGS.map(|line| run_line(&host, line)), listed);
    check_volumes(&host);
    check_groups(&host);
}

#[test]
fn file_without_a_name_in_a_group_of_the_last_release_is_restored() {
    let mut host = TestHost::of_release(&Release::find(LAST));
    create_group(&host, "g", describe_pair());
    let hold = "echo kept >/data/gone; exec 3</data/gone; rm /data/gone; sleep 1000 >&- 2>&- &";
    run_in(&host, "g/db", hold);
    run_line(&host, "sandbox rm g");
    upgrade_daemon(&mut host);
    run_line(&host, "restore g");
    let read = "test ! -e /data/gone && cat /proc/$(pgrep -x sleep)/fd/3";
    assert_eq!(run_in(&host, "g/db", read), "kept");
}

/// Leaves the stopped groups `resized` and `writer`, which need features of 0.6 beside `needs`.
fn write_groups_with_needs(host: &TestHost, needs: &[&str]) {
    run_line(host, "volume create out");
    let group = json!({"services": [{"name": "app", "image": "small"}]});
    let out = json!([{"name": "out", "path": "/out"}]);
    for (name, volumes) in [("resized", json!([])), ("writer", out)] {
        let request =
            json!({"name": name, "image": "", "group": group, "volumes": volumes, "needs": needs});
        let create = calls::create_sandbox(&serde_json::from_value(request).unwrap());
        host.api().ask(create).unwrap();
    }
    run_line(host, "sandbox resize resized --cpus 1");
    run_line(host, "sandbox rm resized writer");
}

/// Stands for a host of the release in a newer cluster.
fn downgrade(host: &mut TestHost, commit: &str) {
    host.stop();
    // The release's store node would refuse the newer features, of which these groups use none.
    std::fs::remove_file(host.state().join("store/features.json")).unwrap();
    host.clear_options();
    host.use_release(Some(&Release::find(commit)));
    host.start();
}

/// The release has the features of both groups, so it refuses them only for an operator's feature.
#[test]
fn last_release_refuses_a_resized_group_and_a_group_with_a_named_volume() {
    let mut host = TestHost::with_options(["--feature=datasets".into()]);
    write_groups_with_needs(&host, &["datasets"]);
    downgrade(&mut host, LAST);
    for name in ["resized", "writer"] {
        let refused = host.cli(["restore", name]);
        refused.assert_refused(EXIT_INVALID, "needs the feature datasets");
    }
    host.stop();
    host.add_option("--feature", "datasets");
    host.start();
    let resized = run_line(&host, "restore resized");
    assert_eq!(resized["sandbox"]["limits"]["cpu_millis"], 1000);
    run_line(&host, "restore writer");
    host.exec("writer", "echo later >/out/note");
    assert_eq!(
        host.cli(["volume", "read", "out", "note"]).stdout,
        "later\n"
    );
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn fifth_release_refuses_a_resized_group_and_a_group_with_a_named_volume() {
    let mut host = TestHost::new();
    write_groups_with_needs(&host, &[]);
    downgrade(&mut host, FIFTH);
    for (name, need) in [("resized", "group-resize"), ("writer", "group-volumes")] {
        let refused = host.cli(["restore", name]);
        assert!(
            refused.stderr.contains(&format!("tidepool.{need}")),
            "{refused:?}"
        );
    }
}
