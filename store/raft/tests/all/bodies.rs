//! Fetches of missing bodies: their sources, and bodies that must stay meanwhile.

use crate::cluster::{BodyRequest, Cluster, add_chunk, add_chunks, begin_round, chunk, sweep};
use tidepool_proto::GroupId;
use tidepool_store_raft::{Action, CallToken, LogBounds};
use tidepool_store_state_machine::keys;

const GROUP: GroupId = GroupId(1);

/// Whether a node has the row and the body of a chunk.
fn row_and_body(cluster: &Cluster, node: u64, number: u8) -> (bool, bool) {
    let row = cluster.rows(node, GROUP);
    let bodies = &cluster.nodes[&node].disk().bodies;
    (
        row.contains_key(&keys::chunk(&chunk(number))),
        bodies.contains(&chunk(number)),
    )
}

fn lose_body(cluster: &mut Cluster, node: u64, number: u8) {
    let disk = cluster.nodes.get_mut(&node).unwrap().disk_mut();
    assert!(disk.bodies.remove(&chunk(number)));
}

/// Three members: the leader, a follower, and an isolated one. Returned in this order.
fn isolate_one_of_three() -> (Cluster, [u64; 3]) {
    let mut c = Cluster::new(&[GROUP], &[1, 2, 3], &[]);
    let leader = c.elect(GROUP, None);
    let others: Vec<u64> = (1..=3).filter(|n| *n != leader).collect();
    c.isolate(&[others[1]]);
    (c, [leader, others[0], others[1]])
}

fn expect_success(c: &mut Cluster, token: CallToken) {
    c.settle();
    assert!(c.answers[&token].is_ok(), "{:?}", c.answers[&token]);
}

fn shorten_logs(c: &mut Cluster) {
    for node in c.nodes.values_mut() {
        node.set_log_bounds(LogBounds {
            keep: 2,
            compact_at: 10,
        });
    }
}

#[test]
fn body_that_the_sender_lacks_comes_from_another_member() {
    let (mut c, [leader, other, behind]) = isolate_one_of_three();
    for number in 1..=4 {
        let token = c.add(leader, GROUP, number);
        expect_success(&mut c, token);
    }
    lose_body(&mut c, leader, 3);
    c.broken_links.clear();
    c.ticks(100);
    for number in 1..=4 {
        assert_eq!(
            row_and_body(&c, behind, number),
            (true, true),
            "chunk {number}"
        );
    }
    let asked: Vec<u64> = (c.requests.iter())
        .filter(|a| a.node == behind && a.names.contains(&chunk(3)))
        .map(|a| a.from)
        .collect();
    assert_eq!(asked.first(), Some(&leader));
    assert_eq!(asked.last(), Some(&other));
}

#[test]
fn snapshot_body_that_the_sender_lacks_comes_from_another_member() {
    let (mut c, [leader, other, behind]) = isolate_one_of_three();
    shorten_logs(&mut c);
    for number in 1..=30 {
        let token = c.add(leader, GROUP, number);
        expect_success(&mut c, token);
    }
    lose_body(&mut c, leader, 3);
    c.broken_links.clear();
    c.fetched_pages = 0;
    c.ticks(100);
    assert!(c.fetched_pages > 0, "no page was fetched");
    assert!((1..=30).all(|n| row_and_body(&c, behind, n) == (true, true)));
    let is_match = |a: &BodyRequest| a.node == behind && a.from == other && a.names == [chunk(3)];
    assert!(c.requests.iter().any(is_match), "{:?}", c.requests);
}

/// A member that has not applied the entry cannot know whether its chunk was collected.
#[test]
fn body_is_never_reported_gone_before_its_entry_is_applied() {
    let mut c = Cluster::new(&[GROUP], &[1, 2, 3], &[]);
    let leader = c.elect(GROUP, None);
    let commit = c.nodes[&leader].status(GROUP).unwrap().commit;
    // Unlike `add`, `propose` stores no body, so no node has this one.
    let token = c.propose(leader, GROUP, add_chunk(9));
    c.ticks(20);
    assert!(!c.answers.contains_key(&token));
    assert!(c.requests.len() > 2);
    // The followers try every member as a source.
    for from in 1..=3 {
        assert!(
            c.requests.iter().any(|a| a.from == from),
            "{:?}",
            c.requests
        );
    }
    assert!(c.requests.iter().all(|a| a.up_to > commit));
    for node in 1..=3 {
        assert_eq!(row_and_body(&c, node, 9), (false, false), "node {node}");
    }
}

/// The leader cannot commit its last entries without the member that is behind. The leader must
/// still report the collected chunk as gone.
#[test]
fn collected_body_does_not_block_a_member_that_is_behind() {
    let (mut c, [leader, other, behind]) = isolate_one_of_three();
    for number in [1, 2] {
        let token = c.add(leader, GROUP, number);
        expect_success(&mut c, token);
    }
    let round = begin_round(2).into_iter().chain([sweep(2, 1)]);
    for command in round {
        let token = c.propose(leader, GROUP, command);
        expect_success(&mut c, token);
    }
    assert_eq!(row_and_body(&c, leader, 1), (false, false));
    c.broken_links.clear();
    c.isolate(&[other]);
    let token = c.add(leader, GROUP, 3);
    c.ticks(60);
    assert!(c.answers[&token].is_ok());
    let here = [1, 2, 3].map(|n| row_and_body(&c, behind, n));
    assert_eq!(here, [(false, false), (true, true), (true, true)]);
}

