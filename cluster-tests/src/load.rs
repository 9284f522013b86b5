//! A self-checking load on a store: writers commit turns, readers read acknowledged turns back.
//! `tests/cluster.rs` runs it during faults.
//!
//! Failed requests are repeated, as a host does. Only acknowledged turns count.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tidepool_proto::manifest::Manifest;
use tidepool_proto::turn::TurnRecord;
use tidepool_proto::{
    CheckpointId, ChunkName, DomainKey, Epoch, ErrorKind, GcRound, SandboxId, SessionId, TreeId,
    TurnNo,
};
use tidepool_store_client::{Client, ClientConfig, ClientError, Commit};
use tidepool_store_testing::turns::{sample_manifest, sample_record};

/// The sizes of the chunks of each turn.
const CHUNK_SIZES: [usize; 3] = [70_000, 9_000, 300];
/// How long `retry` repeats a failing request. `write_turns` repeats commits without a limit.
const RETRY_TIMEOUT: Duration = Duration::from_secs(120);

fn domain_key() -> DomainKey {
    DomainKey::new([9; 32])
}

/// Makes the incompressible chunks of a turn, the same on each call. The manifest names the first,
/// which links to the others, so that a collection keeps them all.
fn make_chunks(sandbox: u64, turn: u64) -> Vec<(ChunkName, Bytes)> {
    let one = |i: usize, links: &[ChunkName]| {
        let mut plain = vec![0; CHUNK_SIZES[i]];
        let mut hasher = blake3::Hasher::new();
        for n in [sandbox, turn, i as u64] {
            hasher.update(&n.to_le_bytes());
        }
        hasher.finalize_xof().fill(&mut plain);
        let name = domain_key().name_linked(&plain, links);
        (name, domain_key().encode(&name, &plain, links, None).into())
    };
    let mut chunks: Vec<_> = (1..CHUNK_SIZES.len()).map(|i| one(i, &[])).collect();
    let links: Vec<_> = chunks.iter().map(|(name, _)| *name).collect();
    chunks.insert(0, one(0, &links));
    chunks
}

fn sandbox_id(n: u64) -> SandboxId {
    let mut id = [0; 16];
    id[..8].copy_from_slice(&n.to_be_bytes());
    SandboxId(id)
}

fn make_manifest(sandbox: u64, epoch: Epoch, turn: TurnNo) -> (CheckpointId, Vec<u8>) {
    // The store refuses a commit whose trees it lacks.
    let tree = TreeId(make_chunks(sandbox, turn.0)[0].0.0);
    let manifest = Manifest {
        image: tree,
        upper: tree,
        ..sample_manifest(sandbox_id(sandbox), epoch, turn)
    };
    let bytes = manifest.encode();
    (Manifest::id_of(&bytes), bytes)
}

fn make_commit(
    sandbox: u64,
    epoch: Epoch,
    turn: u64,
    session: SessionId,
    round: GcRound,
) -> Commit {
    let turn = TurnNo(turn);
    let manifest = make_manifest(sandbox, epoch, turn);
    let record = TurnRecord {
        key: format!("key-{turn}"),
        ..sample_record(turn, manifest.0)
    };
    Commit {
        sandbox: sandbox_id(sandbox),
        epoch,
        turn,
        key: record.key.clone(),
        record: record.encode(),
        manifest: Some(manifest),
        session: Some(session),
        round,
        base: None,
    }
}

/// The acknowledged turns of one sandbox.
#[derive(Debug, Clone, Copy)]
struct History {
    sandbox: u64,
    epoch: Epoch,
    /// Turns `1..=turns` are acknowledged.
    turns: u64,
}

/// The longest times since the last [`Load::take_longest`]. A commit's time includes its upload.
#[derive(Default)]
struct LongestTimes {
    commit_ms: AtomicU64,
    read_ms: AtomicU64,
}

/// Running writers and readers.
pub struct Load {
    histories: Vec<Arc<Mutex<History>>>,
    stop: Arc<AtomicBool>,
    reads: Arc<AtomicU64>,
    longest: Arc<LongestTimes>,
    tasks: Vec<tokio::task::JoinHandle<()>>,
}

