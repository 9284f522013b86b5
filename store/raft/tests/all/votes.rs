//! Votes of removed and of empty members.

use raft::eraftpb::{Message, MessageType};
use tidepool_proto::{GroupId, NodeId};
use tidepool_store_raft::{Action, Body, Envelope, Input, LogIndex, LogPosition, Order};

use crate::cluster::Cluster;

const GROUP: GroupId = GroupId(1);

/// Returns the answer of `node` to a pre-vote request of `from`.
fn request_pre_vote(c: &mut Cluster, node: u64, from: u64, last: LogPosition) -> Option<Message> {
    let mut ask = Message::default();
    ask.set_msg_type(MessageType::MsgRequestPreVote);
    (ask.from, ask.to) = (from, node);
    (ask.term, ask.log_term, ask.index) = (last.term + 1, last.term, last.index.0);
    let envelope = Envelope {
        group: GROUP.0,
        body: Body::Raft(Box::new(ask)),
    };
    let core = c.nodes.get_mut(&node).unwrap();
    let from = NodeId(from);
    core.handle(1, Input::Message { from, envelope }).unwrap();
    core.process_ready().unwrap();
    let mut answer = None;
    while let Some(action) = core.poll_action() {
        let Action::Send { to, envelopes } = action else {
            continue;
        };
        for envelope in envelopes {
            if let Body::Raft(message) = envelope.body
                && message.msg_type() == MessageType::MsgRequestPreVoteResponse
            {
                assert_eq!(to, from);
                answer = Some(*message);
            }
        }
    }
    answer
}

/// The other members may not know of the removal yet, and may need this vote for a majority.
#[test]
fn removed_member_still_votes() {
    let mut c = Cluster::new(&[GROUP], &[1, 2, 4], &[3]);
    c.set_target(GROUP, &[1, 2, 4], &[]);
    c.elect(GROUP, None);
    c.ticks(50);
    c.set_target(GROUP, &[1, 2, 3], &[]);
    let status = |c: &Cluster, node: u64| c.nodes[&node].status(GROUP);
    let mut passed = 0;
    while status(&c, 4)
        .is_some_and(|s| s.conf.voters.contains(&4) || !s.conf.voters_outgoing.is_empty())
    {
        c.ticks(1);
        passed += 1;
        assert!(passed < 300, "node 4 is not removed");
    }
    c.isolate(&[4]);
    // Node 4 votes only after a while without a leader.
    c.ticks(25);
    let removed = status(&c, 4).expect("the replica is deleted already");
    assert!(!removed.conf.voters.contains(&4));
    let committed = LogPosition {
        index: removed.commit,
        term: removed.term,
    };
    let answer = request_pre_vote(&mut c, 4, 3, committed).expect("no answer");
    assert!(!answer.reject);
    let earlier = LogPosition {
        index: LogIndex(committed.index.0 - 1),
        ..committed
    };
    let answer = request_pre_vote(&mut c, 4, 3, earlier).expect("no answer");
    assert!(
        answer.reject,
        "it votes for a log that lacks committed entries"
    );
}

#[test]
fn founder_that_missed_the_founding_votes_after_another_one_died() {
    let mut c = Cluster::new(&[], &[], &[1, 2, 3]);
    for node in [1, 2] {
        let (group, voters) = (GROUP, [1, 2, 3].map(NodeId).to_vec());
        let found = Input::Order(Order::Found { group, voters });
        c.nodes.get_mut(&node).unwrap().handle(1, found).unwrap();
    }
    c.isolate(&[3]);
    let dead = c.elect(GROUP, None);
    c.add(dead, GROUP, 1);
    c.settle();
    c.broken_links.clear();
    c.isolate(&[dead]);
    c.ticks(200);
    let token = c.add(3 - dead, GROUP, 2);
    c.ticks(5);
    assert!(c.answers[&token].is_ok());
    assert_eq!(c.rows(3, GROUP), c.rows(3 - dead, GROUP));
}

#[test]
fn founders_that_have_voted_with_an_empty_replica_go_on_without_the_first_one() {
    let mut c = Cluster::new(&[], &[], &[1, 2, 3]);
    let last = LogPosition {
        index: LogIndex(5),
        term: 1,
    };
    for node in [2, 3] {
        let mut ask = Message::default();
        ask.set_msg_type(MessageType::MsgRequestVote);
        (ask.from, ask.to) = (1, node);
        (ask.term, ask.log_term, ask.index) = (2, last.term, last.index.0);
        let envelope = Envelope {
            group: GROUP.0,
            body: Body::Raft(Box::new(ask)),
        };
        let (core, from) = (c.nodes.get_mut(&node).unwrap(), NodeId(1));
        core.handle(1, Input::Message { from, envelope }).unwrap();
        core.process_ready().unwrap();
        let (group, voters) = (GROUP, [1, 2, 3].map(NodeId).to_vec());
        (core.handle(1, Input::Order(Order::Found { group, voters }))).unwrap();
        let status = core.status(GROUP).unwrap();
        assert_eq!((status.term, status.commit), (2, last.index));
    }
    c.isolate(&[1]);
    let leader = c.elect(GROUP, None);
    let token = c.add(leader, GROUP, 1);
    c.ticks(5);
    assert!(c.answers[&token].is_ok());
    assert_eq!(c.rows(2, GROUP), c.rows(3, GROUP));
}

#[test]
fn member_that_has_deleted_its_log_never_votes_without_one() {
    let mut c = Cluster::new(&[GROUP], &[1, 2, 4], &[3]);
    c.elect(GROUP, None);
    c.set_target(GROUP, &[1, 2, 3], &[]);
    c.ticks(300);
    assert!(c.nodes[&4].status(GROUP).is_none());
    let status = c.nodes[&1].status(GROUP).unwrap();
    let last = LogPosition {
        index: status.commit,
        term: status.term + 1,
    };
    assert!(request_pre_vote(&mut c, 4, 2, last).is_none());

    // A leader creates it again in a later term, and is gone before it has filled it.
    c.isolate(&[4]);
    c.set_target(GROUP, &[1, 2, 4], &[]);
    let mut heartbeat = Message::default();
    heartbeat.set_msg_type(MessageType::MsgHeartbeat);
    (heartbeat.from, heartbeat.to, heartbeat.term) = (1, 4, last.term);
    let envelope = Envelope {
        group: GROUP.0,
        body: Body::Raft(Box::new(heartbeat)),
    };
    let (core, from) = (c.nodes.get_mut(&4).unwrap(), NodeId(1));
    core.handle(1, Input::Message { from, envelope }).unwrap();
    c.settle();
    c.crash(4);
    c.ticks(25);
    assert!(c.nodes[&4].status(GROUP).is_some());
    assert!(request_pre_vote(&mut c, 4, 2, last).is_none());
}
