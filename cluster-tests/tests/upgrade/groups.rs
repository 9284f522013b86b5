//! The groups and the volumes of a release.

use serde_json::json;
use tidepool_cluster_tests::TestHost;
use tidepool_cluster_tests::api::calls;
use tidepool_cluster_tests::output::stdout_of;
use tidepool_cluster_tests::release::Release;

use super::{LAST, run_line, upgrade_daemon};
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
    let mut host = TestHost::of_release(&Release::find(LAST));
    write_groups(&host);
    write_volumes(&host);
    let listed = LISTINGS.map(|line| run_line(&host, line));
    upgrade_daemon(&mut host);
    assert_eq!(LISTINGS.map(|line| run_line(&host, line)), listed);
    check_volumes(&host);
    check_groups(&host);
}

#[test]
fn last_release_refuses_a_resized_group_and_a_group_with_a_named_volume() {
    let mut host = TestHost::new();
    let group = json!({"services": [{"name": "app", "image": "small"}]});
    create_group(&host, "resized", group.clone());
    run_line(&host, "sandbox resize resized --cpus 1");
    run_line(&host, "volume create out");
    let volumes = json!([{"name": "out", "path": "/out"}]);
    let request = json!({"name": "writer", "image": "", "group": group, "volumes": volumes});
    let create = calls::create_sandbox(&serde_json::from_value(request).unwrap());
    host.api().ask(create).unwrap();
    run_line(&host, "sandbox rm resized writer");
    host.stop();
    host.use_release(Some(&Release::find(LAST)));
    host.start();
    for (name, need) in [("resized", "group-resize"), ("writer", "group-volumes")] {
        let refused = host.cli(["restore", name]);
        assert!(
            refused.stderr.contains(&format!("tidepool.{need}")),
            "{refused:?}"
        );
    }
}
