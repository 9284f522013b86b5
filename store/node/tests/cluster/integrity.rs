//! Chunks that move or cannot be reached do not count as missing.

use tidepool_proto::api::store::{RunGc, ScrubReport};
use tidepool_proto::manifest::Manifest;
use tidepool_proto::{GcRound, TreeId};
use tidepool_store_client::Commit;
use tidepool_store_client::operator::gc::run_gc;
use tidepool_store_state_machine::ShardMap;
use tidepool_store_testing::turns::sample_manifest;

use super::*;

/// Commits a turn without a base, so that the store checks all its chunks.
async fn commit_tree(client: &Client, turn: u64, tree: TreeId) {
    let (id, epoch) = (sandbox_id(1), Epoch(1));
    let manifest = Manifest {
        image: tree,
        upper: tree,
        ..sample_manifest(id, epoch, TurnNo(turn))
    };
    let manifest = manifest.encode();
    let (checkpoint, plain) = (Manifest::id_of(&manifest), commit(id, epoch, turn));
    let commit = Commit {
        record: common::record(TurnNo(turn), &plain.key, checkpoint),
        manifest: Some((checkpoint, manifest)),
        session: Some(session(1)),
        round: GcRound::NONE,
        ..plain
    };
    client.commit(commit).await.unwrap();
    assert!(!client.is_broken(id, checkpoint).await.unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn chunks_are_found_during_a_split_and_a_silent_shard_breaks_no_checkpoint() {
    let dir = tempfile::tempdir().unwrap();
    let first = start_at_address(config(dir.path(), 1, free_port())).await;
    let mut nodes = BTreeMap::from([(1, first)]);
    let (client, admin) = (host(&nodes).await, operator(&nodes[&1]).await);
    let mut chunks: Vec<_> = (0..200).map(|n| chunk(n, 100)).collect();
    let links: Vec<_> = chunks.iter().map(|(name, _)| *name).collect();
    let root = common::key().name_linked(b"tree", &links);
    chunks.push((
        root,
        common::key().encode(&root, b"tree", &links, None).into(),
    ));
    client.put(session(1), chunks).await.unwrap();
    client
        .create_sandbox(sandbox_id(1), "a", vec![])
        .await
        .unwrap();
    for n in 2..=5 {
        nodes.insert(n, join(dir.path(), n, &nodes[&1]).await);
    }
    let (began, dry) = (
        Instant::now(),
        RunGc {
            grace_ms: None,
            dry_run: true,
        },
    );
    for turn in 1.. {
        commit_tree(&client, turn, TreeId(root.0)).await;
        let copies: u64 = nodes.values().map(|node| node.stats().chunks).sum();
        let is_split = admin.topology().await.unwrap().chunk_shards == 8 && copies == 3 * 201;
        if is_split
            && run_gc(&admin, &dry)
                .await
                .is_ok_and(|r| r.missing == Some(0))
        {
            break;
        }
        assert!(began.elapsed() < TIMEOUT, "the split does not end");
    }

    // Keep a node that has the sandbox, and take the majority of a shard that it lacks.
    let groups = admin.topology().await.unwrap().groups;
    let home = ShardMap::new(SHARDS).unwrap().of_sandbox(&sandbox_id(1));
    let witness = groups.iter().find(|g| g.group == home.0).unwrap().targets[0];
    let far = groups
        .iter()
        .find(|g| g.group > 0 && !g.targets.contains(&witness));
    for node in &far.unwrap().targets[..2] {
        nodes.remove(node).unwrap().shutdown().await;
    }
    admin
        .scrub_start_on(NodeId(witness), 0, None)
        .await
        .unwrap();
    let scrub = loop {
        let json = admin.scrub_status_of(NodeId(witness)).await.unwrap();
        let report: ScrubReport = serde_json::from_slice(&json).unwrap();
        if !report.running {
            break report;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    };
    assert!(
        scrub.error.is_some() && scrub.broken_checkpoints == 0,
        "{scrub:?}"
    );
    assert_eq!(admin.survey_upkeep().await.unwrap().unwrap().broken, []);
    for (_, node) in nodes {
        node.shutdown().await;
    }
}
