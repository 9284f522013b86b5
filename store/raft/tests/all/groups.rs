//! Elections, pending appends, raft snapshots, changes of members, crashes and sweeps.

use crate::cluster::{Cluster, add_chunk, begin_round, chunk, sweep};
use tidepool_proto::{GroupId, NodeId};
use tidepool_store_raft::Rejection;
use tidepool_store_state_machine::keys;

const GROUP: GroupId = GroupId(1);

fn has_row(cluster: &Cluster, node: u64, number: u8) -> bool {
    cluster
        .rows(node, GROUP)
        .contains_key(&keys::chunk(&chunk(number)))
}

#[test]
fn acknowledged_chunk_has_row_and_body_on_all_members() {
    let mut c = Cluster::new(&[GroupId::META, GROUP], &[1, 2, 3], &[]);
    let leader = c.elect(GROUP, None);
    let token = c.add(leader, GROUP, 7);
    c.settle();
    assert!(c.answers[&token].is_ok(), "{:?}", c.answers[&token]);
    c.ticks(3);
    for node in [1, 2, 3] {
        assert!(has_row(&c, node, 7));
        assert!(
            c.nodes[&node].disk().bodies.contains(&chunk(7)),
            "node {node}"
        );
    }
    assert_eq!(c.fetched_bodies, 2);
    // Other members name the leader.
    let other = (1..=3).find(|n| *n != leader).unwrap();
    let token = c.propose(other, GROUP, add_chunk(8));
    let read = c.read(other, GROUP);
    c.settle();
    let elsewhere = Rejection::NotLeader {
        group: GROUP,
        leader: Some(NodeId(leader)),
    };
    assert_eq!(c.answers[&token], Err(elsewhere.clone()));
    assert_eq!(c.reads[&read], Err(elsewhere));
}

#[test]
fn append_without_its_body_is_not_acknowledged() {
    let mut c = Cluster::new(&[GROUP], &[1, 2, 3], &[]);
    let leader = c.elect(GROUP, None);
    // No node has the body, so no follower may acknowledge the entry.
    let token = c.propose(leader, GROUP, add_chunk(9));
    let read = c.read(leader, GROUP);
    c.ticks(5);
    assert!(!c.answers.contains_key(&token));
    c.nodes
        .get_mut(&leader)
        .unwrap()
        .disk_mut()
        .bodies
        .insert(chunk(9));
    c.ticks(10);
    assert!(c.answers[&token].is_ok());
    assert!(c.reads[&read].is_ok());
    assert!(
        c.nodes
            .values()
            .all(|n| n.disk().bodies.contains(&chunk(9)))
    );
}

#[test]
fn missing_bodies_of_a_dead_leader_do_not_block_the_next_one() {
    let mut c = Cluster::new(&[GROUP], &[1, 2, 3], &[]);
    let first = c.elect(GROUP, None);
    c.hangs = Some(first);
    let unanswered = c.add(first, GROUP, 7);
    c.settle();
    assert!(!c.answers.contains_key(&unanswered));
    for other in (1..=3).filter(|n| *n != first) {
        c.broken_links.insert((first, other));
        c.broken_links.insert((other, first));
    }
    let second = c.elect(GROUP, Some(first));
    let token = c.add(second, GROUP, 8);
    c.ticks(5);
    assert!(c.answers[&token].is_ok(), "{:?}", c.answers[&token]);
    c.broken_links.clear();
    c.hangs = None;
    c.ticks(50);
    assert!((1..=3).all(|n| has_row(&c, n, 8) && !has_row(&c, n, 7)));
}

#[test]
fn acknowledged_chunks_survive_the_loss_of_leaders() {
    let mut c = Cluster::new(&[GROUP], &[1, 2, 3], &[]);
    let first = c.elect(GROUP, None);
    for number in 1..=20 {
        let token = c.add(first, GROUP, number);
        c.settle();
        assert!(c.answers[&token].is_ok());
    }
    let others: Vec<u64> = (1..=3).filter(|n| *n != first).collect();
    for other in &others {
        c.broken_links.insert((first, *other));
        c.broken_links.insert((*other, first));
    }
    let lost = c.add(first, GROUP, 99);
    let stale = c.read(first, GROUP);
    let second = c.elect(GROUP, Some(first));
    for number in 1..=20 {
        assert!(has_row(&c, second, number));
    }
    // The old leader can neither commit nor read.
    assert!(!matches!(c.answers.get(&lost), Some(Ok(_))));
    assert!(!matches!(c.reads.get(&stale), Some(Ok(()))));
    c.crash(second);
    c.broken_links.clear();
    c.ticks(50);
    let third = c.elect(GROUP, None);
    let token = c.add(third, GROUP, 50);
    c.ticks(30);
    assert!(c.answers[&token].is_ok());
    let rows = c.rows(third, GROUP);
    assert!((1..=20).all(|n| has_row(&c, third, n)));
    for node in 1..=3 {
        assert_eq!(c.rows(node, GROUP), rows, "node {node}");
    }
}

