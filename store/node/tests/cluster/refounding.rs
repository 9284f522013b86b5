//! A survivor founds the cluster anew, with real disks and with old members that come back.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use tidepool_proto::api::store::{Phase, RunGc};
use tidepool_proto::manifest::Manifest;
use tidepool_proto::{ChunkName, Epoch, ErrorKind, NodeId, TreeId, TurnNo};
use tidepool_store_client::operator::gc::run_gc;
use tidepool_store_client::{Client, Commit};
use tidepool_store_node::bodies::BodyStore as _;
use tidepool_store_node::db::Db;
use tidepool_store_node::segments::{SegmentOptions, Segments};
use tidepool_store_node::{Node, RefoundOrder, RefoundOutcome, StoreError, refound};
use tidepool_store_testing::turns::sample_manifest;

use super::{HOUR, config, free_port, host, join, start_at_address, wait_until_settled};
use crate::common::{chunk, client, commit, fast, key, operator, record, sandbox_id, session};

/// The chunk that only one turn of one sandbox needs.
fn leaf_of(sandbox: u8, turn: u64) -> (ChunkName, Bytes) {
    chunk(u64::from(sandbox) * 100 + turn, 2000)
}

async fn commit_turn(client: &Client, sandbox: u8, epoch: Epoch, turn: u64) {
    let (id, leaf) = (sandbox_id(sandbox), leaf_of(sandbox, turn));
    let root = key().name_linked(b"tree", &[leaf.0]);
    let tree = key().encode(&root, b"tree", &[leaf.0], None);
    let stored = client
        .put(session(1), vec![leaf, (root, tree.into())])
        .await;
    let manifest = Manifest {
        image: TreeId(root.0),
        upper: TreeId(root.0),
        ..sample_manifest(id, epoch, TurnNo(turn))
    };
    let manifest = manifest.encode();
    let (checkpoint, plain) = (Manifest::id_of(&manifest), commit(id, epoch, turn));
    let commit = Commit {
        record: record(TurnNo(turn), &plain.key, checkpoint),
        manifest: Some((checkpoint, manifest)),
        round: stored.unwrap().round,
        ..plain
    };
    client.commit(commit).await.unwrap();
}

fn lose_bodies(data: &Path, names: &[ChunkName]) {
    let db = Db::open(&data.join("db")).unwrap();
    let bodies = Segments::open(db.clone(), &data.join("bodies"), SegmentOptions::default());
    bodies.unwrap().delete(names).unwrap();
    db.sync_log().unwrap();
}

