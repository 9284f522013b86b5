//! The loss of a leader fails no operator's command, and is no outage.

use tidepool_proto::GcRound;
use tidepool_proto::api::retention::SetRule;
use tidepool_proto::api::store::{Phase, RunGc};
use tidepool_store_client::operator::gc::{run_gc, show_gc};
use tidepool_store_client::operator::retention::set_rule;
use tidepool_testing::wait_until_async;

use super::*;

/// Starts three nodes. Also returns the leader of the meta group, and an operator at another node.
async fn start_three(dir: &Path) -> (BTreeMap<u64, Node>, u64, Client) {
    let first = start_at_address(config(dir, 1, free_port())).await;
    let mut nodes = BTreeMap::from([(1, first)]);
    for n in 2..=3 {
        nodes.insert(n, join(dir, n, &nodes[&1]).await);
    }
    wait_until_settled(&nodes, 3).await;
    let topology = operator(&nodes[&1]).await.topology().await.unwrap();
    let leader = topology.groups[0].leader;
    let admin = operator(&nodes[&(leader % 3 + 1)]).await;
    (nodes, leader, admin)
}

#[tokio::test(flavor = "multi_thread")]
async fn collection_starts_again_after_the_loss_of_its_leader() {
    let dir = tempfile::tempdir().unwrap();
    let (mut nodes, leader, admin) = start_three(dir.path()).await;
    let client = host(&nodes).await;
    // The collection waits for this upload.
    client.put(session(1), vec![chunk(1, 100)]).await.unwrap();
    let request = RunGc {
        grace_ms: Some(3_600_000),
        dry_run: false,
    };
    let disturb = async {
        let waits = async || {
            let report = show_gc(&admin).await.unwrap();
            report.phase == Phase::Wait && !report.automatic
        };
        wait_until_async("the collection waits", waits).await;
        nodes.remove(&leader).unwrap().shutdown().await;
        client.end_session(session(1)).await.unwrap();
    };
    let (report, ()) = tokio::join!(run_gc(&admin, &request), disturb);
    let report = report.unwrap();
    assert_eq!((report.phase, report.error), (Phase::Done, None));
    for (_, node) in nodes {
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn use_of_an_image_outlives_its_leader_and_only_a_restart_of_all_nodes_is_an_outage() {
    let dir = tempfile::tempdir().unwrap();
    let (mut nodes, leader, admin) = start_three(dir.path()).await;
    let client = host(&nodes).await;
    let put = client.put_image("image", vec![], &[], GcRound::NONE);
    put.await.unwrap();
    let rule = r#"{"keep": {"last": 1}, "auto": true, "expire": {"images_ms": 3600000}}"#;
    let rule: SetRule = serde_json::from_str(rule).unwrap();
    set_rule(&admin, &rule).await.unwrap();
    let read_settled = async |admin: &Client| {
        let facts = admin.read_expiry_facts().await.ok()?;
        Some((*facts.image_marks.get("image")?, facts.time?))
    };
    let wait_for_mark = async |admin: &Client| {
        let is_marked = async || read_settled(admin).await.is_some();
        wait_until_async("the image is marked", is_marked).await;
        read_settled(admin).await.unwrap()
    };
    let (_, before) = wait_for_mark(&admin).await;

    client.image("image").await.unwrap().unwrap();
    let addr = nodes[&leader].local_addr();
    nodes.remove(&leader).unwrap().shutdown().await;
    assert!(wait_for_mark(&admin).await.0 >= before.earliest_ms);

    // The restarted node leads again, and has learnt from the others since when all is steady.
    let restarted = start_at_address(config(dir.path(), leader, addr)).await;
    nodes.insert(leader, restarted);
    wait_until_settled(&nodes, 3).await;
    let (_, after) = wait_for_mark(&admin).await;
    assert!(after.latest_ms - after.steady_ms <= before.latest_ms);

    let addrs = Vec::from_iter(nodes.values().map(Node::local_addr));
    for (_, node) in std::mem::take(&mut nodes) {
        node.shutdown().await;
    }
    for (n, addr) in (1..).zip(addrs) {
        nodes.insert(n, start_at_address(config(dir.path(), n, addr)).await);
    }
    let admin = operator(&nodes[&1]).await;
    let (_, last) = wait_for_mark(&admin).await;
    assert!(last.latest_ms - last.steady_ms >= after.earliest_ms);
    let status = admin.survey_upkeep().await.unwrap().unwrap().status;
    assert!(status.expiry_pause.is_some(), "{status:?}");
    for (_, node) in nodes {
        node.shutdown().await;
    }
}