/// An append needs all its bodies at once, so those that are already stored must not be swept
/// meanwhile.
#[test]
fn sweep_spares_bodies_of_a_pending_append() {
    let mut c = Cluster::new(&[GROUP], &[1, 2, 3, 4, 5], &[]);
    let leader = c.elect(GROUP, None);
    let token = c.add(leader, GROUP, 1);
    expect_success(&mut c, token);
    for command in begin_round(2) {
        let token = c.propose(leader, GROUP, command);
        expect_success(&mut c, token);
    }
    c.ticks(3);
    // One follower has the sweep in its log, not committed yet. The next append brings the swept
    // chunk again, and another one.
    let slow = (1..=5).find(|n| *n != leader).unwrap();
    c.isolate(&[leader, slow]);
    let swept = c.propose(leader, GROUP, sweep(2, 1));
    c.settle();
    c.held = Some(Vec::new());
    let disk = c.nodes.get_mut(&leader).unwrap().disk_mut();
    disk.bodies.extend([chunk(1), chunk(2)]);
    let again = c.propose(leader, GROUP, add_chunks(&[1, 2]));
    c.settle();
    assert_eq!(c.held.as_ref().unwrap().len(), 1);
    // The others commit everything, so the slow follower applies the sweep while its append waits.
    // Its own messages are lost, otherwise the leader would resend the append.
    c.broken_links.clear();
    c.broken_links.insert((slow, leader));
    for _ in 0..10 {
        c.ticks(1);
        let is_other = |held: &(u64, Action)| held.0 != slow;
        while let Some(at) = c.held.as_ref().unwrap().iter().position(is_other) {
            c.release(at);
        }
    }
    assert!(c.answers[&swept].is_ok() && c.answers[&again].is_ok());
    assert_eq!(
        row_and_body(&c, slow, 1),
        (false, true),
        "the sweep is applied"
    );
    while !c.held.as_ref().unwrap().is_empty() {
        c.release(0);
    }
    c.held = None;
    c.broken_links.clear();
    c.ticks(10);
    for node in 1..=5 {
        for number in [1, 2] {
            assert_eq!(row_and_body(&c, node, number), (true, true), "node {node}");
        }
    }
}

/// Otherwise [`Cluster::settle`] would never end.
#[test]
fn fetch_without_result_is_not_repeated_at_once() {
    let mut c = Cluster::new(&[GROUP], &[1, 2, 3], &[]);
    let leader = c.elect(GROUP, None);
    c.propose(leader, GROUP, add_chunk(9));
    c.settle();
    let requests = c.requests.len();
    assert!((1..=2).contains(&requests), "{requests} requests");
}

#[test]
fn snapshot_waits_for_a_body_that_no_member_has() {
    let (mut c, [leader, other, behind]) = isolate_one_of_three();
    shorten_logs(&mut c);
    for number in 1..=30 {
        let token = c.add(leader, GROUP, number);
        expect_success(&mut c, token);
    }
    for node in [leader, other] {
        lose_body(&mut c, node, 3);
    }
    c.broken_links.clear();
    c.ticks(20);
    let is_match = |a: &&BodyRequest| a.node == behind && a.names == [chunk(3)];
    let requests = c.requests.iter().filter(is_match).count();
    assert!((1..=4).contains(&requests), "{requests} requests");
    assert_eq!(row_and_body(&c, behind, 1), (false, true));
    let disk = c.nodes.get_mut(&leader).unwrap().disk_mut();
    disk.bodies.insert(chunk(3));
    c.ticks(60);
    assert!((1..=30).all(|n| row_and_body(&c, behind, n) == (true, true)));
}

#[test]
fn append_of_a_dead_leader_does_not_block_the_next_leader() {
    let (mut c, [first, ..]) = isolate_one_of_three();
    c.broken_links.clear();
    // Only this leader has the body.
    c.add(first, GROUP, 9);
    c.held = Some(Vec::new());
    c.ticks(1);
    assert!(!c.held.as_ref().unwrap().is_empty());
    c.isolate(&[first]);
    let others: Vec<u64> = (1..=3).filter(|n| *n != first).collect();
    while !c.held.as_ref().unwrap().is_empty() {
        c.release(0);
    }
    c.held = None;
    let second = c.elect(GROUP, Some(first));
    assert!(others.contains(&second));
    let token = c.add(second, GROUP, 5);
    c.ticks(30);
    assert!(c.answers[&token].is_ok());
}

#[test]
fn snapshot_that_waits_for_disk_space_is_not_overwritten_by_the_next() {
    let (mut c, [leader, _, behind]) = isolate_one_of_three();
    shorten_logs(&mut c);
    for number in 1..=30 {
        let token = c.add(leader, GROUP, number);
        expect_success(&mut c, token);
    }
    (c.held, c.page_rows) = (Some(Vec::new()), 4);
    c.broken_links.clear();
    while c.held.as_ref().unwrap().is_empty() {
        c.ticks(1);
    }
    // The announcement after the last fetch begins a second installation.
    while !c.nodes[&behind].stalled() {
        c.answer_fetch(0);
        c.repeat_announcement(leader, behind);
        c.nodes.get_mut(&behind).unwrap().disk_mut().full = true;
        c.settle();
        c.nodes.get_mut(&behind).unwrap().disk_mut().full = false;
    }
    c.release(0);
    assert_eq!(c.rows(behind, GROUP), c.rows(leader, GROUP));
}