async fn run(order: &RefoundOrder, confirm: Option<&str>) -> Result<RefoundOutcome, StoreError> {
    let order = RefoundOrder {
        confirm: confirm.map(str::to_owned),
        ..order.clone()
    };
    let refounding = tokio::task::spawn_blocking(move || refound(&order));
    refounding.await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn survivor_reports_its_losses_founds_the_cluster_and_keeps_old_members_out() {
    let dir = tempfile::tempdir().unwrap();
    let first = start_at_address(config(dir.path(), 1, free_port())).await;
    let mut nodes = BTreeMap::new();
    for n in [2, 3] {
        nodes.insert(n, join(dir.path(), n, &first).await);
    }
    let old_token = operator(&first).await.issue_token(HOUR, 1).await.unwrap();
    let old_identity = first.client_identity();
    nodes.insert(1, first);
    wait_until_settled(&nodes, 3).await;
    let configs = [1, 2, 3].map(|n| config(dir.path(), n, nodes[&n].local_addr()));
    let writer = host(&nodes).await;
    for (n, name) in [(1, "whole"), (2, "shortened"), (3, "lost")] {
        let epoch = writer.create_sandbox(sandbox_id(n), name, Vec::new()).await;
        for turn in 1..=if n == 3 { 1 } else { 4 } {
            commit_turn(&writer, n, epoch.clone().unwrap(), turn).await;
        }
    }
    wait_until_settled(&nodes, 3).await;
    let order = RefoundOrder {
        data: configs[2].data_dir.clone(),
        ..RefoundOrder::default()
    };
    let refusal = run(&order, None).await.unwrap_err();
    assert!(refusal.to_string().contains("stop it first"), "{refusal}");

    nodes.remove(&3).unwrap().shutdown().await;
    let alive = run(&order, None).await.unwrap();
    assert_eq!(alive.responding_nodes, [NodeId(1), NodeId(2)]);
    assert!(!alive.report.has_losses(), "{alive}");
    let refusal = run(&order, Some(&alive.code)).await.unwrap_err();
    assert!(refusal.to_string().contains("still runs"), "{refusal}");

    for node in nodes.into_values() {
        node.shutdown().await;
    }
    let holes = [(1, 4), (2, 1), (2, 4), (3, 1)].map(|(n, turn)| leaf_of(n, turn).0);
    lose_bodies(&configs[2].data_dir, &holes);
    // The second survivor fills one of the holes.
    lose_bodies(&configs[1].data_dir, &holes[1..]);
    let order = RefoundOrder {
        also: vec![configs[1].data_dir.clone()],
        ..order
    };
    let refusal = run(&order, Some(&alive.code)).await.unwrap_err();
    assert!(
        refusal.to_string().contains("does not confirm"),
        "{refusal}"
    );
    let plan = run(&order, None).await.unwrap();
    let losses = plan.to_string();
    let losses: Vec<&str> = losses.lines().filter(|l| l.starts_with("lost:")).collect();
    let expected = [
        "lost: sandbox lost; none of its checkpoints is whole",
        "lost: turns 4 to 4 of shortened; it goes on from turn 3",
        "lost: the checkpoints of shortened at turns 1",
    ];
    assert_eq!(losses, expected);
    assert!(run(&order, Some(&plan.code)).await.unwrap().done);

    // The old members come back as a majority of the old cluster, which must stay apart.
    let mut old = BTreeMap::new();
    for n in [1, 2] {
        old.insert(n, start_at_address(configs[n as usize - 1].clone()).await);
    }
    assert_eq!(
        Node::join(&configs[2], &old_token).await.unwrap(),
        NodeId(3)
    );
    let founder = start_at_address(configs[2].clone()).await;
    let refusal = Client::connect(fast(founder.local_addr(), old_identity)).await;
    assert_eq!(refusal.unwrap_err().kind(), ErrorKind::Denied);
    check_kept_state(&founder).await;

    let new = BTreeMap::from([(4, join(dir.path(), 4, &founder).await), (3, founder)]);
    wait_until_settled(&new, 2).await;
    for node in new.into_values().chain(old.into_values()) {
        node.shutdown().await;
    }
}

async fn check_kept_state(founder: &Node) {
    let client = client(founder).await;
    let mut sandboxes = client.sandboxes().await.unwrap();
    sandboxes.sort_by(|a, b| a.name.cmp(&b.name));
    let kept = Vec::from_iter(sandboxes.iter().map(|s| (s.name.as_str(), s.last_turn.0)));
    assert_eq!(kept, [("shortened", 3), ("whole", 4)]);
    let (name, body) = leaf_of(1, 4);
    assert_eq!(client.get(&[name]).await.unwrap(), [body]);
    let stale = client.commit(commit(sandbox_id(1), Epoch(1), 5)).await;
    assert_eq!(stale.unwrap_err().kind(), ErrorKind::Fenced);
    // The lost turn's number, key and chunks, and the lost sandbox's name, are free again.
    commit_turn(&client, 2, sandboxes[0].epoch, 4).await;
    let created = client.create_sandbox(sandbox_id(4), "lost", Vec::new());
    created.await.unwrap();
    let at_once = RunGc {
        grace_ms: Some(0),
        ..RunGc::default()
    };
    let collected = run_gc(&operator(founder).await, &at_once).await.unwrap();
    assert_eq!(collected.missing, Some(0));
    assert_eq!(collected.phase, Phase::Done, "{collected:?}");
}
