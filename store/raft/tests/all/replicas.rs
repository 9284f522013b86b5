//! Replicas that are created, deleted and created again, and late answers to fetches.

use crate::cluster::Cluster;
use tidepool_proto::GroupId;
use tidepool_store_raft::{Action, LogBounds};

const GROUP: GroupId = GroupId(1);

fn voters(c: &Cluster, node: u64) -> Vec<u64> {
    let mut voters = c.nodes[&node].status(GROUP).unwrap().conf.voters;
    voters.sort_unstable();
    voters
}

#[test]
fn recreated_replica_catches_up() {
    let mut c = Cluster::new(&[GROUP], &[1, 2, 3], &[4]);
    c.set_target(GROUP, &[1, 2, 3], &[]);
    c.elect(GROUP, None);
    for number in 1..=10 {
        let leader = c.leader(GROUP).unwrap();
        c.add(leader, GROUP, number);
        c.settle();
    }
    c.set_target(GROUP, &[1, 2, 4], &[]);
    c.ticks(300);
    assert!(c.nodes[&3].status(GROUP).is_none());
    assert_eq!(voters(&c, 1), [1, 2, 4]);
    // Node 3 remembers its vote, but not its commit index.
    c.set_target(GROUP, &[1, 2, 3], &[]);
    c.ticks(300);
    assert_eq!(voters(&c, 3), [1, 2, 3]);
    assert_eq!(c.rows(3, GROUP), c.rows(1, GROUP));
    assert!(c.nodes[&4].status(GROUP).is_none());
}

#[test]
fn isolated_members_learn_of_their_removal_later() {
    let mut c = Cluster::new(&[GROUP], &[1, 2, 3], &[4, 5]);
    c.set_target(GROUP, &[2, 1, 3], &[]);
    c.elect(GROUP, None);
    c.ticks(60);
    assert_eq!(c.leader(GROUP), Some(2));
    c.isolate(&[3]);
    c.set_target(GROUP, &[2, 4, 5], &[]);
    for _ in 0..300 {
        c.ticks(1);
        if voters(&c, 2) == [2, 4, 5] {
            break;
        }
    }
    c.broken_links.clear();
    c.isolate(&[1, 3]);
    c.ticks(100);
    assert_eq!(voters(&c, 2), [2, 4, 5]);
    for node in [1, 3] {
        assert!(c.nodes[&node].status(GROUP).is_some(), "node {node}");
    }
    c.broken_links.clear();
    c.ticks(150);
    for node in [1, 3] {
        assert!(c.nodes[&node].status(GROUP).is_none(), "node {node}");
    }
}

#[test]
fn late_answer_to_an_abandoned_fetch_changes_nothing() {
    let mut c = Cluster::new(&[GROUP], &[1, 2, 3, 4, 5], &[]);
    for node in c.nodes.values_mut() {
        node.set_log_bounds(LogBounds {
            keep: 2,
            compact_at: 10,
        });
    }
    let first = c.elect(GROUP, None);
    // The late member must not win the next election. The highest id has the longest timeout.
    let late = (1..=5).rev().find(|n| *n != first).unwrap();
    c.isolate(&[late]);
    for number in 1..=30 {
        c.add(first, GROUP, number);
        c.settle();
    }
    // The first page of one leader's snapshot is under way when another leader announces its own.
    c.held = Some(Vec::new());
    c.broken_links.clear();
    c.ticks(10);
    let is_page =
        |(node, a): &(u64, Action)| *node == late && matches!(a, Action::FetchPage { .. });
    let pages = |c: &Cluster| c.held.iter().flatten().filter(|h| is_page(h)).count();
    assert_eq!(pages(&c), 1);
    c.isolate(&[first]);
    let second = c.elect(GROUP, Some(first));
    c.ticks(10);
    assert_ne!(second, late);
    assert_eq!(pages(&c), 2, "{:?}", c.held);
    let old = c.held.iter().flatten().position(is_page).unwrap();
    // The old fetch fails, because `first` is isolated. The node must not repeat the new fetch.
    c.release(old);
    c.ticks(15);
    assert_eq!(pages(&c), 1, "{:?}", c.held);
    c.broken_links.clear();
    while !c.held.as_ref().unwrap().is_empty() {
        c.release(0);
    }
    c.held = None;
    c.ticks(50);
    assert_eq!(c.rows(late, GROUP), c.rows(second, GROUP));
}
