//! The work that a real node does by itself: retention, expiry, collections and scrubs.

use tidepool_proto::api::retention::{Expiry, Keep, Label, SetLabels, SetRule};
use tidepool_proto::api::store::RunGc;
use tidepool_store_client::operator::{gc, plan, retention};
use tidepool_store_node::{NodeConfig, Role, UpkeepOptions};
use tidepool_testing::wait_until_async;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

async fn start_with(dir: &Path, upkeep: UpkeepOptions) -> Node {
    let config = NodeConfig {
        upkeep,
        ..NodeConfig::embedded(dir)
    };
    Node::start(config).await.unwrap()
}

fn keep_last(last: u32, auto: bool) -> SetRule {
    let keep = Keep {
        last,
        ..Keep::default()
    };
    SetRule {
        sandbox: None,
        label: None,
        team: None,
        domain: None,
        keep: Some(keep),
        clear: false,
        auto,
        expire: Expiry::default(),
    }
}

/// Commits a sealed turn with the key `key-N`, whose checkpoint has chunks of its own.
async fn commit_files(client: &Client, sandbox: SandboxId, turn: u64) -> CheckpointId {
    let seed = u64::from(sandbox.0[0]) * 100_000 + turn * 10;
    let (upper, chunks) = tree(&leaves(seed..seed + 2), seed + 5);
    loop {
        let round = upload(client, sandbox.0[0], chunks.clone()).await;
        let files = Turn {
            sandbox,
            turn,
            image: upper,
            upper,
            parent: None,
        };
        let (id, mut commit) = commit(&files, round);
        let record = tidepool_proto::turn::TurnRecord {
            key: format!("key-{turn}"),
            ..tidepool_store_testing::turns::sample_record(TurnNo(turn), id)
        };
        commit.key = tidepool_proto::turn::hide_key(&key(), sandbox, &record.key);
        commit.record = record.seal(&key(), sandbox, [turn as u8; 12]);
        let result = client.commit(commit).await;
        client.end_session(session(sandbox.0[0])).await.unwrap();
        match result {
            Err(e) if e.upload_again() => {}
            result => return result.map(|()| id).unwrap(),
        }
    }
}

async fn create_with_turns(client: &Client, n: u8, turns: u64) -> (SandboxId, Vec<CheckpointId>) {
    let (id, mut checkpoints) = (sandbox_id(n), Vec::new());
    client
        .create_sandbox(id, &format!("s{n}"), vec![])
        .await
        .unwrap();
    for turn in 1..=turns {
        checkpoints.push(commit_files(client, id, turn).await);
    }
    (id, checkpoints)
}