fn read_history(history: &Mutex<History>) -> History {
    *history.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns whether a request may succeed if it is repeated unchanged.
fn is_temporary(e: &ClientError) -> bool {
    e.kind() == ErrorKind::Unavailable
}

async fn retry<T, F: Future<Output = Result<T, ClientError>>>(
    what: &str,
    mut ask: impl FnMut() -> F,
) -> T {
    let began = Instant::now();
    loop {
        match ask().await {
            Ok(value) => return value,
            Err(e) if is_temporary(&e) && began.elapsed() < RETRY_TIMEOUT => {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            Err(e) => panic!("{what}, after {:?}: {e} ({:?})", began.elapsed(), e.kind()),
        }
    }
}

impl Load {
    /// Starts as many readers as writers, each with its own client, on the current runtime.
    pub async fn start(cfg: &ClientConfig, writers: u64) -> Self {
        let mut load = Self {
            histories: Vec::new(),
            stop: Arc::default(),
            reads: Arc::default(),
            longest: Arc::default(),
            tasks: Vec::new(),
        };
        for n in 1..=writers {
            let client = retry("connecting", || Client::connect(cfg.clone())).await;
            let name = format!("sandbox{n}");
            let create = || client.create_sandbox(sandbox_id(n), &name, b"{}".to_vec());
            let epoch = retry("creating a sandbox", create).await;
            let history = Arc::new(Mutex::new(History {
                sandbox: n,
                epoch,
                turns: 0,
            }));
            load.histories.push(history.clone());
            let stop = load.stop.clone();
            let longest = load.longest.clone();
            load.tasks
                .push(tokio::spawn(write_turns(client, history, stop, longest)));
        }
        for n in 0..writers {
            let client = retry("connecting", || Client::connect(cfg.clone())).await;
            let (histories, stop, reads) = (
                load.histories.clone(),
                load.stop.clone(),
                load.reads.clone(),
            );
            let longest = load.longest.clone();
            load.tasks.push(tokio::spawn(read_turns(
                client, histories, stop, reads, longest, n,
            )));
        }
        load
    }

    /// Returns the numbers of turns acknowledged and read back so far.
    pub fn counts(&self) -> (u64, u64) {
        let turns = self.histories.iter().map(|h| read_history(h).turns).sum();
        (turns, self.reads.load(Relaxed))
    }

    /// Returns the number of acknowledged turns of each writer.
    pub fn turns_by_writer(&self) -> Vec<u64> {
        self.histories
            .iter()
            .map(|h| read_history(h).turns)
            .collect()
    }

    /// Returns the longest times of a commit and of a read since the last call.
    pub fn take_longest(&self) -> [Duration; 2] {
        let times = [&self.longest.commit_ms, &self.longest.read_ms];
        times.map(|ms| Duration::from_millis(ms.swap(0, Relaxed)))
    }

    /// Returns whether a writer or reader has failed. Before `finish`, only a panic ends one.
    pub fn has_failed(&self) -> bool {
        self.tasks.iter().any(tokio::task::JoinHandle::is_finished)
    }

    /// Stops all writers and readers, and returns the acknowledged turns.
    pub async fn finish(self) -> AcknowledgedTurns {
        self.stop.store(true, Relaxed);
        for task in self.tasks {
            task.await.expect("a writer or reader failed");
        }
        let histories = self.histories.iter().map(|h| read_history(h)).collect();
        AcknowledgedTurns { histories }
    }
}

async fn write_turns(
    client: Client,
    history: Arc<Mutex<History>>,
    stop: Arc<AtomicBool>,
    longest: Arc<LongestTimes>,
) {
    let mut at = read_history(&history);
    let mut session = [0; 16];
    session[..8].copy_from_slice(&at.sandbox.to_le_bytes());
    while !stop.load(Relaxed) {
        let (turn, began) = (at.turns + 1, Instant::now());
        session[8..].copy_from_slice(&turn.to_le_bytes());
        let id = SessionId(session);
        let bodies = make_chunks(at.sandbox, turn);
        loop {
            let put = retry("a put", || client.put(id, bodies.clone())).await;
            let wanted = make_commit(at.sandbox, at.epoch, turn, id, put.round);
            match client.commit(wanted).await {
                Ok(()) => break,
                // The commit may have happened; repeating it is safe.
                Err(e) if is_temporary(&e) || e.upload_again() => {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
                Err(e) => panic!("a commit of sandbox {}: {e}", at.sandbox),
            }
        }
        at.turns = turn;
        longest
            .commit_ms
            .fetch_max(began.elapsed().as_millis() as u64, Relaxed);
        *history.lock().unwrap_or_else(PoisonError::into_inner) = at;
        let _ = client.end_session(id).await;
    }
}

async fn read_turns(
    client: Client,
    histories: Vec<Arc<Mutex<History>>>,
    stop: Arc<AtomicBool>,
    reads: Arc<AtomicU64>,
    longest: Arc<LongestTimes>,
    seed: u64,
) {
    // A linear congruential generator. Its high bits choose the sandbox and the turn.
    let mut n = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    while !stop.load(Relaxed) {
        n = n
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        let history = read_history(&histories[(n >> 33) as usize % histories.len()]);
        if history.turns == 0 {
            tokio::time::sleep(Duration::from_millis(10)).await;
            continue;
        }
        let (turn, began) = ((n >> 17) % history.turns + 1, Instant::now());
        check_turn(&client, history, turn).await;
        let head = retry("reading a sandbox", || {
            client.sandbox(sandbox_id(history.sandbox))
        })
        .await;
        let last = head.expect("an acknowledged sandbox").last_turn;
        assert!(
            last.0 >= history.turns,
            "sandbox {}: {last} after {}",
            history.sandbox,
            history.turns
        );
        longest
            .read_ms
            .fetch_max(began.elapsed().as_millis() as u64, Relaxed);
        reads.fetch_add(1, Relaxed);
    }
}

/// Checks the manifest and the chunks of an acknowledged turn, but not its record.
async fn check_turn(client: &Client, history: History, turn: u64) {
    let (id, want) = make_manifest(history.sandbox, history.epoch, TurnNo(turn));
    let got = retry("reading a manifest", || {
        client.manifest(sandbox_id(history.sandbox), id)
    })
    .await;
    assert_eq!(got, want, "sandbox {} turn {turn}", history.sandbox);
    let bodies = make_chunks(history.sandbox, turn);
    let names: Vec<_> = bodies.iter().map(|(n, _)| *n).collect();
    let got = retry("reading chunks", || client.get(&names)).await;
    let same = got.iter().eq(bodies.iter().map(|(_, b)| b));
    assert!(same, "sandbox {} turn {turn}: other bytes", history.sandbox);
}

/// Stores this many chunks of 64 KiB with one call, and reads them back with another.
pub async fn put_and_read_back(client: &Client, bodies: u64) {
    let one = |n: u64| {
        let mut plain = vec![0; 64 << 10];
        let mut hasher = blake3::Hasher::new();
        hasher.update(b"much").update(&n.to_le_bytes());
        hasher.finalize_xof().fill(&mut plain);
        let name = domain_key().name(&plain);
        let body: Bytes = domain_key().encode(&name, &plain, &[], None).into();
        (name, body)
    };
    let all: Vec<(ChunkName, Bytes)> = (0..bodies).map(one).collect();
    let session = SessionId([0xee; 16]);
    let put = client.put(session, all.clone()).await.expect("a put");
    assert_eq!(put.stored + put.present, bodies);
    let names: Vec<_> = all.iter().map(|(n, _)| *n).collect();
    let got = client.get(&names).await.expect("a get");
    assert!(got.iter().eq(all.iter().map(|(_, b)| b)), "other bytes");
}

/// All turns that the store acknowledged.
pub struct AcknowledgedTurns {
    histories: Vec<History>,
}

impl AcknowledgedTurns {
    pub fn count(&self) -> u64 {
        self.histories.iter().map(|p| p.turns).sum()
    }

    /// Checks that the store has all of them.
    pub async fn check(&self, client: &Client) {
        for history in &self.histories {
            for turn in 1..=history.turns {
                check_turn(client, *history, turn).await;
            }
        }
    }
}
