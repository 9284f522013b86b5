//! Tests of [`RaftGroup`] alone: the tests persist its changes and carry its messages.

use raft::eraftpb::ConfChangeType;

use super::*;

fn logger() -> slog::Logger {
    slog::Logger::root(slog::Discard, slog::o!())
}

fn open_group(node: u64, voters: &[u64], run: u64, mut loaded: LoadedLog) -> RaftGroup {
    loaded.conf = ConfState {
        voters: voters.to_vec(),
        ..ConfState::default()
    };
    let config = GroupConfig {
        group: GroupId(1),
        node: NodeId(node),
        run,
        election_ticks: None,
        log_bounds: LogBounds::default(),
    };
    RaftGroup::new(config, loaded, &logger()).unwrap()
}

/// Returns the tokens of ready and of lost reads.
fn finished_reads(group: &mut RaftGroup) -> (Vec<CallToken>, Vec<CallToken>) {
    let reads = group.take_finished_reads();
    (reads.ready, reads.lost)
}

/// The disk of a member, and the commands that it applied.
#[derive(Default)]
struct Disk {
    log: LoadedLog,
    applied: Vec<(Vec<u8>, Option<CallToken>)>,
}

/// Persists and applies until nothing is ready. Returns the messages to send.
fn process_ready(group: &mut RaftGroup, disk: &mut Disk) -> Vec<Message> {
    let mut out = Vec::new();
    while let Some(persist) = group.take_ready() {
        assert_eq!(group.propose(CallToken(0), vec![1]), Err(NotNow));
        if let Some(first) = persist.entries.first() {
            disk.log.entries.retain(|e| e.index < first.index);
        }
        disk.log.entries.extend(persist.entries);
        disk.log.hard = persist.hard.unwrap_or(disk.log.hard.clone());
        out.extend(persist.messages);
        let committed = group.handle_written(BatchNo(1)).unwrap();
        out.extend(group.handle_synced(BatchNo(1)));
        for committed in committed {
            disk.log.applied = match committed {
                Committed::Command { index, data, token } => {
                    disk.applied.push((data, token));
                    index
                }
                Committed::Members { index, .. } | Committed::Empty { index } => index,
            };
        }
        group.handle_applied(disk.log.applied);
    }
    out
}

#[test]
fn only_voter_leads_at_once_and_applies_nothing_twice_after_a_restart() {
    let mut disk = Disk::default();
    let mut one = open_group(1, &[1], 7, LoadedLog::default());
    assert!(!one.can_serve());
    // A read before the first commit of the term waits for that commit.
    one.start_read(CallToken(5)).unwrap();
    assert_eq!(finished_reads(&mut one), (vec![], vec![]));
    process_ready(&mut one, &mut disk);
    assert!(one.can_serve() && one.is_only_voter());
    assert_eq!(finished_reads(&mut one), (vec![CallToken(5)], vec![]));
    one.propose(CallToken(1), b"a".to_vec()).unwrap();
    one.propose(CallToken(2), b"b".to_vec()).unwrap();
    one.start_read(CallToken(3)).unwrap();
    process_ready(&mut one, &mut disk);
    assert_eq!(finished_reads(&mut one), (vec![CallToken(3)], vec![]));
    let wanted = [
        (b"a".to_vec(), Some(CallToken(1))),
        (b"b".to_vec(), Some(CallToken(2))),
    ];
    assert_eq!(disk.applied, wanted);

    // The next run ignores the tokens of the previous one.
    one.propose(CallToken(3), b"c".to_vec()).unwrap();
    let persist = one.take_ready().unwrap();
    disk.log.entries.extend(persist.entries);
    drop(one);
    let mut two = open_group(1, &[1], 8, disk.log.clone());
    process_ready(&mut two, &mut disk);
    assert!(two.can_serve());
    assert_eq!(disk.applied[2..], [(b"c".to_vec(), None)]);
}

#[test]
fn long_log_is_compacted_up_to_the_entries_to_keep() {
    let mut disk = Disk::default();
    let mut one = open_group(1, &[1], 7, LoadedLog::default());
    process_ready(&mut one, &mut disk);
    let bounds = LogBounds::default();
    for token in 0..bounds.compact_at as u64 {
        one.propose(CallToken(token), vec![0; 8]).unwrap();
        process_ready(&mut one, &mut disk);
    }
    let compaction = one.compact_log().unwrap();
    assert_eq!(compaction.from, LogIndex(1));
    let last = compaction.last;
    assert_eq!(last.index.0, disk.log.applied.0 - bounds.keep);
    assert_eq!(one.compact_log(), None);
    disk.log.entries.retain(|e| e.index > last.index.0);
    disk.log.compacted = last;
    let mut two = open_group(1, &[1], 8, disk.log.clone());
    process_ready(&mut two, &mut disk);
    assert!(two.can_serve());
}

