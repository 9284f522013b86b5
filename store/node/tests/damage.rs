//! Damage to bodies, records, RocksDB write-ahead log and `node.json`. The node reports it,
//! and the next upload repairs a damaged body.

use std::fs;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use tidepool_proto::{DomainId, Epoch, ErrorKind, GcRound, GroupId, TurnNo};
use tidepool_store_node::bodies::BodyStore;
use tidepool_store_node::db::Db;
use tidepool_store_node::segments::{SegmentOptions, Segments};
use tidepool_store_node::{Node, NodeConfig, Role};
use tidepool_store_state_machine::{ShardMap, keys};

use crate::common::{
    DAY, Process, chunk, client, commit, connect, copy_dir, sandbox_id, session, start,
};

/// Replaces the first `old` in each file with this extension. Returns the number of changed files.
fn replace(dir: &Path, extension: &str, old: &[u8], new: &[u8]) -> usize {
    let mut found = 0;
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_none_or(|e| e != extension) {
            continue;
        }
        let mut bytes = fs::read(&path).unwrap();
        if let Some(at) = bytes.windows(old.len()).position(|w| w == old) {
            bytes[at..at + old.len()].copy_from_slice(new);
            fs::write(&path, bytes).unwrap();
            found += 1;
        }
    }
    found
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_body_is_reported_and_repaired_by_upload() {
    let dir = tempfile::tempdir().unwrap();
    let segments = dir.path().join("bodies");
    let bodies: Vec<_> = (0..6).map(|i| chunk(i, 20_000)).collect();
    let names: Vec<_> = bodies.iter().map(|(n, _)| *n).collect();
    let node = start(dir.path()).await;
    client(&node)
        .await
        .put(session(1), bodies.clone())
        .await
        .unwrap();
    node.shutdown().await;

    // Flip one bit of one body on disk.
    let middle = &bodies[1].1[5000..5064];
    let mut flipped = middle.to_vec();
    flipped[30] ^= 4;
    assert_eq!(replace(&segments, "seg", middle, &flipped), 1);
    // One body is replaced by another, one misses its second half, one left the index.
    let (_, other) = chunk(77, 20_000);
    assert_eq!(replace(&segments, "seg", &bodies[2].1, &other), 1);
    let half = &bodies[3].1[10_000..];
    assert_eq!(replace(&segments, "seg", half, &vec![0; half.len()]), 1);
    {
        let db = Db::open(&dir.path().join("db")).unwrap();
        let bodies = Segments::open(db, &segments, SegmentOptions::default()).unwrap();
        bodies.delete(&[names[4]]).unwrap();
    }

    let node = start(dir.path()).await;
    let client = client(&node).await;
    for bad in &names[1..=4] {
        let e = client.get(&[*bad]).await.unwrap_err();
        assert_eq!(e.kind(), ErrorKind::Corruption, "{bad}: {e}");
        assert!(e.to_string().contains(&bad.to_string()), "{e}");
    }
    assert_eq!(client.status().await.unwrap().corruptions, 4);
    let e = client.get(&names).await.unwrap_err();
    assert_eq!(e.kind(), ErrorKind::Corruption);
    assert_eq!(client.get(&[names[0], names[5]]).await.unwrap().len(), 2);

    // Damaged chunks count as missing, and the next upload repairs them.
    assert_eq!(
        client.pin(session(2), &names).await.unwrap().missing,
        names[1..=4]
    );
    let put = client.put(session(2), bodies.clone()).await.unwrap();
    assert_eq!((put.stored, put.present), (4, 2));
    assert!(
        client
            .pin(session(2), &names)
            .await
            .unwrap()
            .missing
            .is_empty()
    );
    let got = client.get(&names).await.unwrap();
    assert!(got.iter().zip(&bodies).all(|(g, (_, b))| g == b));
    let chunks = client.status().await.unwrap().chunks;
    assert_eq!(chunks, 6);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_record_is_reported_and_others_stay_readable() {
    let dir = tempfile::tempdir().unwrap();
    let map = ShardMap::new(4).unwrap();
    let one = Epoch(1);
    let ids = [sandbox_id(1), sandbox_id(2), sandbox_id(3), sandbox_id(4)];
    let node = start(dir.path()).await;
    let c = client(&node).await;
    for (i, id) in ids.iter().enumerate() {
        c.create_sandbox(*id, &format!("s{i}"), vec![])
            .await
            .unwrap();
        for turn in 0..3 {
            c.commit(commit(*id, one, turn)).await.unwrap();
        }
    }
    c.put_image("i", b"record".to_vec(), &[], GcRound::NONE)
        .await
        .unwrap();
    node.shutdown().await;

    let (checkpoint, manifest) = commit(ids[1], one, 1).manifest.unwrap();
    {
        // Values with a valid checksum and invalid content: an undecodable state, and a manifest
        // that does not hash to its id.
        let db = Db::open(&dir.path().join("db")).unwrap();
        let mut batch = db.batch().unwrap();
        batch.put_state(
            map.of_sandbox(&ids[0]),
            &keys::sandbox(&ids[0]),
            b"\x01nonsense",
        );
        let key = keys::manifest(&ids[1], TurnNo(1));
        let mut row = vec![1];
        row.extend_from_slice(&checkpoint.0);
        row.extend_from_slice(&manifest);
        *row.last_mut().unwrap() ^= 1;
        batch.put_state(map.of_sandbox(&ids[1]), &key, &row);
        db.commit(batch, true).unwrap();
    }
    {
        // Values with a wrong checksum.
        let families = ["default", "raft", "state", "bodies", "segments"];
        let options = rocksdb::Options::default();
        let db = rocksdb::DB::open_cf(&options, dir.path().join("db"), families).unwrap();
        let state = db.cf_handle("state").unwrap();
        for (group, key) in [
            (GroupId::META, keys::image("i")),
            (map.of_sandbox(&ids[3]), keys::turn(&ids[3], TurnNo(2))),
        ] {
            let key = [&group.0.to_be_bytes()[..], &key].concat();
            let mut value = db.get_cf(&state, &key).unwrap().unwrap();
            value[2] ^= 1;
            db.put_cf(&state, &key, value).unwrap();
        }
        // The turn before the damaged one is merely missing.
        let group = map.of_sandbox(&ids[3]).0.to_be_bytes();
        let key = [&group[..], &keys::turn(&ids[3], TurnNo(1))].concat();
        db.delete_cf(&state, key).unwrap();
    }

    let node = start(dir.path()).await;
    let c = client(&node).await;
    let corrupt = |e: tidepool_store_client::ClientError| {
        assert_eq!(e.kind(), ErrorKind::Corruption, "{e}");
    };
    corrupt(c.sandbox(ids[0]).await.unwrap_err());
    corrupt(c.commit(commit(ids[0], one, 3)).await.unwrap_err());
    corrupt(c.acquire_sandbox(ids[0], 0).await.unwrap_err());
    corrupt(c.manifest(ids[1], checkpoint).await.unwrap_err());
    corrupt(c.image("i").await.unwrap_err());
    let find_turn = |number| c.turn_by_number(ids[3], TurnNo(number));
    corrupt(find_turn(2).await.unwrap_err());
    assert!(find_turn(0).await.unwrap().is_some());
    assert_eq!(find_turn(1).await.unwrap(), None);
    // Lists skip only damaged records.
    let left: Vec<_> = c.sandboxes().await.unwrap().iter().map(|s| s.id).collect();
    assert!(left.len() == 3 && !left.contains(&ids[0]), "{left:?}");
    assert_eq!(c.manifests(ids[1]).await.unwrap().len(), 2);
    assert_eq!(c.manifests(ids[2]).await.unwrap().len(), 3);
    assert!(c.images().await.unwrap().is_empty());
    assert!(node.stats().corruptions >= 8);
    // Everything else works, also once the log has commands for damaged records.
    let other = commit(ids[1], one, 2).manifest.unwrap();
    assert_eq!(c.manifest(ids[1], other.0).await.unwrap(), other.1);
    for id in &ids[1..] {
        c.commit(commit(*id, one, 3)).await.unwrap();
    }
    node.shutdown().await;
    let node = start(dir.path()).await;
    let c = client(&node).await;
    assert_eq!(c.sandbox(ids[3]).await.unwrap().unwrap().turns, 4);
    node.shutdown().await;
}

/// Finds the newest write-ahead log of RocksDB that is not empty.
fn newest_log(db: &Path) -> PathBuf {
    let mut logs: Vec<_> = fs::read_dir(db)
        .unwrap()
        .map(|e| e.unwrap().path())
        .filter(|p| p.extension().is_some_and(|e| e == "log"))
        .filter(|p| p.metadata().unwrap().len() > 0)
        .collect();
    logs.sort();
    logs.pop().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn torn_log_opens_and_damaged_log_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let db = dir.path().join("db");
    let mut store = Process::start(dir.path(), 64);
    let identity = Node::issue_client(dir.path(), Role::Host(DomainId::default()), DAY).unwrap();
    let c = connect(store.addr, identity.clone()).await;
    let bodies: Vec<(_, Bytes)> = (0..200).map(|i| chunk(i, 3000)).collect();
    for part in bodies.chunks(10) {
        c.put(session(1), part.to_vec()).await.unwrap();
    }
    store.kill();
    let log = newest_log(&db);
    let whole = fs::read(&log).unwrap();
    assert!(whole.len() > 20_000);

    // A flipped bit in the middle must not silently lose later records.
    let mut bad = whole.clone();
    bad[whole.len() / 2] ^= 1;
    fs::write(&log, &bad).unwrap();
    let e = Node::start(NodeConfig::embedded(dir.path()))
        .await
        .unwrap_err();
    assert!(e.to_string().to_lowercase().contains("corrupt"), "{e}");

    // A cut log looks like a crash during a write, so the node drops the torn record. All bodies
    // stay: lost index entries are recovered from the segments.
    for cut in [1, 7, 100, 4000] {
        fs::write(&log, &whole[..whole.len() - cut]).unwrap();
        let copy = tempfile::tempdir().unwrap();
        copy_dir(dir.path(), copy.path());
        let node = start(copy.path()).await;
        let c = client(&node).await;
        let names: Vec<_> = bodies.iter().map(|(n, _)| *n).collect();
        let got = c.get(&names).await.unwrap();
        assert!(
            got.iter().zip(&bodies).all(|(g, (_, b))| g == b),
            "cut {cut}"
        );
        c.put(session(2), bodies.clone()).await.unwrap();
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn data_directory_refuses_second_node_and_other_cluster() {
    let (a, b) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let node = start(a.path()).await;
    let e = Node::start(NodeConfig::embedded(a.path()))
        .await
        .unwrap_err();
    assert!(e.to_string().contains("lock"), "{e}");
    node.shutdown().await;
    start(b.path()).await.shutdown().await;
    fs::copy(b.path().join("node.json"), a.path().join("node.json")).unwrap();
    let e = Node::start(NodeConfig::embedded(a.path()))
        .await
        .unwrap_err();
    assert!(e.to_string().contains("another cluster"), "{e}");
    fs::write(a.path().join("node.json"), b"{").unwrap();
    let e = Node::start(NodeConfig::embedded(a.path()))
        .await
        .unwrap_err();
    assert!(e.to_string().contains("damaged"), "{e}");
}
