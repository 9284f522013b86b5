//! Operation of a running store: retention, collection and scrubs.
//!
//! The store and the command line are real processes; a client writes the data that hosts would.

use std::collections::BTreeMap;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use serde_json::{Value, json};
use tidepool_cluster_tests::output::{
    EXIT_CONFLICT, EXIT_CORRUPTION, EXIT_INVALID, EXIT_NOT_FOUND,
};
use tidepool_cluster_tests::{CommandOutput, StoreProcess, issue_certificate};
use tidepool_proto::manifest::Manifest;
use tidepool_proto::turn::TurnRecord;
use tidepool_proto::{
    CheckpointId, ChunkName, DomainKey, Epoch, ErrorKind, GcRound, SandboxId, SessionId, TreeId,
    TurnNo,
};
use tidepool_store_client::{Client, ClientConfig, ClientIdentity, Commit};
use tidepool_store_testing::turns::{sample_manifest, sample_record};

/// Large chunks, so that the freed disk space can be measured.
const LEAF_BYTES: usize = 256 << 10;
const LEAVES: u64 = 4;
const DAY_MS: u64 = 24 * 3600 * 1000;

type Chunk = (ChunkName, Bytes);

/// A store, and the certificates of an operator and a host.
struct OperatedStore {
    dir: tempfile::TempDir,
    store: Option<StoreProcess>,
    operator: PathBuf,
    host: PathBuf,
}

impl OperatedStore {
    fn new() -> Self {
        let dir = tempfile::Builder::new()
            .prefix("tp-operator-")
            .tempdir_in("/var/tmp")
            .unwrap();
        let data = dir.path().join("data");
        let store = StoreProcess::start(&data, "127.0.0.1:0");
        let operator = issue_certificate(&data, "operator", &dir.path().join("operator"));
        let host = issue_certificate(&data, "host", &dir.path().join("host"));
        Self {
            dir,
            store: Some(store),
            operator,
            host,
        }
    }

    fn data(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    fn process(&self) -> &StoreProcess {
        self.store.as_ref().expect("it runs")
    }

    /// Kills the store and starts it again at the same address.
    fn restart(&mut self) {
        let addr = self.process().addr.clone();
        self.store.take().expect("it runs").kill();
        self.store = Some(StoreProcess::start(&self.data(), &addr));
    }

    /// Runs `tidepool LINE`, split at spaces, as the operator.
    fn run(&self, line: &str) -> CommandOutput {
        self.process().cli(&self.operator, line.split(' '))
    }

    async fn client(&self) -> Client {
        let addr = self.process().addr.parse().unwrap();
        let identity = ClientIdentity::load(&self.host).unwrap();
        Client::connect(ClientConfig::new(vec![addr], identity))
            .await
            .unwrap()
    }

    /// Returns the number of stored chunks and their bytes.
    fn count_chunks(&self) -> (u64, u64) {
        let list = self.run("node list").json();
        let number = |key: &str| list[0][key].as_u64().unwrap();
        (number("chunks"), number("chunk_bytes"))
    }
}

fn domain_key() -> DomainKey {
    DomainKey::new([7; 32])
}

fn random_bytes(seed: u64, len: usize) -> Vec<u8> {
    let mut out = vec![0; len];
    let mut hasher = blake3::Hasher::new();
    hasher.update(&seed.to_le_bytes());
    hasher.finalize_xof().fill(&mut out);
    out
}

fn make_chunk(plain: &[u8], links: &[ChunkName]) -> Chunk {
    let name = domain_key().name_linked(plain, links);
    (name, domain_key().encode(&name, plain, links, None).into())
}

/// Makes a tree whose leaves are unique to the seed.
fn make_tree(seed: u64) -> (TreeId, Vec<Chunk>) {
    let mut chunks: Vec<Chunk> = (0..LEAVES)
        .map(|i| make_chunk(&random_bytes(seed * LEAVES + i, LEAF_BYTES), &[]))
        .collect();
    let links: Vec<ChunkName> = chunks.iter().map(|(n, _)| *n).collect();
    let root = make_chunk(&seed.to_le_bytes(), &links);
    let id = TreeId(root.0.0);
    chunks.push(root);
    (id, chunks)
}

fn total_bytes(chunks: &[Chunk]) -> u64 {
    chunks.iter().map(|(_, body)| body.len() as u64).sum()
}

fn now_ms() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    u64::try_from(now.as_millis()).unwrap()
}

