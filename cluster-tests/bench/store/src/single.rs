//! The parts `disk`, `reads` and `commits` of the bench. Each alternates between the store and a
//! limit of the machine: the raw disk, plain QUIC, or one sync and one round trip. Commits use the
//! whole cluster, the other parts one node.

use std::collections::VecDeque;
use std::fs::File;
use std::io::Write;
use std::net::UdpSocket;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::Bytes;
use serde_json::{Value, json};
use tidepool_cluster_tests::figures::{median, quantile, round};
use tidepool_proto::manifest::Manifest;
use tidepool_proto::{ChunkName, Epoch, GcRound, SandboxId, SessionId, TreeId, TurnNo};
use tidepool_store_client::{Client, Commit};
use tidepool_store_testing::turns::{sample_manifest, sample_record};

use crate::Options;
use crate::cluster::Cluster;
use crate::load::{FRAME_BYTES, make_body, random_name};
use crate::process::Cost;
use crate::quic::Quic;
use crate::stats::{ms, rate, ratios};

const BATCH_BYTES: usize = 16 << 20;
const CHUNK_BYTES: usize = 64 << 10;
/// The number of parallel batches, so that one arrives while another is synced.
const PARALLEL_BATCHES: usize = 2;
/// The number of parallel readers.
const READERS: usize = 4;
/// Commits, syncs and round trips in each round.
const SMALL_OPERATIONS: usize = 100;
/// The approximate size of a log record with a commit.
const RECORD_BYTES: usize = 4096;
/// Brings a manifest to its usual size of about 600 bytes.
const SPEC_BYTES: usize = 470;

/// Results of writing batches to one node, and the same bytes to a file on the same file system.
pub(crate) struct DiskResult {
    pub(crate) value: Value,
    pub(crate) ratio: f64,
    /// The names of all written chunks, for reads.
    pub(crate) names: Vec<ChunkName>,
}

pub(crate) async fn measure_disk(
    cluster: &Cluster,
    dir: &Path,
    options: &Options,
) -> Result<DiskResult> {
    let client = cluster.client().await?;
    let path = dir.join("plain");
    let mut file = File::create(&path)?;
    let bodies: Vec<Bytes> = (0..BATCH_BYTES / CHUNK_BYTES)
        .map(|_| make_body(CHUNK_BYTES - FRAME_BYTES))
        .collect();
    let plain = bodies.concat();
    let batches = (options.round_bytes() / BATCH_BYTES as u64).max(4) as usize;
    let (mut raw, mut serial, mut parallel) = (Vec::new(), Vec::new(), Vec::new());
    let mut names = Vec::new();
    let (mut cost, mut bytes) = (Cost::default(), 0);
    // Fill the caches.
    put_batches(&client, &bodies, 1, 1).await?;
    for _ in 0..options.rounds {
        let begun = Instant::now();
        for _ in 0..batches {
            file.write_all(&plain)?;
            rustix::fs::fdatasync(&file)?;
        }
        raw.push(rate((batches * plain.len()) as u64, begun.elapsed()));
        let before = Cost::of(&cluster.nodes)?;
        for (under_way, rates) in [(1, &mut serial), (PARALLEL_BATCHES, &mut parallel)] {
            let (put, took) = put_batches(&client, &bodies, batches, under_way).await?;
            rates.push(rate((batches * plain.len()) as u64, took));
            names.extend(put);
            bytes += (batches * plain.len()) as u64;
        }
        cost.add(Cost::of(&cluster.nodes)?.since(before));
    }
    drop(file);
    std::fs::remove_file(path)?;
    let ratio = median(&ratios(&parallel, &raw));
    let value = json!({
        "batch_bytes": plain.len(), "raw_mb_s": round(median(&raw)), "store_mb_s": round(median(&parallel)),
        "ratio": round(ratio), "under_way": PARALLEL_BATCHES,
        "store_one_under_way_mb_s": round(median(&serial)), "ratio_one_under_way": round(median(&ratios(&serial, &raw))),
        "cpu_s_per_gb": round(cost.cpu_s / (bytes as f64 / 1e9)),
        "disk_bytes_per_byte": round(cost.written as f64 / bytes as f64),
    });
    Ok(DiskResult {
        value,
        ratio,
        names,
    })
}

