//! New members of a group whose log grows faster than they install a snapshot.

use tidepool_proto::GroupId;
use tidepool_store_raft::LogBounds;

use crate::cluster::Cluster;

const GROUP: GroupId = GroupId(1);
const BOUNDS: LogBounds = LogBounds {
    keep: 2,
    compact_at: 10,
};

/// Makes a group of 40 chunks, led by node 1, that wants node 4 in place of node 3. Fetches wait.
fn begin_move() -> Cluster {
    let mut c = Cluster::new(&[GROUP], &[1, 2, 3], &[4]);
    c.nodes.values_mut().for_each(|n| n.set_log_bounds(BOUNDS));
    assert_eq!(c.elect(GROUP, None), 1);
    for number in 1..=40 {
        c.add(1, GROUP, number);
        c.settle();
    }
    c.held = Some(Vec::new());
    c.set_target(GROUP, &[1, 2, 4], &[]);
    c
}

/// Commits three entries that need no new body, and lets `ticks` pass.
fn work(c: &mut Cluster, ticks: usize) {
    for number in 1..=3 {
        c.add(1, GROUP, number);
        c.settle();
    }
    c.ticks(ticks);
}

fn count_log_entries(c: &Cluster) -> u64 {
    c.nodes[&1].status(GROUP).unwrap().log_entries
}

#[test]
fn slow_member_of_a_busy_group_catches_up_with_one_snapshot() {
    let mut c = begin_move();
    let is_voter = |c: &Cluster| c.nodes[&1].status(GROUP).unwrap().conf.voters.contains(&4);
    let mut longest = 0;
    // One fetch in each round: the installation outlasts several announcements and compactions.
    for _ in 0..60 {
        work(&mut c, 10);
        longest = longest.max(count_log_entries(&c));
        if c.held.as_ref().is_some_and(|held| !held.is_empty()) {
            c.release(0);
        }
    }
    assert!(is_voter(&c));
    assert_eq!(c.views.len(), 1);
    assert_eq!(c.rows(4, GROUP), c.rows(1, GROUP));
    assert!(longest > 30, "{longest}");
    assert!(count_log_entries(&c) <= BOUNDS.compact_at as u64);
}

#[test]
fn member_that_dies_during_its_installation_releases_the_log() {
    let mut c = begin_move();
    (0..10).for_each(|_| work(&mut c, 5));
    assert!(count_log_entries(&c) > 20);
    c.isolate(&[4]);
    (0..10).for_each(|_| work(&mut c, 40));
    assert!(count_log_entries(&c) <= BOUNDS.compact_at as u64);
}
