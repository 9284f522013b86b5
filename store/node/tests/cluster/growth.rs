//! A store grows from three to eight nodes while clients write and read.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tidepool_proto::wire::{join_bodies, join_names, request, response};
use tidepool_proto::{ChunkName, NodeId};
use tidepool_store_client::Client;
use tidepool_store_node::Node;

use super::{TIMEOUT, Worker, config, free_port, host, join, start_at_address, wait_until_settled};
use crate::common::{self, chunk, operator, session};

const STORED_CHUNKS: u64 = 2000;
const POLL: Duration = Duration::from_millis(200);

type Chunks = Vec<(ChunkName, Bytes)>;

fn list_names(chunks: &[(ChunkName, Bytes)]) -> Vec<ChunkName> {
    chunks.iter().map(|(name, _)| *name).collect()
}

/// Checks that a pin finds all chunks, and that a read returns their bodies.
async fn check_chunks(client: &Client, chunks: &[(ChunkName, Bytes)]) {
    let names = list_names(chunks);
    assert_eq!(client.pin(session(9), &names).await.unwrap().missing, []);
    client.end_session(session(9)).await.unwrap();
    let bodies = client.get(&names).await.unwrap();
    assert!(bodies.iter().eq(chunks.iter().map(|(_, body)| body)));
}

/// Commits turns and reads old chunks until `stop` is set. No request may fail.
async fn keep_working(client: Client, stored: Chunks, stop: Arc<AtomicBool>) -> Worker {
    let mut worker = Worker::new(&client, 1).await;
    for part in stored.chunks(40).cycle() {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        worker.work(&client, 1).await;
        check_chunks(&client, part).await;
    }
    worker
}

/// Waits until the nodes hold exactly three copies of so many chunks, in three shards each.
async fn wait_for_shares(nodes: &BTreeMap<u64, Node>, chunks: Option<u64>) {
    let (admin, began) = (operator(&nodes[&1]).await, Instant::now());
    loop {
        let mut shards = Vec::new();
        for node in admin.nodes().await.unwrap() {
            // A node that has just joined may not respond yet. It counts with no shards.
            let groups = node.answer.map(|a| a.1.groups).unwrap_or_default();
            let settled = groups
                .iter()
                .filter(|g| g.group > 0 && g.here && g.voters.len() == 3);
            shards.push(settled.count());
        }
        let copies: u64 = nodes.values().map(|node| node.stats().chunks).sum();
        // A dry run of a collection is refused until the split has ended.
        if shards == [3; 8]
            && chunks.is_none_or(|chunks| copies == 3 * chunks)
            && admin.call(request::Op::GcRun(DRY_RUN)).await.is_ok()
        {
            return;
        }
        assert!(
            began.elapsed() < TIMEOUT,
            "{shards:?}, {copies} copies of {chunks:?}"
        );
        tokio::time::sleep(POLL).await;
    }
}

const DRY_RUN: request::GcRun = request::GcRun {
    grace_ms: 0,
    dry: true,
    without: Bytes::new(),
};

/// Reads as a client with an outdated map does: at a node that need not have the shards.
async fn check_read_at_any_node(client: &Client, chunks: &[(ChunkName, Bytes)]) {
    let (_, bodies) = join_bodies(chunks.iter().map(|(_, body)| body));
    let names = join_names(&list_names(chunks));
    let get = request::Op::Get(request::Get {
        names,
        verify: false,
    });
    let answer = client.call_node(NodeId(2), get).await.unwrap();
    assert!(matches!(answer, response::Op::Bodies(read) if read.bodies == bodies));
}