#[test]
fn group_grows_from_one_node_to_three_and_leaves_the_first() {
    let mut c = Cluster::new(&[GROUP], &[1], &[2, 3, 4]);
    c.elect(GROUP, None);
    for number in 1..=30 {
        c.add(1, GROUP, number);
        c.settle();
    }
    c.set_target(GROUP, &[1, 2, 3], &[]);
    c.ticks(200);
    let status = c.nodes[&1].status(GROUP).unwrap();
    let mut voters = status.conf.voters.clone();
    voters.sort_unstable();
    assert_eq!(voters, [1, 2, 3]);
    assert!(status.conf.voters_outgoing.is_empty() && status.conf.learners.is_empty());
    assert!(status.leads);
    for node in [2, 3] {
        assert_eq!(c.rows(node, GROUP), c.rows(1, GROUP));
        assert!((1..=30).all(|n| c.nodes[&node].disk().bodies.contains(&chunk(n))));
    }
    // The first member leaves although it leads, and deletes its replica.
    c.set_target(GROUP, &[4, 2, 3], &[]);
    c.ticks(400);
    assert_eq!(c.leader(GROUP), Some(4));
    let mut voters = c.nodes[&4].status(GROUP).unwrap().conf.voters;
    voters.sort_unstable();
    assert_eq!(voters, [2, 3, 4]);
    assert!(
        c.nodes[&1].status(GROUP).is_none(),
        "the old replica is still there"
    );
    assert!(c.rows(1, GROUP).is_empty());
    assert!((1..=30).all(|n| has_row(&c, 4, n)));
}

#[test]
fn member_behind_a_compacted_log_gets_a_raft_snapshot() {
    let mut c = Cluster::new(&[GROUP], &[1, 2, 3], &[]);
    let leader = c.elect(GROUP, None);
    let late = (1..=3).find(|n| *n != leader).unwrap();
    for other in 1..=3 {
        c.broken_links.insert((late, other));
        c.broken_links.insert((other, late));
    }
    // More entries than a log keeps.
    for i in 0..5000u32 {
        c.add(leader, GROUP, (i % 40) as u8);
        if i % 50 == 0 {
            c.settle();
        }
    }
    c.settle();
    assert!(c.nodes[&leader].status(GROUP).unwrap().log_entries < 4200);
    c.broken_links.clear();
    c.fetched_pages = 0;
    c.ticks(150);
    assert!(c.fetched_pages > 5, "{} pages", c.fetched_pages);
    assert_eq!(c.rows(late, GROUP), c.rows(leader, GROUP));
    assert!((0..40).all(|n| c.nodes[&late].disk().bodies.contains(&chunk(n))));
    // Afterwards it follows the log again, even after a crash.
    c.crash(late);
    let token = c.add(leader, GROUP, 77);
    c.ticks(20);
    assert!(c.answers[&token].is_ok());
    assert!(has_row(&c, late, 77));
}

#[test]
fn only_voter_with_full_disk_refuses_writes_and_answers_reads() {
    let mut c = Cluster::new(&[GROUP], &[1], &[]);
    c.elect(GROUP, None);
    c.nodes.get_mut(&1).unwrap().disk_mut().full = true;
    let waiting = c.add(1, GROUP, 1);
    c.settle();
    assert!(c.nodes[&1].stalled());
    let refused = c.add(1, GROUP, 2);
    let read = c.read(1, GROUP);
    c.ticks(3);
    assert_eq!(c.answers[&refused], Err(Rejection::Full));
    assert_eq!(c.reads[&read], Ok(()));
    assert!(!c.answers.contains_key(&waiting));
    c.nodes.get_mut(&1).unwrap().disk_mut().full = false;
    c.settle();
    assert!(c.answers[&waiting].is_ok());
    assert!(has_row(&c, 1, 1) && !has_row(&c, 1, 2));
}

#[test]
fn only_voter_with_full_disk_answers_no_read_before_it_has_replayed_its_log() {
    let mut c = Cluster::new(&[GROUP], &[1], &[]);
    c.elect(GROUP, None);
    let written = c.add(1, GROUP, 1);
    c.settle();
    assert!(c.answers[&written].is_ok());
    c.crash(1);
    c.nodes.get_mut(&1).unwrap().disk_mut().full = true;
    c.settle();
    let read = c.read(1, GROUP);
    c.settle();
    assert!(!has_row(&c, 1, 1));
    assert_eq!(c.reads[&read], Err(Rejection::Full));
}

#[test]
fn swept_body_is_deleted_unless_a_later_entry_brings_it_again() {
    let mut c = Cluster::new(&[GROUP], &[1, 2, 3], &[]);
    let leader = c.elect(GROUP, None);
    for number in [1, 2] {
        c.add(leader, GROUP, number);
    }
    c.settle();
    for command in begin_round(2) {
        let token = c.propose(leader, GROUP, command);
        c.settle();
        assert!(c.answers[&token].is_ok(), "{:?}", c.answers[&token]);
    }
    let sweeps = [1, 2].map(|number| c.propose(leader, GROUP, sweep(2, number)));
    // This entry follows the sweep in the log, before the sweep is applied.
    let again = c.add(leader, GROUP, 2);
    c.ticks(5);
    assert!(c.answers[&again].is_ok());
    for token in sweeps {
        assert!(c.answers[&token].is_ok(), "{:?}", c.answers[&token]);
    }
    for node in 1..=3 {
        assert!(!has_row(&c, node, 1) && has_row(&c, node, 2), "node {node}");
        let bodies = &c.nodes[&node].disk().bodies;
        assert!(
            !bodies.contains(&chunk(1)) && bodies.contains(&chunk(2)),
            "node {node}"
        );
    }
}
