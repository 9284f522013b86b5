//! The masks, lost times, owners and rules of expiry that a release has stored.

use std::process::Stdio;
use std::time::{Duration, Instant};

use serde_json::json;
use tidepool_cluster_tests::output::id_of;
use tidepool_cluster_tests::release::Release;
use tidepool_cluster_tests::{CommandOutput, TestHost, wait_until};

use super::listings::assert_kept;
use super::{LAST, SEVENTH, post, read_recorded_turn, run_line, upgrade_daemon};
use crate::incidents::{TRACE, list_incidents};
use crate::masks::read_mask;

#[test]
fn masks_owners_and_rules_of_the_last_release_open_whole() {
    check_masks(LAST);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn masks_owners_and_rules_of_the_seventh_release_open_whole() {
    check_masks(SEVENTH);
}

fn check_masks(commit: &str) {
    let mut host = TestHost::of_release(&Release::find(commit));
    host.create("running");
    host.exec("running", TRACE);
    host.kill_and_restore("running");
    host.exec("running", "touch /later");
    run_line(&host, "fork running sleeping");
    run_line(&host, "sandbox sleep sleeping");
    post(
        &host,
        "sandboxes/running/take-over",
        &json!({"owner": "trainer-2"}),
    );
    let rule = "retention set --expire-sleeping 7d --expire-snapshots 8d --expire-templates 9d";
    run_line(&host, &format!("{rule} --auto"));
    let rules = run_line(&host, "retention show")["rules"].clone();
    assert_eq!(rules.as_array().unwrap().len(), 1, "{rules}");

    upgrade_daemon(&mut host);
    assert_kept(&rules, &run_line(&host, "retention show")["rules"]);
    let shown = run_line(&host, "sandbox show running");
    assert_eq!(shown["owner"], "trainer-2");
    for name in ["running", "sleeping"] {
        let mask = read_mask(&host, name);
        assert!(mask.contains(&"processes_lost".into()), "{name}: {mask:?}");
    }
}

#[test]
fn lost_time_of_the_last_release_still_masks() {
    let mut host = TestHost::prepare();
    host.use_release(Some(&Release::find(LAST)));
    host.add_option("--mask-lost-time", "2s");
    host.start();
    host.import_small();
    let id = id_of(&host.create("a"));
    let script = "touch /began; until [ -e /go ]; do sleep .1; done";
    let argv = ["exec", "a", "--key=k", "--", "sh", "-c", script];
    let client = host.command(argv).stdout(Stdio::piped()).spawn().unwrap();
    wait_until("it runs", || host.upper_dir(&id).join("began").exists());
    host.kill();
    CommandOutput::wait_for(client);
    host.touch_inside(&id, "go");
    // The daemon's absence is the lost time.
    let since = Instant::now();
    wait_until("the gap is over", || {
        since.elapsed() > Duration::from_secs(4)
    });
    host.start();
    let told = host.cli(argv).json();
    assert!(
        list_incidents(&told["turn"]).contains(&"time_lost!".into()),
        "{told}"
    );
    run_line(&host, "sandbox rm a");

    // No delay masks from here on, so the mask is the stored one.
    host.clear_options();
    upgrade_daemon(&mut host);
    run_line(&host, "restore a");
    assert_kept(
        &read_recorded_turn(&told),
        &read_recorded_turn(&host.cli(argv).json()),
    );
    assert!(read_mask(&host, "a").contains(&"time_lost".into()));
    let shown = run_line(&host, "sandbox show a");
    assert!(shown["lost_ms"].as_u64() >= Some(2000), "{shown}");
}
