//! The event log: one for each domain, bounded, and indexed.

use tidepool_proto::ErrorKind;
use tidepool_proto::events::{
    AppendEvents, ClaimCursor, EventBatch, KEPT_EVENTS, ReadEvents, StoredEvent, join_events,
};
use tidepool_store_client::Client;

use super::{host_in, kind};
use crate::common::start;

const BATCH: u64 = 250;

/// The first event and every 10,000th concern the sandbox `rare`.
fn make_event(n: u64) -> StoredEvent {
    let is_rare = n == 1 || n.is_multiple_of(10_000);
    StoredEvent {
        id: u128::from(n).to_be_bytes().to_vec().into(),
        kind: if is_rare { "failover.started" } else { "a.b" }.into(),
        subjects: if is_rare { "rare" } else { "" }.into(),
        ..StoredEvent::default()
    }
}

fn build_request(events: &[StoredEvent]) -> AppendEvents {
    AppendEvents {
        // A host cannot choose its domain.
        domain: "b".into(),
        events: join_events(events),
    }
}

async fn append(client: &Client, numbers: impl IntoIterator<Item = u64>) {
    let events: Vec<StoredEvent> = numbers.into_iter().map(make_event).collect();
    client.append_events(build_request(&events)).await.unwrap();
}

async fn read(client: &Client, after: Option<u64>, subject: &str, kind: &str) -> EventBatch {
    let range = ReadEvents {
        domain: "a".into(),
        after,
        limit: 20,
        subject: subject.into(),
        kind: kind.into(),
        ..ReadEvents::default()
    };
    client.read_events(range).await.unwrap()
}

fn list_numbers(batch: &EventBatch) -> Vec<u64> {
    batch.events.iter().map(|event| event.seq).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn log_drops_its_oldest_events_with_their_index_and_leaves_other_domains_alone() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let (busy, quiet) = (host_in(&node, "a").await, host_in(&node, "b").await);
    append(&quiet, [1, 1]).await;
    append(&quiet, [1]).await;
    for first in (1..=KEPT_EVENTS + BATCH).step_by(BATCH as usize) {
        append(&busy, first..first + BATCH).await;
    }
    let oldest = read(&busy, Some(0), "", "").await;
    assert_eq!(
        (oldest.first, oldest.last),
        (BATCH + 1, KEPT_EVENTS + BATCH)
    );
    assert_eq!((oldest.events[0].seq, oldest.next), (BATCH + 1, BATCH + 21));
    // One request finds them all, however many others lie between.
    let rare: Vec<u64> = (1..=10).rev().map(|n| n * 10_000).collect();
    for (subject, group) in [("rare", ""), ("", "failover"), ("rare", "failover.started")] {
        let found = read(&busy, None, subject, group).await;
        assert_eq!((list_numbers(&found), found.next), (rare.clone(), 0));
    }
    assert_eq!(
        list_numbers(&read(&busy, Some(9_000), "rare", "").await),
        [10_000]
    );
    // The id of a dropped event is forgotten too.
    append(&busy, [1, 10_000]).await;
    assert_eq!(
        read(&busy, None, "", "").await.last,
        KEPT_EVENTS + BATCH + 1
    );
    assert_eq!(list_numbers(&read(&quiet, None, "rare", "").await), [1]);

    let long = StoredEvent {
        body: vec![0; 16 << 10].into(),
        ..make_event(2)
    };
    for wrong in [
        vec![long],
        vec![make_event(2); 257],
        vec![StoredEvent::default()],
    ] {
        let refused = quiet.append_events(build_request(&wrong)).await;
        assert_eq!(kind(refused), ErrorKind::Invalid);
    }

    let claim = |holder: u8, after| ClaimCursor {
        domain: String::new(),
        name: vec![1; 16].into(),
        holder: vec![holder; 16].into(),
        after,
    };
    assert_eq!(quiet.claim_cursor(claim(1, 0)).await.unwrap().after, 1);
    append(&quiet, [2, 3]).await;
    let refused = quiet.claim_cursor(claim(2, 3)).await.unwrap();
    assert_eq!((refused.holder[0], refused.after), (1, 1));
    for (after, expected) in [(2, 2), (1, 2), (99, 3)] {
        let cursor = quiet.claim_cursor(claim(1, after)).await.unwrap();
        assert_eq!(cursor.after, expected);
    }
    node.shutdown().await;
}
