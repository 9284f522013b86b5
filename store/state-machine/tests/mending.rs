//! The replacement of dead nodes: the leader's decisions, and their commands.

use std::collections::BTreeMap;
use std::time::Duration;

use tidepool_proto::cluster::{GroupInfo, NodeState, Topology};
use tidepool_proto::{ErrorKind, GroupId, NodeId};
use tidepool_store_state_machine::mending::{Mender, NodeView, Obstacle, Plan, Step, Survey};
use tidepool_store_state_machine::op::{self, Op};
use tidepool_store_state_machine::{ClusterState, NodeRecord, Refusal, Reply, keys, placement};

use crate::common::Memory;

const SECOND: Duration = Duration::from_secs(1);
const REPLACE_AFTER_S: u32 = 30;
const DEAD: NodeId = NodeId(2);

/// A cluster whose meta group node 1 leads.
struct Store {
    meta: Memory,
    mender: Mender,
    term: u64,
    now: Duration,
    silent: Vec<NodeId>,
    /// The voters of each group.
    groups: Vec<Vec<NodeId>>,
}

impl Store {
    fn new(zones: &[&str], silent: &[NodeId]) -> Self {
        let nodes = (1..).zip(zones).map(|(id, zone)| NodeRecord {
            id: NodeId(id),
            addr: format!("192.0.2.{id}:1"),
            zone: (*zone).to_owned(),
            state: NodeState::Active,
            key: [0; 32],
        });
        let cluster = ClusterState {
            shards: 8,
            next_node: NodeId(zones.len() as u64 + 1),
            nodes: nodes.collect(),
            ..ClusterState::default()
        };
        Self {
            meta: Memory([(keys::cluster(), cluster.encode())].into()),
            mender: Mender::new(Some(SECOND * REPLACE_AFTER_S)),
            term: 1,
            now: Duration::ZERO,
            silent: silent.to_vec(),
            groups: placement::targets(&cluster).map(|t| t.voters).collect(),
        }
    }

    fn cluster(&self) -> ClusterState {
        ClusterState::load(&self.meta).unwrap().unwrap()
    }

    fn state_of(&self, node: NodeId) -> NodeState {
        self.cluster().node(node).unwrap().state
    }

    /// Moves each group to its target, unless that has a silent node.
    fn copy_replicas(&mut self) {
        let cluster = self.cluster();
        for (voters, target) in self.groups.iter_mut().zip(placement::targets(&cluster)) {
            if !target.voters.iter().any(|node| self.silent.contains(node)) {
                *voters = target.voters;
            }
        }
    }

    fn describe_view(&self, node: NodeId) -> NodeView {
        let groups = (0..).zip(&self.groups).filter(|(_, v)| v.contains(&node));
        let groups = groups.map(|(group, voters)| GroupInfo {
            group,
            here: true,
            leader: voters.iter().find(|n| !self.silent.contains(n)).unwrap().0,
            voters: voters.iter().map(|node| node.0).collect(),
            ..GroupInfo::default()
        });
        let groups: Vec<GroupInfo> = groups.collect();
        NodeView {
            release: "1".into(),
            chunk_bytes: 1000 * groups.iter().filter(|g| g.group > 0).count() as u64,
            free_bytes: 100_000,
            topology: Topology {
                groups,
                ..Topology::default()
            },
        }
    }

    fn survey(&self) -> Survey {
        let cluster = self.cluster();
        let members = cluster.members().map(|node| node.id);
        let answering = members.filter(|node| !self.silent.contains(node));
        Survey {
            leader: NodeId(1),
            term: self.term,
            views: BTreeMap::from_iter(answering.map(|node| (node, self.describe_view(node)))),
            cluster,
        }
    }

    /// Plans a second later, on a survey that `change` has edited, and takes the step.
    fn pass_with(&mut self, change: impl Fn(&mut Survey)) -> Plan {
        self.now += SECOND;
        let mut survey = self.survey();
        change(&mut survey);
        let plan = self.mender.plan(&survey, self.now);
        if let Plan::Take(node, step) = plan {
            self.meta
                .run_meta(survey.build_command(node, step))
                .unwrap();
        }
        plan
    }

