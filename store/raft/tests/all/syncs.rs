//! Reads and writes while the sync of a log is under way.

use tidepool_proto::GroupId;

use crate::cluster::Cluster;

const GROUP: GroupId = GroupId(1);

fn elect() -> (Cluster, u64) {
    let mut c = Cluster::new(&[GROUP], &[1, 2, 3], &[]);
    let leader = c.elect(GROUP, None);
    (c, leader)
}

#[test]
fn read_is_answered_while_no_member_has_synced_a_write() {
    let (mut c, leader) = elect();
    c.hung_disks.extend([1, 2, 3]);
    let write = c.add(leader, GROUP, 1);
    c.settle();
    let read = c.read(leader, GROUP);
    c.settle();
    assert_eq!(c.reads[&read], Ok(()));
    assert!(!c.answers.contains_key(&write));
}

#[test]
fn write_waits_for_the_sync_of_a_follower() {
    let (mut c, leader) = elect();
    c.hung_disks.extend((1..=3).filter(|node| *node != leader));
    let write = c.add(leader, GROUP, 1);
    c.ticks(5);
    assert!(!c.answers.contains_key(&write));
    // The sync of a later batch covers the earlier batch too.
    c.hung_disks.clear();
    c.add(leader, GROUP, 2);
    c.settle();
    assert!(c.answers[&write].is_ok());
}
