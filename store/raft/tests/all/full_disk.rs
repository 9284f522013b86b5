//! Full disks in a group of three: leadership goes to a member that can write, and returns later.

use crate::cluster::{Cluster, chunk};
use tidepool_proto::{GroupId, NodeId};
use tidepool_store_raft::Rejection;
use tidepool_store_state_machine::keys;

const GROUP: GroupId = GroupId(1);

/// Three members. The first is the preferred leader and leads.
fn open_three() -> Cluster {
    let mut c = Cluster::new(&[GroupId::META, GROUP], &[1, 2, 3], &[]);
    c.elect(GROUP, None);
    for group in [GroupId::META, GROUP] {
        c.set_target(group, &[1, 2, 3], &[]);
    }
    c.ticks(50);
    assert_eq!(
        (c.leader(GroupId::META), c.leader(GROUP)),
        (Some(1), Some(1))
    );
    c
}

fn term(c: &Cluster) -> u64 {
    c.nodes[&1].status(GROUP).unwrap().term
}

fn write(c: &mut Cluster, node: u64, number: u8) {
    let token = c.add(node, GROUP, number);
    c.ticks(5);
    assert!(c.answers[&token].is_ok(), "{:?}", c.answers[&token]);
}

/// Checks that all nodes have these chunks and equal rows.
fn expect_on_all(c: &Cluster, numbers: &[u8]) {
    for node in c.nodes.keys() {
        let rows = c.rows(*node, GROUP);
        for number in numbers {
            assert!(
                rows.contains_key(&keys::chunk(&chunk(*number))),
                "node {node} lacks {number}"
            );
        }
        assert_eq!(rows, c.rows(1, GROUP), "node {node}");
    }
}

#[test]
fn leader_with_full_disk_hands_over_until_it_has_space_again() {
    let mut c = open_three();
    write(&mut c, 1, 1);
    let before = term(&c);
    c.set_space(1, false);
    assert!(c.nodes[&1].status(GROUP).unwrap().yields);
    c.ticks(10);
    for group in [GroupId::META, GROUP] {
        let led_by = c.leader(group).unwrap();
        assert_ne!(led_by, 1, "group {group}");
    }
    write(&mut c, 2, 2);
    // Leadership does not return meanwhile: there is exactly one transfer.
    c.ticks(200);
    assert_eq!(c.leader(GROUP), Some(2));
    assert_eq!(term(&c), before + 1);
    assert!(!c.nodes[&1].status(GROUP).unwrap().yields);
    // The node with the full disk still follows.
    write(&mut c, 2, 3);
    expect_on_all(&c, &[1, 2, 3]);
    c.set_space(1, true);
    c.ticks(50);
    assert_eq!(
        (c.leader(GroupId::META), c.leader(GROUP)),
        (Some(1), Some(1))
    );
    assert_eq!(term(&c), before + 2);
    write(&mut c, 1, 4);
    c.ticks(5);
    expect_on_all(&c, &[1, 2, 3, 4]);
}

#[test]
fn leadership_skips_members_with_full_disks() {
    let mut c = open_three();
    c.set_space(2, false);
    c.ticks(5);
    c.set_space(1, false);
    c.ticks(100);
    assert_eq!(c.leader(GROUP), Some(3));
    write(&mut c, 3, 1);
    // Node 2 has space again, but a leader with space hands over only to the preferred node 1.
    c.set_space(2, true);
    c.ticks(100);
    assert_eq!(
        c.leader(GROUP),
        Some(3),
        "node 1 is preferred, but its disk is full"
    );
    c.set_space(3, false);
    c.ticks(100);
    assert_eq!(c.leader(GROUP), Some(2));
    expect_on_all(&c, &[1]);
}

#[test]
fn elected_leader_with_full_disk_soon_hands_over() {
    let mut c = open_three();
    c.set_space(2, false);
    c.ticks(5);
    for other in [2, 3] {
        c.broken_links.insert((1, other));
        c.broken_links.insert((other, 1));
    }
    // Node 2 has the shortest election timeout and stands first.
    c.ticks(60);
    assert_eq!(c.nodes[&3].status(GROUP).unwrap().leader, Some(NodeId(3)));
    let token = c.add(3, GROUP, 9);
    c.ticks(5);
    assert!(c.answers[&token].is_ok());
}

#[test]
fn leader_stays_and_answers_reads_if_all_disks_are_full() {
    let mut c = open_three();
    write(&mut c, 1, 1);
    let before = term(&c);
    for node in 1..=3 {
        c.set_space(node, false);
        // Every write fails.
        c.nodes.get_mut(&node).unwrap().disk_mut().full = true;
    }
    c.ticks(100);
    assert_eq!(c.leader(GROUP), Some(1));
    assert!(!c.nodes[&1].status(GROUP).unwrap().yields);
    let read = c.read(1, GROUP);
    c.ticks(3);
    assert_eq!(c.reads[&read], Ok(()));
    assert_eq!(term(&c), before);
    for node in 1..=3 {
        c.nodes.get_mut(&node).unwrap().disk_mut().full = false;
        c.set_space(node, true);
    }
    c.ticks(30);
    write(&mut c, 1, 2);
    expect_on_all(&c, &[1, 2]);
}

#[test]
fn stalled_leader_is_replaced_and_redirects_calls() {
    let mut c = open_three();
    write(&mut c, 1, 1);
    c.nodes.get_mut(&1).unwrap().disk_mut().full = true;
    let waiting = c.add(1, GROUP, 2);
    c.settle();
    assert!(c.nodes[&1].stalled());
    assert!(c.nodes[&1].status(GROUP).unwrap().yields);
    let second = c.elect(GROUP, Some(1));
    // Calls are redirected, because another node can serve them.
    let moved = Rejection::NotLeader {
        group: GROUP,
        leader: None,
    };
    let (write_there, read_there) = (c.add(1, GROUP, 3), c.read(1, GROUP));
    c.settle();
    assert_eq!(c.answers[&write_there], Err(moved.clone()));
    assert_eq!(c.reads[&read_there], Err(moved));
    assert_eq!(c.nodes[&1].status(GROUP).unwrap().leader, None);
    assert!(!c.answers.contains_key(&waiting));
    write(&mut c, second, 4);
    let read = c.read(second, GROUP);
    c.ticks(3);
    assert_eq!(c.reads[&read], Ok(()));
    // With space again, the node answers the waiting proposal with `Again` and leads as before.
    c.nodes.get_mut(&1).unwrap().disk_mut().full = false;
    c.ticks(100);
    assert!(matches!(c.answers[&waiting], Err(Rejection::Again(_))));
    assert_eq!(c.leader(GROUP), Some(1));
    write(&mut c, 1, 5);
    // Chunk 2 is committed despite `Again`: its entry was sent before the leader's write failed.
    expect_on_all(&c, &[1, 2, 4, 5]);
}
