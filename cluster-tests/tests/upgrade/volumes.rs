//! The store node, the collection and the backups of a release without volumes keep them.

use serde_json::json;
use tidepool_cluster_tests::Fleet;
use tidepool_cluster_tests::output::{EXIT_CONFLICT, stdout_of};
use tidepool_cluster_tests::release::Release;

use super::{FOURTH, run_line};

#[test]
#[ignore = "starts two releases, and backs up an image: ops/test --long"]
fn release_0_4_collects_no_volume_and_leaves_its_writer_alone() {
    let mut fleet = Fleet::of_release(1, &Release::find(FOURTH));
    fleet.add_host_without_store();
    let (old, new) = (fleet.host(0), fleet.host(1));
    run_line(new, "volume create data");
    run_line(new, "sandbox create writer small --volume data:/v");
    let fill = "head -c 2M /dev/urandom > /v/file; sha256sum < /v/file";
    let sum = stdout_of(&new.exec("writer", fill));
    let refused = new.cli(["sandbox", "move", "writer", "host-0"]);
    refused.assert_refused(EXIT_CONFLICT, "which host host-0 lacks");
    run_line(new, "sandbox rm writer");
    for line in ["restore writer", "sandbox rm --forget writer"] {
        let refused = old.cli(line.split(' '));
        assert!(refused.stderr.contains("no sandbox"), "{refused:?}");
    }
    run_line(new, "sandbox rm --forget writer");

    assert_eq!(run_line(old, "image list").as_array().unwrap().len(), 1);
    run_line(old, "image prune");
    for _ in 0..2 {
        run_line(old, "gc run --grace 0s");
    }
    let location = old.state().with_file_name("backups");
    let location = format!("--location {}", location.display());
    let backup = run_line(old, &format!("backup create {location}"));
    assert_eq!(backup["backup"]["missing"], json!([]), "{backup}");
    run_line(new, "volume rm data");
    let collected = run_line(old, "gc run --grace 0s");
    assert!(collected["garbage_bytes"].as_u64() > Some(1 << 20));
    run_line(new, &format!("backup restore {location}"));
    run_line(new, "sandbox create reader small --volume data:/v:ro");
    assert_eq!(stdout_of(&new.exec("reader", "sha256sum < /v/file")), sum);
}
