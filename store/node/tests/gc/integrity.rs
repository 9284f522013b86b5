//! Checkpoints that lack chunks: the store takes no new one, and lives with those that it has.

use tidepool_proto::NodeId;
use tidepool_proto::api::store::{RunGc, ScrubReport};
use tidepool_store_client::operator::gc::run_gc;
use tidepool_store_client::operator::health::survey_store;
use tidepool_store_node::Role;

use super::*;

const SANDBOX: SandboxId = SandboxId([1; 16]);

/// Builds a commit without session and base, which the store takes for a fork and does not check.
fn commit_unchecked(turn: u64, upper: TreeId, round: GcRound) -> (CheckpointId, Commit) {
    commit(
        &Turn {
            sandbox: SANDBOX,
            turn,
            image: upper,
            upper,
            parent: None,
        },
        round,
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn commit_is_refused_for_a_missing_chunk_and_saves_one_from_a_running_sweep() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let (client, peer) = (
        client(&node).await,
        connect_as_peer(&node, dir.path()).await,
    );
    client.create_sandbox(SANDBOX, "a", vec![]).await.unwrap();
    let (upper, chunks) = tree(&leaves(0..4), 1000);
    let (base, first) = commit_unchecked(1, upper, upload(&client, 1, chunks).await);
    client.commit(first).await.unwrap();
    let commit_second = async |upper, round| {
        let (_, second) = commit_unchecked(2, upper, round);
        client
            .commit(Commit {
                base: Some(base),
                ..second
            })
            .await
    };

    let (upper, mut chunks) = tree(&leaves(0..5), 1000);
    let leaf = chunks.remove(4);
    for round in [upload(&client, 1, chunks).await, GcRound::NONE] {
        let e = commit_second(upper, round).await.unwrap_err();
        assert!(e.upload_again(), "{e}");
        assert!(e.to_string().contains(&leaf.0.to_string()), "{e}");
    }

    // A collection has marked, and is about to sweep the leaf, which the host has not pinned.
    let round = upload(&client, 1, vec![leaf.clone()]).await.next().0;
    let apply_in_shards = async |op: op::Op| {
        for group in 1..=client.status().await.unwrap().shards {
            let command = Command::from(op.clone()).encode_to_vec().into();
            let propose = request::Op::Propose(request::Propose { group, command });
            peer.call_group(GroupId(group), propose).await.unwrap();
        }
    };
    apply_in_shards(op::Op::BeginRound(op::Round { round })).await;
    apply_in_shards(op::Op::AdvanceFence(op::Round { round })).await;
    commit_second(upper, GcRound(round)).await.unwrap();
    let shared = leaves(0..1)[0].0;
    let names = [leaf.0.0, shared.0].concat().into();
    apply_in_shards(op::Op::Sweep(op::Sweep { round, names })).await;
    // The check has left alone the chunk that the base has too.
    let pinned = client.pin(session(1), &[leaf.0, shared]).await.unwrap();
    assert_eq!(pinned.missing, [shared]);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn broken_head_is_named_keeps_older_checkpoints_and_stops_no_collection() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let (client, operator) = (client(&node).await, common::operator(&node).await);
    client.create_sandbox(SANDBOX, "a", vec![]).await.unwrap();
    let (upper, chunks) = tree(&leaves(0..4), 1000);
    let (whole, first) = commit_unchecked(1, upper, upload(&client, 1, chunks).await);
    client.commit(first).await.unwrap();
    let (upper, mut chunks) = tree(&leaves(4..8), 2000);
    let lost = chunks.remove(3);
    let (_, second) = commit_unchecked(2, upper, upload(&client, 1, chunks).await);
    client.commit(second).await.unwrap();

    let remove_whole = async || operator.remove_checkpoints(SANDBOX, 2, &[whole]).await;
    assert_eq!(
        remove_whole().await.unwrap_err().kind(),
        ErrorKind::Conflict
    );
    upload(&client, 2, leaves(50..60)).await;
    let at_once = RunGc {
        grace_ms: Some(0),
        dry_run: false,
    };
    let report = run_gc(&operator, &at_once).await.unwrap();
    assert_eq!(
        (report.phase, report.swept, report.missing),
        (Phase::Done, 10, Some(1))
    );

    assert_eq!(count_broken_by_scrub(&operator).await, 1);
    let survey = survey_store(&operator).await;
    let conditions = survey.list_conditions(&"d".parse().unwrap(), false);
    assert!(
        conditions
            .iter()
            .any(|c| c.kind == "checkpoint_broken" && c.subject == "a")
    );
    let stranger = node.issue(Role::Host("other".parse().unwrap()), common::DAY);
    let stranger = common::connect(node.local_addr(), stranger.unwrap()).await;
    assert_eq!(stranger.read_upkeep().await.unwrap().broken, []);

    upload(&client, 3, vec![lost]).await;
    assert_eq!(count_broken_by_scrub(&operator).await, 0);
    remove_whole().await.unwrap();
    node.shutdown().await;
}

async fn count_broken_by_scrub(operator: &Client) -> u64 {
    operator.scrub_start_on(NodeId(1), 0, None).await.unwrap();
    loop {
        let json = operator.scrub_status_of(NodeId(1)).await.unwrap();
        let report: ScrubReport = serde_json::from_slice(&json).unwrap();
        if !report.running {
            assert_eq!(report.error, None);
            return report.broken_checkpoints;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
