//! The masks, owners and rules of expiry that a release has stored.

use tidepool_cluster_tests::TestHost;
use tidepool_cluster_tests::api::calls;
use tidepool_cluster_tests::release::Release;
use tidepool_proto::api::TakeOver;

use super::{LAST, run_line, upgrade_daemon};
use crate::incidents::TRACE;
use crate::masks::read_mask;

#[test]
fn masks_owners_and_rules_of_the_last_release_open_whole() {
    let mut host = TestHost::of_release(&Release::find(LAST));
    host.create("running");
    host.exec("running", TRACE);
    host.kill_and_restore("running");
    host.exec("running", "touch /later");
    run_line(&host, "fork running sleeping");
    run_line(&host, "sandbox sleep sleeping");
    let owner = "trainer-2".to_owned();
    let take_over = calls::take_over("running", &TakeOver { owner });
    host.api().ask(take_over).unwrap();
    let rule = "retention set --expire-sleeping 7d --expire-snapshots 8d --expire-templates 9d";
    run_line(&host, &format!("{rule} --auto"));
    let rules = run_line(&host, "retention show")["rules"].clone();
    assert_eq!(rules.as_array().unwrap().len(), 1, "{rules}");

    upgrade_daemon(&mut host);
    assert_eq!(run_line(&host, "retention show")["rules"], rules);
    let shown = run_line(&host, "sandbox show running");
    assert_eq!(shown["owner"], "trainer-2");
    for name in ["running", "sleeping"] {
        let mask = read_mask(&host, name);
        assert!(mask.contains(&"processes_lost".into()), "{name}: {mask:?}");
    }
}