/// Uploads chunks. Returns the round of the collection on which a commit of them rests.
async fn upload(client: &Client, chunks: &[Chunk]) -> GcRound {
    let session = SessionId([9; 16]);
    let names: Vec<ChunkName> = chunks.iter().map(|(n, _)| *n).collect();
    let pinned = client.pin(session, &names).await.unwrap();
    let put = client.put(session, chunks.to_vec()).await.unwrap();
    client.end_session(session).await.unwrap();
    pinned.round.lower(put.round)
}

/// Commits a turn whose checkpoint has these trees.
async fn commit_turn(
    client: &Client,
    sandbox: SandboxId,
    turn: u64,
    (image, upper): (TreeId, TreeId),
    parent: Option<CheckpointId>,
    round: GcRound,
) -> CheckpointId {
    // One turn per day; the sixth is today's.
    let created_ms = now_ms() - (6 - turn) * DAY_MS;
    let turn = TurnNo(turn);
    let manifest = Manifest {
        parent,
        created_ms,
        image,
        upper,
        ..sample_manifest(sandbox, Epoch(1), turn)
    }
    .encode();
    let checkpoint = Manifest::id_of(&manifest);
    let record = TurnRecord {
        started_ms: created_ms,
        ended_ms: created_ms,
        ..sample_record(turn, checkpoint)
    };
    let commit = Commit {
        sandbox,
        epoch: Epoch(1),
        turn,
        key: String::new(),
        record: record.encode(),
        manifest: Some((checkpoint, manifest)),
        session: None,
        round,
        base: None,
    };
    client.commit(commit).await.unwrap();
    checkpoint
}

/// Returns for each turn of a sandbox whether the plan removes its checkpoint, and why.
fn decisions_of(plan: &Value, name: &str) -> BTreeMap<u64, (bool, Value)> {
    let sandboxes = plan["sandboxes"].as_array().unwrap();
    let of = sandboxes.iter().find(|s| s["name"] == name).unwrap();
    let decisions = of["decisions"].as_array().unwrap().iter();
    decisions
        .map(|d| {
            let decision = (d["remove"].as_bool().unwrap(), d["reason"].clone());
            (d["turn"].as_u64().unwrap(), decision)
        })
        .collect()
}

/// Measures the disk space of the files in a directory.
fn disk_usage(dir: &Path) -> u64 {
    let entries = std::fs::read_dir(dir).unwrap().flatten();
    // The store may delete files meanwhile.
    let blocks = entries.filter_map(|e| e.metadata().ok().map(|m| m.blocks()));
    blocks.sum::<u64>() * 512
}