/// Writes the chunks for reads without measuring it.
pub(crate) async fn fill(cluster: &Cluster, options: &Options) -> Result<Vec<ChunkName>> {
    let client = cluster.client().await?;
    let bodies: Vec<Bytes> = (0..BATCH_BYTES / CHUNK_BYTES)
        .map(|_| make_body(CHUNK_BYTES - FRAME_BYTES))
        .collect();
    let batches = options.round_bytes() as usize / BATCH_BYTES;
    Ok(put_batches(&client, &bodies, batches, 1).await?.0)
}

/// Puts `bodies` under new names `batches` times, with at most `under_way` puts at once.
async fn put_batches(
    client: &Client,
    bodies: &[Bytes],
    batches: usize,
    under_way: usize,
) -> Result<(Vec<ChunkName>, Duration)> {
    let session = SessionId(rand::random());
    let mut all = Vec::with_capacity(batches * bodies.len());
    let mut running = VecDeque::new();
    let begun = Instant::now();
    for _ in 0..batches {
        if running.len() == under_way
            && let Some(oldest) = running.pop_front()
        {
            check_stored(oldest, bodies.len()).await?;
        }
        let batch: Vec<_> = bodies.iter().map(|b| (random_name(), b.clone())).collect();
        all.extend(batch.iter().map(|(n, _)| *n));
        let client = client.clone();
        running.push_back(tokio::spawn(
            async move { client.put(session, batch).await },
        ));
    }
    for one in running {
        check_stored(one, bodies.len()).await?;
    }
    let took = begun.elapsed();
    client.end_session(session).await?;
    Ok((all, took))
}

type Put = tokio::task::JoinHandle<
    Result<tidepool_store_client::PutStats, tidepool_store_client::ClientError>,
>;

async fn check_stored(put: Put, count: usize) -> Result<()> {
    ensure!(
        put.await??.stored == count as u64,
        "the store kept only some chunks of a batch"
    );
    Ok(())
}

/// Measures reads of cached chunks against plain QUIC. Returns all figures, and the ratio.
pub(crate) async fn measure_reads(
    cluster: &Cluster,
    quic: &Quic,
    names: &[ChunkName],
    options: &Options,
) -> Result<(Value, f64)> {
    let client = cluster.client().await?;
    let each = (options.round_bytes() as usize / CHUNK_BYTES / READERS).min(names.len() / READERS);
    // The newest chunks are still in memory.
    let names = &names[names.len() - each * READERS..];
    let (mut alone, mut ours) = (Vec::new(), Vec::new());
    let (mut cost, mut total) = (Cost::default(), 0);
    get_all(&client, names, each).await?;
    quic.fetch(READERS, 1 << 20).await?;
    for turn in 0..options.rounds {
        for side in [turn % 2, (turn + 1) % 2] {
            if side == 0 {
                let before = Cost::of(&cluster.nodes)?;
                let (bytes, took) = get_all(&client, names, each).await?;
                cost.add(Cost::of(&cluster.nodes)?.since(before));
                total += bytes;
                ours.push(rate(bytes, took));
            } else {
                let bytes = (each * CHUNK_BYTES) as u64;
                let took = quic.fetch(READERS, bytes).await?;
                alone.push(rate(bytes * READERS as u64, took));
            }
        }
    }
    let ratio = median(&ratios(&ours, &alone));
    let value = json!({
        "store_mb_s": round(median(&ours)), "quic_mb_s": round(median(&alone)), "ratio": round(ratio), "readers": READERS,
        "cpu_s_per_gb": round(cost.cpu_s / (total as f64 / 1e9)),
    });
    Ok((value, ratio))
}

async fn get_all(client: &Client, names: &[ChunkName], each: usize) -> Result<(u64, Duration)> {
    let begun = Instant::now();
    let mut tasks = tokio::task::JoinSet::new();
    for part in names.chunks(each) {
        let (client, part) = (client.clone(), part.to_vec());
        tasks.spawn(async move {
            let mut bytes = 0;
            // Each call reads 16 MiB.
            for some in part.chunks(256) {
                let bodies = client.get(some).await?;
                bytes += bodies.iter().map(|b| b.len() as u64).sum::<u64>();
            }
            anyhow::Ok(bytes)
        });
    }
    let mut bytes = 0;
    while let Some(done) = tasks.join_next().await {
        bytes += done??;
    }
    Ok((bytes, begun.elapsed()))
}

/// Latencies of sequential commits, against one sync and one round trip.
pub(crate) struct CommitResult {
    pub(crate) value: Value,
    pub(crate) p50: f64,
    pub(crate) p99: f64,
}