#[test]
fn isolated_leader_loses_its_proposals_and_reads() {
    let voters = [1, 2, 3];
    let mut groups: Vec<RaftGroup> = voters
        .iter()
        .map(|n| open_group(*n, &voters, *n, LoadedLog::default()))
        .collect();
    let mut disks: Vec<Disk> = voters.iter().map(|_| Disk::default()).collect();
    // Delivers all messages, except from and to the isolated member.
    let settle = |groups: &mut [RaftGroup], disks: &mut [Disk], isolated: Option<usize>| loop {
        let mut mail = Vec::new();
        for (i, group) in groups.iter_mut().enumerate() {
            mail.extend(
                process_ready(group, &mut disks[i])
                    .into_iter()
                    .map(|m| (i, m)),
            );
        }
        if mail.is_empty() {
            break;
        }
        for (from, message) in mail {
            let to = message.to as usize - 1;
            if Some(from) != isolated && Some(to) != isolated {
                groups[to].step(message);
            }
        }
    };
    let elect = |groups: &mut [RaftGroup], disks: &mut [Disk], isolated: Option<usize>| {
        for _ in 0..1000 {
            groups.iter_mut().for_each(RaftGroup::tick);
            settle(groups, disks, isolated);
            let ready = |(i, g): (usize, &RaftGroup)| Some(i) != isolated && g.can_serve();
            if let Some(leader) = groups.iter().enumerate().position(ready) {
                return leader;
            }
        }
        panic!("no leader was elected");
    };
    let first = elect(&mut groups, &mut disks, None);
    groups[first].propose(CallToken(1), b"a".to_vec()).unwrap();
    groups[first].start_read(CallToken(9)).unwrap();
    settle(&mut groups, &mut disks, None);
    assert_eq!(
        finished_reads(&mut groups[first]),
        (vec![CallToken(9)], vec![])
    );
    // The leader is isolated with a proposal and a read that it cannot finish.
    groups[first]
        .propose(CallToken(2), b"lost".to_vec())
        .unwrap();
    groups[first].start_read(CallToken(10)).unwrap();
    settle(&mut groups, &mut disks, Some(first));
    assert_eq!(finished_reads(&mut groups[first]), (vec![], vec![]));
    let second = elect(&mut groups, &mut disks, Some(first));
    assert_ne!(first, second);
    groups[second].propose(CallToken(1), b"b".to_vec()).unwrap();
    settle(&mut groups, &mut disks, Some(first));
    for _ in 0..50 {
        groups.iter_mut().for_each(RaftGroup::tick);
        settle(&mut groups, &mut disks, None);
    }
    assert!(!groups[first].is_leader());
    assert_eq!(
        finished_reads(&mut groups[first]),
        (vec![], vec![CallToken(10)])
    );
    for disk in &disks {
        let data: Vec<_> = disk.applied.iter().map(|(d, _)| d.as_slice()).collect();
        assert_eq!(data, [b"a", b"b"]);
    }
}

/// Delivers messages until there are none left, except those that `is_lost` selects. `is_lost` gets
/// the sender and the receiver as indexes into `groups`: node id minus 1.
fn deliver(
    groups: &mut [RaftGroup],
    disks: &mut [Disk],
    is_lost: impl Fn(usize, usize, &Message) -> bool,
) {
    loop {
        let mut mail = Vec::new();
        for (i, group) in groups.iter_mut().enumerate() {
            mail.extend(
                process_ready(group, &mut disks[i])
                    .into_iter()
                    .map(|m| (i, m)),
            );
        }
        if mail.is_empty() {
            return;
        }
        for (from, message) in mail {
            let to = message.to as usize - 1;
            if to < groups.len() && !is_lost(from, to, &message) {
                groups[to].step(message);
            }
        }
    }
}

/// Three voters, led by the first.
fn elect_first_of_three() -> (Vec<RaftGroup>, Vec<Disk>) {
    let open = |n: &u64| open_group(*n, &[1, 2, 3], *n, LoadedLog::default());
    let mut groups: Vec<RaftGroup> = [1, 2, 3].iter().map(open).collect();
    let mut disks: Vec<Disk> = (0..3).map(|_| Disk::default()).collect();
    groups[0].raw.campaign().unwrap();
    deliver(&mut groups, &mut disks, |_, _, _| false);
    assert!(groups[0].can_serve());
    (groups, disks)
}

fn change(kind: ConfChangeType, node_id: u64) -> ConfChangeV2 {
    let mut one = ConfChangeSingle {
        node_id,
        ..ConfChangeSingle::default()
    };
    one.set_change_type(kind);
    ConfChangeV2 {
        changes: vec![one],
        ..ConfChangeV2::default()
    }
}

#[test]
fn new_leader_that_applies_its_own_removal_steps_down() {
    let (mut groups, mut disks) = elect_first_of_three();
    let removal = change(ConfChangeType::RemoveNode, 2);
    groups[0].propose_members(removal).unwrap();
    // The others log the change, but never hear that it is committed.
    let is_answer = |from: usize, to: usize, _: &Message| from != 0 && to == 0;
    deliver(&mut groups, &mut disks, is_answer);
    let involves_first = |from: usize, to: usize, _: &Message| from == 0 || to == 0;
    let stand_now = Message {
        msg_type: MessageType::MsgTimeoutNow as i32,
        from: 1,
        to: 2,
        term: groups[1].term(),
        ..Message::default()
    };
    groups[1].step(stand_now);
    deliver(&mut groups, &mut disks, involves_first);
    assert_eq!(
        groups[2].leader(),
        Some(NodeId(2)),
        "member 2 was not elected"
    );
    assert!(!groups[1].is_leader());
    assert!(!groups[1].members().has_voter(NodeId(2)));
}

#[test]
fn lag_of_a_member_with_an_empty_log_is_unknown() {
    let (mut groups, mut disks) = elect_first_of_three();
    groups[0]
        .propose_members(change(ConfChangeType::AddLearnerNode, 4))
        .unwrap();
    deliver(&mut groups, &mut disks, |_, _, _| false);
    assert_eq!(groups[0].lag(NodeId(2)), Some(0));
    // The new member answers heartbeats, but has no entries.
    let message = Message {
        msg_type: MessageType::MsgHeartbeatResponse as i32,
        from: 4,
        to: 1,
        term: groups[0].term(),
        ..Message::default()
    };
    groups[0].step(message);
    // The log is shorter than `MAX_LAG`, so by the count alone the member would have caught up.
    assert!(groups[0].commit() < LogIndex(64));
    assert_eq!(groups[0].lag(NodeId(4)), None);
}