#[tokio::test(flavor = "multi_thread")]
async fn collection_after_an_applied_plan_frees_exactly_the_planned_space() {
    let mut store = OperatedStore::new();
    let client = store.client().await;
    let (a, b) = (SandboxId([1; 16]), SandboxId([2; 16]));
    client.create_sandbox(a, "a", vec![]).await.unwrap();
    client.create_sandbox(b, "b", vec![]).await.unwrap();
    let (image, image_chunks) = make_tree(100);
    let round = upload(&client, &image_chunks).await;
    let roots = [ChunkName(image.0)];
    client
        .put_image("image", vec![], &roots, round)
        .await
        .unwrap();
    let mut ids: Vec<CheckpointId> = Vec::new();
    let mut trees: Vec<(TreeId, Vec<Chunk>)> = Vec::new();
    for n in 1..=6 {
        let (upper, chunks) = make_tree(n);
        let round = upload(&client, &chunks).await;
        let parent = ids.last().copied();
        ids.push(commit_turn(&client, a, n, (image, upper), parent, round).await);
        trees.push((upper, chunks));
    }
    // A fork of turn 3 without changes.
    let fork = (image, trees[2].0);
    commit_turn(&client, b, 1, fork, Some(ids[2]), round).await;

    // Without rules a plan removes nothing.
    assert_eq!(store.run("retention show").json()["rules"], json!([]));
    assert_eq!(store.run("gc status").json()["phase"], "never");
    let plan = store.run("retention plan").json();
    assert_eq!(
        (&plan["removes"], &plan["keeps"], &plan["bytes_back"]),
        (&json!(0), &json!(7), &json!(0))
    );

    let set = "retention set --label env=test --keep-last 2";
    assert_eq!(store.run(set).json()["rules"][0]["keep"]["last"], 2);
    assert_eq!(
        store.run("retention label a env=test owner=x").json(),
        json!({"env": "test", "owner": "x"})
    );
    assert_eq!(
        store.run("retention label a owner=").json(),
        json!({"env": "test"})
    );
    let second = ids[1].to_string();
    let kept = store.run(&format!("retention keep a {second}"));
    assert_eq!(kept.json(), json!({"checkpoint": second, "kept": true}));

    // The plan removes the checkpoints of turns 1 and 4: no rule keeps them, and no fork uses them.
    let file = store.dir.path().join("plan");
    let make = format!("retention plan --out {}", file.display());
    let plan = store.run(&make).json();
    let rule = json!({"not_kept": {"label": {"key": "env", "value": "test"}}});
    let expected: BTreeMap<u64, (bool, Value)> = BTreeMap::from([
        (1, (true, rule.clone())),
        (2, (false, json!("kept"))),
        (3, (false, json!({"branch_point": b.to_string()}))),
        (4, (true, rule)),
        (5, (false, json!("last"))),
        (6, (false, json!("head"))),
    ]);
    assert_eq!(decisions_of(&plan, "a"), expected);
    assert_eq!(
        decisions_of(&plan, "b"),
        BTreeMap::from([(1, (false, json!("head")))])
    );
    // `trees` counts from 0, so these are turns 1 and 4.
    let gone: Vec<Chunk> = [0, 3]
        .into_iter()
        .flat_map(|i| trees[i].1.clone())
        .collect();
    assert_eq!(plan["bytes_back"], total_bytes(&gone));
    let written: Value = serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();
    assert_eq!(written, plan);

    // A plan is refused after a change of a rule, and if nothing of it still holds.
    let apply = format!("retention apply {}", file.display());
    // Without `--label`, this sets another rule, and `--clear` below removes only that one.
    store.run("retention set --keep-last 9").json();
    let stale = store.run(&apply);
    assert_eq!(stale.code, EXIT_CONFLICT, "{stale:?}");
    store.run("retention set --clear").json();
    store.run(&make).json();
    for turn in [1, 4] {
        store.run(&format!("retention keep a @{turn}")).json();
    }
    let stale = store.run(&apply);
    assert_eq!(stale.code, EXIT_CONFLICT, "{stale:?}");
    for turn in [1, 4] {
        store
            .run(&format!("retention keep a @{turn} --release"))
            .json();
    }
    assert_eq!(client.manifests(a).await.unwrap().len(), 6);
    let again = store.run(&make).json();
    assert_eq!(decisions_of(&again, "a"), expected);
    let applied = store.run(&apply).json();
    assert_eq!(
        applied,
        json!({"removed": 2, "sandboxes": 1, "changed": []})
    );
    let twice = store.run(&apply);
    assert_eq!(twice.code, EXIT_CONFLICT, "{twice:?}");
    let left = client.manifests(a).await.unwrap();
    let turns: Vec<u64> = left.iter().map(|(turn, ..)| turn.0).collect();
    assert_eq!(turns, [2, 3, 5, 6]);

    // The collection frees exactly the space that the plan announced.
    let bodies = store.data().join("bodies");
    let (before, taken) = (store.count_chunks(), disk_usage(&bodies));
    let dry = store.run("gc run --dry-run").json();
    assert_eq!((&dry["phase"], &dry["dry"]), (&json!("done"), &json!(true)));
    assert_eq!(
        (&dry["garbage"], &dry["garbage_bytes"], &dry["swept"]),
        (&json!(gone.len()), &plan["bytes_back"], &json!(0))
    );
    assert_eq!(store.count_chunks(), before);
    // A host may not start a collection.
    let as_host = store.process().cli(&store.host, ["gc", "run"]);
    assert_eq!(as_host.code, 1, "{as_host:?}");
    assert!(as_host.stderr.contains("does not allow"), "{as_host:?}");
    let report = store.run("gc run --grace 0s").json();
    assert_eq!(
        (&report["swept"], &report["swept_bytes"]),
        (&json!(gone.len()), &plan["bytes_back"])
    );
    let after = (
        before.0 - gone.len() as u64,
        before.1 - report["swept_bytes"].as_u64().unwrap(),
    );
    assert_eq!(store.count_chunks(), after);
    for _ in 0..600 {
        if taken.saturating_sub(disk_usage(&bodies)) >= total_bytes(&gone) * 9 / 10 {
            break;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let back = taken.saturating_sub(disk_usage(&bodies));
    assert!(
        back >= total_bytes(&gone) * 9 / 10,
        "{back} of {}",
        total_bytes(&gone)
    );

    // The kept data and the report survive the death of the store.
    drop(client);
    store.restart();
    let client = store.client().await;
    assert_eq!(store.run("gc status").json(), report);
    assert_eq!(store.count_chunks(), after);
    let stay = [1, 2, 4, 5].into_iter().flat_map(|i| &trees[i].1);
    for (name, _) in stay.chain(&image_chunks) {
        let body = client.get(&[*name]).await.unwrap().remove(0);
        domain_key().open(name, &body).unwrap();
    }
    let lost = client.get(&[gone[0].0]).await.unwrap_err();
    assert_eq!(lost.kind(), ErrorKind::NotFound);
}

#[tokio::test(flavor = "multi_thread")]
async fn scrub_reports_a_damaged_chunk_until_an_upload_heals_it() {
    let mut store = OperatedStore::new();
    let client = store.client().await;
    let chunks: Vec<Chunk> = (0..20)
        .map(|i| make_chunk(&random_bytes(i, 20_000), &[]))
        .collect();
    upload(&client, &chunks).await;
    assert_eq!(store.run("scrub status").json()[0]["started_ms"], 0);
    let scrub = "scrub start --wait --pace 1GiB";
    let clean = store.run(scrub).json();
    assert_eq!(
        (&clean[0]["node"], &clean[0]["running"], &clean[0]["pace"]),
        (&json!(1), &json!(false), &json!(1 << 30))
    );
    assert_eq!(
        (&clean[0]["bodies"], &clean[0]["bytes"]),
        (&json!(chunks.len()), &json!(total_bytes(&chunks)))
    );
    assert_eq!(
        (&clean[0]["damaged"], &clean[0]["orphans"]),
        (&json!(0), &json!(0))
    );
    assert_eq!(store.run("scrub status").json(), clean);

    // A host may read reports, but not start a scrub.
    let as_host = store.process().cli(&store.host, ["scrub", "start"]);
    assert_eq!(as_host.code, 1, "{as_host:?}");
    assert!(as_host.stderr.contains("does not allow"), "{as_host:?}");
    let as_host = store.process().cli(&store.host, ["scrub", "status"]);
    assert_eq!(as_host.json(), clean);
    assert_eq!(store.run("scrub status --node 7").code, EXIT_NOT_FOUND);
    assert_eq!(store.run("scrub start --pace 0").code, EXIT_INVALID);

    // Flip one bit of a chunk under the running node.
    let (name, body) = &chunks[7];
    let path = store.data().join("bodies/00000001.seg");
    let stored = std::fs::read(&path).unwrap();
    let mut found = stored.windows(body.len());
    let at = found.position(|w| w == &body[..]).unwrap() + body.len() / 2;
    let file = std::fs::File::options().write(true).open(&path).unwrap();
    file.write_all_at(&[stored[at] ^ 8], at as u64).unwrap();
    let found = store.run(scrub);
    assert_eq!(found.code, EXIT_CORRUPTION, "{found:?}");
    let report: Value = serde_json::from_str(&found.stdout).unwrap();
    assert_eq!(
        (&report[0]["damaged"], &report[0]["quarantined_names"]),
        (&json!(1), &json!([name.to_string()]))
    );
    assert!(found.stderr.contains(&name.to_string()), "{found:?}");
    assert_eq!(store.run("scrub status").code, EXIT_CORRUPTION);
    let refused = client.get(&[*name]).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Corruption, "{refused}");

    // The damage is still known after a restart. An upload of the same data heals it.
    drop(client);
    store.restart();
    let client = store.client().await;
    let refused = client.get(&[*name]).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Corruption, "{refused}");
    let session = SessionId([1; 16]);
    assert_eq!(
        client.pin(session, &[*name]).await.unwrap().missing,
        [*name]
    );
    let put = client.put(session, vec![chunks[7].clone()]).await.unwrap();
    assert_eq!(put.stored, 1);
    let healed = client.get(&[*name]).await.unwrap();
    assert_eq!(healed, std::slice::from_ref(body));
    let clean = store.run(scrub).json();
    assert_eq!(
        (&clean[0]["bodies"], &clean[0]["damaged"]),
        (&json!(chunks.len()), &json!(0))
    );
}