#[tokio::test(flavor = "multi_thread")]
async fn store_grows_from_three_to_eight_nodes_under_load_and_all_hold_a_fair_share() {
    let dir = tempfile::tempdir().unwrap();
    let first = start_at_address(config(dir.path(), 1, free_port())).await;
    let mut nodes = BTreeMap::from([(1, first)]);
    for n in 2..=3 {
        nodes.insert(n, join(dir.path(), n, &nodes[&1]).await);
    }
    wait_until_settled(&nodes, 3).await;
    let client = host(&nodes).await;
    let stored: Chunks = (0..STORED_CHUNKS)
        .map(|n| chunk(5_000_000 + n, 500))
        .collect();
    client.put(session(1), stored.clone()).await.unwrap();

    let stop = Arc::new(AtomicBool::new(false));
    let load = tokio::spawn(keep_working(client.clone(), stored.clone(), stop.clone()));
    for n in 4..=8 {
        nodes.insert(n, join(dir.path(), n, &nodes[&1]).await);
    }
    wait_for_shares(&nodes, None).await;
    stop.store(true, Ordering::Relaxed);
    let worker = load.await.unwrap();
    let chunks = STORED_CHUNKS + 2 * worker.turns;
    wait_for_shares(&nodes, Some(chunks)).await;
    let shares: Vec<u64> = nodes.values().map(|node| node.stats().chunks).collect();
    eprintln!(
        "{} turns during the growth; chunks on the nodes: {shares:?}",
        worker.turns
    );
    let fair = 3 * chunks / 8;
    assert!(
        shares.iter().all(|share| share.abs_diff(fair) < fair / 5),
        "{shares:?}"
    );
    check_read_at_any_node(&client, &stored[..16]).await;

    // The first node comes back with the new shards, and any one node may be missing.
    let addr = nodes[&1].local_addr();
    nodes.remove(&1).unwrap().shutdown().await;
    check_chunks(&client, &stored).await;
    nodes.insert(1, start_at_address(config(dir.path(), 1, addr)).await);
    nodes.remove(&8).unwrap().shutdown().await;
    let fresh = common::client(&nodes[&1]).await;
    check_chunks(&fresh, &stored).await;
    worker.check(&fresh).await;
    for (_, node) in nodes {
        assert_eq!(node.stats().corruptions, 0);
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn split_ends_although_a_chunk_is_lost_and_reports_it_as_missing() {
    let dir = tempfile::tempdir().unwrap();
    let first = config(dir.path(), 1, free_port());
    let node = start_at_address(first.clone()).await;
    let mut stored: Chunks = (0..100).map(|n| chunk(n, 500)).collect();
    let client = common::client(&node).await;
    client.put(session(1), stored.clone()).await.unwrap();
    node.shutdown().await;
    // Damage the only copy of a chunk that has to leave its shard.
    let leaving = stored.iter().position(|(name, _)| name.0[0] % 8 >= 4);
    let lost = stored.remove(leaving.unwrap());
    for segment in std::fs::read_dir(first.data_dir.join("bodies")).unwrap() {
        let path = segment.unwrap().path();
        let mut bytes = std::fs::read(&path).unwrap();
        if let Some(at) = bytes.windows(64).position(|w| w == &lost.1[200..264]) {
            bytes[at] ^= 1;
            std::fs::write(&path, bytes).unwrap();
        }
    }

    let mut nodes = BTreeMap::from([(1, start_at_address(first).await)]);
    for n in 2..=5 {
        nodes.insert(n, join(dir.path(), n, &nodes[&1]).await);
    }
    let (admin, began) = (operator(&nodes[&1]).await, Instant::now());
    while admin.topology().await.unwrap().chunk_shards != 8
        || admin.call(request::Op::GcRun(DRY_RUN)).await.is_err()
    {
        assert!(began.elapsed() < TIMEOUT, "the split does not end");
        tokio::time::sleep(POLL).await;
    }
    let client = host(&nodes).await;
    check_chunks(&client, &stored).await;
    let pinned = client.pin(session(2), &[lost.0]).await.unwrap();
    assert_eq!(pinned.missing, [lost.0]);
    client.put(session(2), vec![lost.clone()]).await.unwrap();
    check_chunks(&client, &[lost]).await;
    for (_, node) in nodes {
        node.shutdown().await;
    }
}