async fn list_turns_of_checkpoints(client: &Client, id: SandboxId) -> Vec<u64> {
    let all = client.manifests(id).await.unwrap();
    all.iter().map(|(turn, ..)| turn.0).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn configured_rule_frees_space_and_expires_turns_but_a_manual_rule_deletes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let (client, operator) = (client(&node).await, common::operator(&node).await);
    let (auto, checkpoints) = create_with_turns(&client, 1, 8).await;
    let (manual, _) = create_with_turns(&client, 2, 3).await;
    operator
        .keep_checkpoint(auto, checkpoints[0], true)
        .await
        .unwrap();
    let labels = SetLabels {
        sandbox: "s2".into(),
        labels: [("by".into(), "hand".into())].into(),
    };
    retention::set_labels(&operator, &labels).await.unwrap();
    let by_hand = SetRule {
        label: Some(Label {
            key: "by".into(),
            value: "hand".into(),
        }),
        ..keep_last(1, false)
    };
    retention::set_rule(&operator, &by_hand).await.unwrap();
    let chunks_per_turn = node.stats().chunks / 11;
    node.shutdown().await;

    let mut rule = keep_last(2, true);
    rule.expire.turns_ms = 1000;
    let upkeep = UpkeepOptions {
        retention: Some(rule),
        collect_every: SECOND,
        scrub_every: SECOND,
        ..UpkeepOptions::default()
    };
    let node = start_with(dir.path(), upkeep).await;
    let client = common::client(&node).await;
    let count_turns = async |id| client.turns(id, TurnNo(0), 100).await.unwrap().len();
    // Turn 6 stays as the one before a checkpoint.
    wait_until_async("turns expire", async || count_turns(auto).await == 4).await;
    let is_collected = async || node.stats().chunks == 6 * chunks_per_turn;
    wait_until_async("chunks are collected", is_collected).await;
    assert_eq!(list_turns_of_checkpoints(&client, auto).await, [1, 7, 8]);
    assert_eq!(list_turns_of_checkpoints(&client, manual).await, [1, 2, 3]);
    assert_eq!(count_turns(manual).await, 3);
    for (turn, is_honoured) in [(1, true), (2, false), (5, false), (8, true)] {
        let hidden = tidepool_proto::turn::hide_key(&key(), auto, &format!("key-{turn}"));
        let found = client.turn_by_key(auto, &hidden).await.unwrap();
        assert_eq!(found.is_some(), is_honoured, "turn {turn}");
    }
    let has_scrubbed = async || client.read_upkeep().await.unwrap().status.scrubbed_ms > 0;
    wait_until_async("a scrub ends", has_scrubbed).await;
    let report = client.survey_upkeep().await.unwrap().unwrap();
    assert_eq!(
        (report.status.automatic_rules, report.status.manual_rules),
        (1, 1)
    );
    assert!(
        report.warnings.concat().contains("without --auto"),
        "{report:?}"
    );
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stopped_sandbox_its_tombstone_and_an_unused_image_expire_and_others_stay() {
    let dir = tempfile::tempdir().unwrap();
    let upkeep = UpkeepOptions {
        keep_tombstones: SECOND,
        ..UpkeepOptions::default()
    };
    // The sample manifests name this domain.
    let config = NodeConfig {
        upkeep,
        domain: "d".parse().unwrap(),
        ..NodeConfig::embedded(dir.path())
    };
    let node = Node::start(config).await.unwrap();
    let (client, operator) = (client(&node).await, common::operator(&node).await);
    let (stopped, _) = create_with_turns(&client, 1, 1).await;
    let (restored, _) = create_with_turns(&client, 2, 1).await;
    let (kept, checkpoints) = create_with_turns(&client, 3, 1).await;
    create_with_turns(&client, 4, 1).await;
    operator
        .keep_checkpoint(kept, checkpoints[0], true)
        .await
        .unwrap();
    for id in [stopped, restored, kept] {
        client.mark_stopped(id, Epoch(1)).await.unwrap();
    }
    client.acquire_sandbox(restored, 0).await.unwrap();
    // The sample manifests name the image "image".
    for name in ["image", "unused", "mounted", ".init"] {
        client
            .put_image(name, vec![], &[], GcRound::NONE)
            .await
            .unwrap();
    }
    let mut rule = keep_last(Keep::ALL, true);
    (rule.expire.stopped_ms, rule.expire.images_ms) = (1000, 1000);
    retention::set_rule(&operator, &rule).await.unwrap();

    // The tombstone makes the refusal `Fenced`.
    let is_forgotten = async || {
        collect(&operator, false).await;
        let refusal = client.mark_stopped(stopped, Epoch(1)).await.err();
        refusal.is_some_and(|e| e.kind() == ErrorKind::NotFound)
    };
    wait_until_async("the sandbox and its tombstone expire", is_forgotten).await;
    // Only a watcher knows the images of further services.
    assert_eq!(client.images().await.unwrap().len(), 4);
    wait_until_async("an image expires", async || {
        let (domain, names) = (Default::default(), vec!["mounted".into()]);
        let named = client.name_images(&domain, names, Duration::ZERO);
        named.await.unwrap();
        client.images().await.unwrap().len() < 4
    })
    .await;
    let images = client.images().await.unwrap();
    assert_eq!(
        Vec::from_iter(images.iter().map(|i| &*i.0)),
        [".init", "image", "mounted"]
    );
    let mut left = Vec::from_iter(
        client
            .sandboxes()
            .await
            .unwrap()
            .into_iter()
            .map(|s| s.name),
    );
    left.sort();
    assert_eq!(left, ["s2", "s3", "s4"]);
    client
        .create_sandbox(sandbox_id(9), "s1", vec![])
        .await
        .unwrap();
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn plans_that_remove_from_one_sandbox_at_once_both_finish() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let (client, operator) = (client(&node).await, common::operator(&node).await);
    let (id, _) = create_with_turns(&client, 1, 5).await;
    retention::set_rule(&operator, &keep_last(1, false))
        .await
        .unwrap();
    let whole = plan::make_plan(&operator).await.unwrap();
    let select_half = |parity: usize| {
        let mut half = whole.clone();
        let decisions = half.sandboxes[0].decisions.iter_mut().filter(|d| d.remove);
        for decision in decisions.skip(parity).step_by(2) {
            decision.remove = false;
        }
        half
    };
    let (even, odd) = (select_half(0), select_half(1));
    let (first, second) = tokio::join!(
        plan::apply_plan(&operator, &even),
        plan::apply_plan(&operator, &odd)
    );
    for applied in [first.unwrap(), second.unwrap()] {
        assert_eq!((applied.removed, applied.sandboxes), (2, 1));
        assert!(applied.changed.is_empty() && applied.spared.is_empty());
    }
    assert_eq!(list_turns_of_checkpoints(&client, id).await, [5]);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn plan_is_applied_beside_turns_and_spares_a_checkpoint_that_is_kept_by_now() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let (client, operator) = (client(&node).await, common::operator(&node).await);
    let (id, checkpoints) = create_with_turns(&client, 1, 4).await;
    retention::set_rule(&operator, &keep_last(1, false))
        .await
        .unwrap();
    let made = plan::make_plan(&operator).await.unwrap();
    operator
        .keep_checkpoint(id, checkpoints[1], true)
        .await
        .unwrap();
    let work = async {
        for turn in 5..u64::MAX {
            commit_files(&client, id, turn).await;
        }
    };
    let applied = tokio::select! {
        applied = plan::apply_plan(&operator, &made) => applied.unwrap(),
        () = work => unreachable!(),
    };
    assert_eq!(
        (applied.removed, &applied.changed[..]),
        (2, &["s1".to_owned()][..])
    );
    assert_eq!(applied.spared[0].checkpoint, checkpoints[1]);
    assert_eq!(list_turns_of_checkpoints(&client, id).await[..2], [2, 4]);

    // A turn between the read and the removal is no conflict, but an edit is.
    let (id, checkpoints) = create_with_turns(&client, 2, 3).await;
    let read = client.sandbox(id).await.unwrap().unwrap();
    commit_files(&client, id, 4).await;
    let remove = async |at: usize| {
        let (turns, chosen) = (Some(read.turns), &checkpoints[at..=at]);
        let removal = operator.remove_checkpoints_beside_turns(id, read.changes, turns, chosen);
        removal.await.map_err(|e| e.kind())
    };
    assert_eq!([remove(0).await, remove(0).await], [Ok(()), Ok(())]);
    assert_eq!(remove(1).await, Err(ErrorKind::Conflict));

    let stranger = node.issue(Role::Host("other".parse().unwrap()), common::DAY);
    let stranger = common::connect(node.local_addr(), stranger.unwrap()).await;
    let refused = stranger.remove_checkpoint(id, checkpoints[1]).await;
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::NotFound);
    let refused = stranger.mark_stopped(id, Epoch(1)).await;
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::NotFound);
    client.remove_checkpoint(id, checkpoints[1]).await.unwrap();
    assert_eq!(list_turns_of_checkpoints(&client, id).await, [3, 4]);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rule_of_a_deleted_sandbox_goes_with_the_next_change_of_rules() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let (client, operator) = (client(&node).await, common::operator(&node).await);
    let set_for = async |name: &str| {
        let rule = SetRule {
            sandbox: Some(name.into()),
            ..keep_last(1, false)
        };
        let all = retention::set_rule(&operator, &rule).await.unwrap();
        all.rules.len()
    };
    let (first, _) = create_with_turns(&client, 1, 1).await;
    create_with_turns(&client, 2, 1).await;
    assert_eq!([set_for("s1").await, set_for("s2").await], [1, 2]);
    client.remove_sandbox(first, Epoch(1)).await.unwrap();
    assert_eq!(set_for("s2").await, 1);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn collection_waits_for_a_living_upload_and_not_for_an_abandoned_one() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let client = client(&node).await;
    upload(&client, 1, leaves(0..5)).await;
    let living = leaves(5..10);
    upload(&client, 2, living.clone()).await;
    let renew = async {
        // More renewals than the idle limit of a hasty collection allows without any.
        for _ in 0..20 {
            client.pin(session(2), &[living[0].0]).await.unwrap();
            tokio::time::sleep(SECOND / 5).await;
        }
        let report = gc::show_gc(&client).await.unwrap();
        // A client of b337477 takes a running collection of its own kind for the one it ordered.
        let ordered = common::operator(&node).await.gc_run(0).await.unwrap();
        let ordered: serde_json::Value = serde_json::from_slice(&ordered).unwrap();
        assert_eq!(ordered["dry"], true);
        client.end_session(session(2)).await.unwrap();
        report
    };
    let (swept_bytes, waiting) = tokio::join!(client.reclaim_space(true), renew);
    assert_eq!((waiting.phase, waiting.automatic), (Phase::Wait, true));
    assert!(swept_bytes.unwrap() > 0);
    assert_eq!(gc::show_gc(&client).await.unwrap().interrupted, 1);
    // The abandoned session is gone, so even a day of patience ends at once.
    let patient = RunGc {
        grace_ms: Some(24 * 3600 * 1000),
        dry_run: false,
    };
    let report = gc::run_gc(&common::operator(&node).await, &patient)
        .await
        .unwrap();
    assert_eq!((report.interrupted, report.automatic), (0, false));
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn store_with_more_chunks_than_its_marks_hold_loses_its_garbage_in_several_passes() {
    let dir = tempfile::tempdir().unwrap();
    let upkeep = UpkeepOptions {
        collection_memory: 8 << 10,
        ..UpkeepOptions::default()
    };
    let node = start_with(dir.path(), upkeep).await;
    let (client, operator) = (client(&node).await, common::operator(&node).await);
    // One filter of this size would take 70 % of the garbage for needed.
    let small = |seeds: std::ops::Range<u64>| Vec::from_iter(seeds.map(|n| common::chunk(n, 8)));
    let (mut needed, mut roots) = (small(0..28_000), Vec::new());
    for part in needed.clone().chunks(2000) {
        let links = Vec::from_iter(part.iter().map(|chunk| chunk.0));
        let name = key().name_linked(b"root", &links);
        needed.push((name, key().encode(&name, b"root", &links, None).into()));
        roots.push(name);
    }
    let round = upload(&client, 1, needed.clone()).await;
    client
        .put_image("image", vec![], &roots, round)
        .await
        .unwrap();
    upload(&client, 1, small(30_000..32_000)).await;
    let report = collect(&operator, false).await;
    assert_eq!(
        (report.phase, report.passes),
        (Phase::Done, 5),
        "{report:?}"
    );
    assert!((1940..=2000).contains(&report.swept), "{report:?}");
    let names = Vec::from_iter(needed.iter().map(|chunk| chunk.0));
    assert_eq!(client.pin(session(2), &names).await.unwrap().missing, []);
    node.shutdown().await;
}
