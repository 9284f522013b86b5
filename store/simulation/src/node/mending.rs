//! The surveys by which the leader of the meta group finds and replaces dead nodes.
//!
//! The node drives the production [`Mender`] from its ticks, as `upkeep::mending` of `store/node`
//! does from its loop.

use std::collections::BTreeMap;
use std::time::Duration;

use tidepool_proto::cluster::{GroupInfo, Topology};
use tidepool_proto::{GroupId, NodeId};
use tidepool_store_raft::{CallToken, Input, MultiRaftError};
use tidepool_store_state_machine::mending::{Mender, NodeView, Plan, Survey};
use tidepool_store_state_machine::{ClusterState, placement};

use super::Node;
use super::requests::Proposer;
use crate::messages::Packet;

/// A node counts as connected for this long after a packet of it.
const CONNECTION_LIFETIME: Duration = Duration::from_millis(1500);

/// A node's part in the replacement of dead nodes.
pub(super) struct Mending {
    mender: Mender,
    /// The number of the release that the node runs.
    release: u32,
    last_packets: BTreeMap<NodeId, Duration>,
    /// The read with which the last survey began, and its time. The time names the survey.
    start: Option<(CallToken, Duration)>,
    /// The survey that waits for answers.
    open: Option<Survey>,
}

impl Mending {
    pub(super) fn new(replace_after: Option<Duration>, release: u32) -> Self {
        Self {
            mender: Mender::new(replace_after),
            release,
            last_packets: BTreeMap::new(),
            start: None,
            open: None,
        }
    }

    pub(super) fn note_packet(&mut self, from: NodeId, now: Duration) {
        self.last_packets.insert(from, now);
    }

    pub(super) fn waits_for_read(&self, token: CallToken) -> bool {
        self.start.is_some_and(|(read, _)| read == token)
    }
}

impl Node {
    pub(crate) fn release(&self) -> u32 {
        self.mending.release
    }

    fn find_led_term(&self) -> Option<u64> {
        let status = self.raft.status(GroupId::META);
        status.filter(|s| s.leads).map(|s| s.term)
    }

    fn load_cluster(&self) -> Option<ClusterState> {
        ClusterState::load(self.raft.disk().replica(GroupId::META)?).ok()?
    }

    /// Acts on the open survey, and starts the read that precedes the next one.
    pub(super) fn advance_mending(&mut self, now_ms: u64) -> Result<(), MultiRaftError> {
        let term = self.find_led_term();
        if let Some(survey) = self.mending.open.take()
            && let Some((_, began)) = self.mending.start.take()
            && term == Some(survey.term)
            && let Plan::Take(node, step) = self.mending.mender.plan(&survey, self.uptime)
        {
            let time = self.env.replace_after.unwrap_or_default();
            let mut checker = self.env.checker.borrow_mut();
            checker.check_mending_step(node, step, began..self.uptime, time);
            drop(checker);
            let command = survey.build_command(node, step);
            self.propose(now_ms, GroupId::META, Proposer::Mender, command)?;
        }
        if term.is_none() || self.env.replace_after.is_none() || self.mending.start.is_some() {
            return Ok(());
        }
        let (group, token) = (GroupId::META, self.new_token());
        self.mending.start = Some((token, self.uptime));
        self.raft.handle(now_ms, Input::Read { group, token })
    }

    /// Asks all members, if the read has confirmed that the record is current.
    pub(super) fn open_survey(&mut self, is_confirmed: bool) {
        let term = self.find_led_term().filter(|_| is_confirmed);
        let (Some(term), Some(cluster), Some((_, began))) =
            (term, self.load_cluster(), self.mending.start)
        else {
            self.mending.start = None;
            return;
        };
        let own = self.id;
        for other in cluster.members().filter(|node| node.id != own) {
            self.send(other.id, Packet::Survey { began });
        }
        self.mending.open = Some(Survey {
            leader: own,
            term,
            cluster,
            views: BTreeMap::new(),
        });
        self.accept_view(own, began, self.describe_view());
    }

    pub(super) fn accept_view(&mut self, from: NodeId, began: Duration, view: NodeView) {
        if self.mending.start.is_some_and(|(_, own)| own == began)
            && let Some(survey) = &mut self.mending.open
        {
            survey.views.insert(from, view);
            let mut checker = self.env.checker.borrow_mut();
            checker.mending.note_answer(from, began);
        }
    }

    pub(super) fn describe_view(&self) -> NodeView {
        let cluster = self.load_cluster();
        let targets = cluster.iter().flat_map(placement::targets);
        let groups = (0..).map(GroupId).zip(targets).map(|(group, target)| {
            let status = self.raft.status(group);
            GroupInfo {
                group: group.0,
                targets: target.voters.iter().map(|node| node.0).collect(),
                ..status.map(|s| s.describe()).unwrap_or_default()
            }
        });
        let last_packets = self.mending.last_packets.iter();
        let connected = last_packets.filter(|(_, at)| self.uptime < **at + CONNECTION_LIFETIME);
        NodeView {
            topology: Topology {
                node: self.id.0,
                groups: groups.collect(),
                connected: connected.map(|(node, _)| node.0).collect(),
                ..Topology::default()
            },
            release: self.release().to_string(),
            // Bodies have no size here: a disk is full, or has space for everything.
            chunk_bytes: 0,
            free_bytes: u64::from(!self.raft.disk().is_full),
        }
    }
}