    fn pass(&mut self) -> Plan {
        self.pass_with(|_| {})
    }

    /// Passes the whole time of a silence, in which nothing may happen.
    fn wait(&mut self) {
        for _ in 0..REPLACE_AFTER_S {
            assert_eq!(self.pass(), Plan::Rest);
        }
    }

    fn with_dead_node(zones: &[&str]) -> Self {
        let mut store = Self::new(zones, &[DEAD]);
        store.wait();
        assert_eq!(store.pass(), Plan::Take(DEAD, Step::DeclareDead));
        store
    }

    fn join(&mut self, addr: &str, zone: &str) -> Result<Reply, Refusal> {
        let node = self.cluster().next_node.0;
        let token = op::AddToken {
            id: vec![node as u8; 16].into(),
            uses: 1,
            expires_ms: 1,
        };
        self.meta.run_meta(Op::AddToken(token.clone())).unwrap();
        self.meta.run_meta(Op::AddNode(op::AddNode {
            token: token.id,
            key: vec![node as u8; 32].into(),
            addr: addr.into(),
            zone: zone.into(),
        }))?;
        self.set_state(NodeId(node), NodeState::Active, true)
    }

    fn set_state(&mut self, node: NodeId, state: NodeState, own: bool) -> Result<Reply, Refusal> {
        self.meta.run_meta(Op::SetNode(op::SetNode {
            node: node.0,
            addr: String::new(),
            state: state.code(),
            only_joining: own,
        }))
    }
}

fn edit_view(survey: &mut Survey, node: u64) -> &mut NodeView {
    survey.views.get_mut(&NodeId(node)).unwrap()
}

#[test]
fn dead_node_is_removed_only_after_its_replicas_are_copied() {
    let mut store = Store::with_dead_node(&[""; 4]);
    assert_eq!(store.pass(), Plan::Take(DEAD, Step::Drain));
    store.wait();
    store.copy_replicas();
    let lags = |survey: &mut Survey| edit_view(survey, 3).topology.groups[0].voters.push(DEAD.0);
    assert_eq!(store.pass_with(lags), Plan::Rest);
    // A new leader continues without waiting again.
    store.mender = Mender::new(Some(SECOND * REPLACE_AFTER_S));
    assert_eq!(store.pass(), Plan::Take(DEAD, Step::Remove));
    assert_eq!(store.state_of(DEAD), NodeState::Removed);
    assert_eq!(
        store.cluster().encode()[0],
        1,
        "the record has its old form"
    );
}

#[test]
fn silence_counts_anew_after_an_answer_or_an_election_and_not_while_the_leader_stands_still() {
    let mut store = Store::new(&[""; 4], &[DEAD]);
    store.wait();
    store.silent.clear();
    assert_eq!(store.pass(), Plan::Rest);
    store.silent.push(DEAD);
    store.wait();
    store.term += 1;
    assert_eq!(store.pass(), Plan::Rest);
    store.now += SECOND * 3600;
    assert_eq!(store.pass(), Plan::Rest);
    store.mender = Mender::new(None);
    store.wait();
    store.wait();
}

#[test]
fn node_that_only_the_leader_misses_is_not_dead() {
    let mut store = Store::new(&[""; 4], &[DEAD]);
    store.wait();
    let hears = |survey: &mut Survey| edit_view(survey, 3).topology.connected = vec![DEAD.0];
    let wait = Plan::Wait(DEAD, Obstacle::HeardElsewhere);
    assert_eq!(store.pass_with(hears), wait);
    assert_eq!(store.pass(), wait);
}