pub(crate) async fn measure_commits(
    cluster: &Cluster,
    quic: &Quic,
    dir: &Path,
    options: &Options,
) -> Result<CommitResult> {
    let client = cluster.client().await?;
    let sandbox = SandboxId(rand::random());
    client.create_sandbox(sandbox, "bench", vec![]).await?;
    let (session, tree) = (SessionId(rand::random()), random_name());
    client.put(session, vec![(tree, make_body(64))]).await?;
    let path = dir.join("log");
    let mut file = File::create(&path)?;
    let echo = UdpEcho::start()?;
    let (mut syncs, mut trips, mut plain_trips, mut ours) = (vec![], vec![], vec![], vec![]);
    let mut turn = 0;
    // One extra round, because the first is discarded.
    for _ in 0..=options.rounds {
        for _ in 0..SMALL_OPERATIONS {
            turn += 1;
            let one = make_commit(sandbox, TurnNo(turn), TreeId(tree.0));
            let begun = Instant::now();
            client.commit(one).await?;
            ours.push(ms(begun.elapsed()));
            let begun = Instant::now();
            file.write_all(&[turn as u8; RECORD_BYTES])?;
            rustix::fs::fdatasync(&file)?;
            syncs.push(ms(begun.elapsed()));
            trips.push(ms(quic.round_trip().await?));
            plain_trips.push(ms(echo.round_trip()?));
        }
        if turn == SMALL_OPERATIONS as u64 {
            // The first round only fills the caches.
            for list in [&mut ours, &mut syncs, &mut trips, &mut plain_trips] {
                list.clear();
            }
        }
    }
    drop(file);
    std::fs::remove_file(path)?;
    client.end_session(session).await?;
    let (sync, trip, plain) = (median(&syncs), median(&trips), median(&plain_trips));
    let (p50, p99) = (quantile(&ours, 0.5), quantile(&ours, 0.99));
    let value = json!({
        "nodes": cluster.nodes.len(), "commits": ours.len(), "p50_ms": round(p50), "p99_ms": round(p99),
        "fdatasync_ms": round(sync), "quic_round_trip_ms": round(trip), "udp_round_trip_ms": round(plain),
        "p50_vs_sync_and_quic_trip": round(p50 / (sync + trip)), "p50_vs_sync_and_udp_trip": round(p50 / (sync + plain)),
    });
    Ok(CommitResult { value, p50, p99 })
}

/// Makes a turn whose checkpoint has no new chunks, to measure the commit alone.
fn make_commit(sandbox: SandboxId, turn: TurnNo, tree: TreeId) -> Commit {
    let manifest = Manifest {
        image: tree,
        upper: tree,
        spec: vec![b' '; SPEC_BYTES],
        ..sample_manifest(sandbox, Epoch(1), turn)
    };
    let manifest = manifest.encode();
    let checkpoint = Manifest::id_of(&manifest);
    Commit {
        sandbox,
        epoch: Epoch(1),
        turn,
        key: String::new(),
        record: sample_record(turn, checkpoint).encode(),
        manifest: Some((checkpoint, manifest)),
        session: None,
        round: GcRound::FIRST,
        base: None,
    }
}

/// A thread that echoes every datagram.
struct UdpEcho {
    socket: UdpSocket,
    echo_addr: std::net::SocketAddr,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl UdpEcho {
    fn start() -> Result<Self> {
        let far = UdpSocket::bind("127.0.0.1:0")?;
        let echo_addr = far.local_addr()?;
        let socket = UdpSocket::bind("127.0.0.1:0")?;
        socket.connect(echo_addr)?;
        socket.set_read_timeout(Some(Duration::from_secs(10)))?;
        let thread = std::thread::spawn(move || {
            let mut buf = [0; 2048];
            // An empty datagram ends the thread.
            while let Ok((len @ 1.., from)) = far.recv_from(&mut buf) {
                let _ = far.send_to(&buf[..len], from);
            }
        });
        Ok(Self {
            socket,
            echo_addr,
            thread: Some(thread),
        })
    }

    fn round_trip(&self) -> Result<Duration> {
        let mut buf = [0; 1024];
        let begun = Instant::now();
        self.socket.send(&buf)?;
        self.socket.recv(&mut buf)?;
        Ok(begun.elapsed())
    }
}

impl Drop for UdpEcho {
    fn drop(&mut self) {
        let sent = self.socket.send_to(&[], self.echo_addr);
        if sent.is_ok()
            && let Some(thread) = self.thread.take()
        {
            let _ = thread.join();
        }
    }
}
