//! Volumes under retention rules, collections and backups.

use serde_json::json;
use tidepool_cluster_tests::{TestHost, wait_until};

use super::{read_file, run, run_inside};

const FILL: &str = "head -c 2M /dev/urandom > /v/data; sha256sum < /v/data";
const CHECK: &str = "sha256sum < /v/data";

fn collect_garbage(host: &TestHost) -> u64 {
    let report = run(host, "gc run --grace 0s");
    report["garbage_bytes"].as_u64().unwrap()
}

/// Returns the volume's name and the sum of its file.
fn fill_volume(host: &TestHost, name: &'static str) -> (&'static str, String) {
    run(host, &format!("volume create {name}"));
    let create = format!("sandbox create {name} small --volume {name}:/v");
    run(host, &create);
    (name, run_inside(host, name, FILL))
}

#[test]
fn collection_keeps_the_chunks_of_volumes_and_a_backup_brings_them_back() {
    let host = TestHost::with_options(["--retention=expire-stopped=1s".into()]);
    let filled = ["forgotten", "expired", "held"].map(|name| fill_volume(&host, name));
    run(&host, "sandbox rm --forget forgotten");
    run(&host, "sandbox rm expired");
    wait_until("the stopped writer expires", || {
        run(&host, "volume show expired")["writer"].is_null()
    });
    for _ in 0..2 {
        collect_garbage(&host);
    }

    // A backup reads each chunk from the store, and none from a cache of the host.
    let location = host.state().with_file_name("backups");
    let location = format!("--location {}", location.display());
    let backup = run(&host, &format!("backup create {location}"));
    assert_eq!(backup["backup"]["missing"], json!([]), "{backup}");
    run(&host, "sandbox rm --forget held");
    for (name, _) in &filled {
        run(&host, &format!("volume rm {name}"));
    }
    // The Bloom filter of a collection may spare some chunks.
    assert!(collect_garbage(&host) > 5 << 20);

    let restored = run(&host, &format!("backup restore held {location}"));
    assert_eq!(restored["volumes"], json!(["held"]));
    run_inside(&host, "held", "echo later > /v/note");
    assert_eq!(read_file(&host, "held", "note"), "later\n");
    let restored = run(&host, &format!("backup restore {location}"));
    assert_eq!(restored["volumes"], json!(["expired", "forgotten"]));
    run(&host, "sandbox rm --forget held");
    for (name, sum) in filled {
        let create = format!("sandbox create next-{name} small --volume {name}:/v");
        run(&host, &create);
        assert_eq!(run_inside(&host, &format!("next-{name}"), CHECK), sum);
    }

    // The old writer must not take a volume back that has gone on without it.
    let restored = run(&host, &format!("backup restore held {location}"));
    assert!(restored["warnings"].to_string().contains("has a copy"));
    let shown = run(&host, "volume show held");
    assert_eq!(shown["writer"]["sandbox"], "next-held");
}