#[test]
fn replacement_waits_in_doubt() {
    let mut store = Store::with_dead_node(&[""; 5]);
    let mut check = |obstacle, change: &dyn Fn(&mut Survey)| {
        assert_eq!(store.pass_with(change), Plan::Wait(DEAD, obstacle));
    };
    check(Obstacle::Upgrade, &|s| edit_view(s, 3).release = "2".into());
    check(Obstacle::OtherSilent(NodeId(4)), &|survey| {
        survey.views.remove(&NodeId(4));
    });
    check(Obstacle::NoLeader(GroupId(3)), &|survey| {
        for view in survey.views.values_mut() {
            view.topology.groups.retain(|group| group.group != 3);
        }
    });
    let fill = |survey: &mut Survey| survey.views.values_mut().for_each(|v| v.free_bytes = 1000);
    let plan = store.pass_with(fill);
    assert!(
        matches!(plan, Plan::Wait(DEAD, Obstacle::NoSpace(_))),
        "{plan:?}"
    );
    assert_eq!(store.pass(), Plan::Take(DEAD, Step::Drain));
}

#[test]
fn replacement_waits_for_a_successor_that_keeps_the_zones_and_may_take_the_address() {
    let mut living = Store::new(&["a", "b", "c"], &[]);
    let refusal = living.join("192.0.2.2:1", "b").unwrap_err();
    assert_eq!(refusal.kind, ErrorKind::Conflict);

    let mut store = Store::with_dead_node(&["a", "b", "c"]);
    assert_eq!(store.pass(), Plan::Wait(DEAD, Obstacle::TooFewNodes));
    store.join("192.0.2.4:1", "a").unwrap();
    assert_eq!(store.pass(), Plan::Wait(DEAD, Obstacle::TooFewZones));
    assert!(!store.cluster().has_lost_address(DEAD));
    store.join("192.0.2.2:1", "b").unwrap();
    assert!(store.cluster().has_lost_address(DEAD));
    assert!(store.join("192.0.2.2:1", "b").is_err());
    assert_eq!(store.pass(), Plan::Take(DEAD, Step::Drain));
}

#[test]
fn second_dead_node_waits_until_the_copying_for_the_first_has_ended_or_needs_it() {
    let second = NodeId(3);
    let mut store = Store::new(&[""; 6], &[DEAD, second]);
    store.wait();
    assert_eq!(store.pass(), Plan::Take(DEAD, Step::DeclareDead));
    assert_eq!(store.pass(), Plan::Take(second, Step::DeclareDead));
    assert_eq!(store.pass(), Plan::Take(DEAD, Step::Drain));
    let wait = Plan::Wait(second, Obstacle::OtherReplacement(DEAD));
    assert_eq!(store.pass(), wait);
    store.copy_replicas();
    assert_eq!(store.pass(), Plan::Take(second, Step::Drain));
    store.copy_replicas();
    assert_eq!(store.pass(), Plan::Take(DEAD, Step::Remove));
    assert_eq!(store.pass(), Plan::Take(second, Step::Remove));
}

#[test]
fn node_that_comes_back_is_active_again_unless_an_operator_has_drained_it() {
    for (by_operator, state) in [(false, NodeState::Active), (true, NodeState::Draining)] {
        let mut store = Store::with_dead_node(&[""; 4]);
        // The record then has a layout behind its dead nodes.
        let spread = Op::AddShards(op::Split { shards: 8 });
        store.meta.run_meta(spread).unwrap();
        assert_eq!(store.pass(), Plan::Take(DEAD, Step::Drain));
        let late = store.survey().build_command(DEAD, Step::Remove);
        if by_operator {
            store.set_state(DEAD, NodeState::Draining, false).unwrap();
        }
        store.silent.clear();
        store.pass();
        assert!(store.meta.run_meta(late).is_err());
        let cluster = store.cluster();
        assert_eq!(store.state_of(DEAD), state);
        assert!(cluster.dead.is_empty());
        let mut holders = cluster.layout.unwrap().holders.into_iter().flatten();
        assert_eq!(holders.any(|node| node == DEAD), !by_operator);
    }
}
