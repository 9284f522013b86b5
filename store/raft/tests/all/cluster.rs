//! A cluster of [`MultiRaft`] nodes with in-memory disks, on a network that the test controls.
//!
//! Tests name nodes by plain numbers.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use tidepool_proto::{ChunkName, GroupId, NodeId, SessionId};
use tidepool_store_raft::{
    Action, Body, BodyFetch, CallToken, Disk, DiskError, DiskOp, Envelope, Input, LoadedLog,
    LogIndex, MultiRaft, MultiRaftConfig, Order, Page, PageRequest, Rejection, Row, StagedRow,
    Target, bootstrap,
};
use tidepool_store_state_machine::{Command, Reply, keys, op};
use tidepool_store_testing::replica::{Replica, Replicas, apply_op, list_groups};

/// A disk that loses unsynced batches in a crash. Bodies always survive.
#[derive(Clone, Default)]
pub(crate) struct MemDisk {
    written: Replicas,
    durable: Replicas,
    pub(crate) bodies: BTreeSet<ChunkName>,
    pub(crate) full: bool,
}

impl MemDisk {
    /// Returns the disk as it is after a crash.
    pub(crate) fn crash(mut self) -> Self {
        self.written = self.durable.clone();
        self
    }

    pub(crate) fn rows(&self, group: GroupId) -> BTreeMap<Vec<u8>, Vec<u8>> {
        let replica = self.written.get(&group);
        replica.map(|r| r.rows.clone()).unwrap_or_default()
    }
}

impl Disk for MemDisk {
    fn write(&mut self, batch: &[DiskOp], sync: bool) -> Result<(), DiskError> {
        if self.full {
            return Err(DiskError::Full("a test's disk".into()));
        }
        batch.iter().for_each(|op| apply_op(&mut self.written, op));
        if sync {
            self.durable = self.written.clone();
        }
        Ok(())
    }

    fn groups(&self) -> Result<Vec<GroupId>, DiskError> {
        Ok(list_groups(&self.written))
    }

    fn load(&self, group: GroupId) -> Result<LoadedLog, DiskError> {
        let replica = self.written.get(&group);
        Ok(replica.map(Replica::load_log).unwrap_or_default())
    }

    fn get(&self, group: GroupId, key: &[u8]) -> Result<Option<Vec<u8>>, DiskError> {
        let replica = self.written.get(&group);
        Ok(replica.and_then(|r| r.rows.get(key).cloned()))
    }

    fn staged(
        &self,
        group: GroupId,
        prefix: &[u8],
        after: &[u8],
        limit: usize,
    ) -> Result<Vec<StagedRow>, DiskError> {
        let replica = self.written.get(&group);
        let rows = replica.map(|r| r.list_staged_rows(prefix, after, limit));
        Ok(rows.unwrap_or_default())
    }

    fn has_body(&self, name: &ChunkName) -> Result<bool, DiskError> {
        Ok(self.bodies.contains(name))
    }

    fn delete_bodies(&mut self, group: GroupId, names: &[ChunkName]) -> Result<(), DiskError> {
        for name in names {
            if self.get(group, &keys::chunk(name))?.is_none() {
                self.bodies.remove(name);
            }
        }
        Ok(())
    }
}

pub(crate) struct Cluster {
    pub(crate) nodes: BTreeMap<u64, MultiRaft<MemDisk>>,
    /// Envelopes under way: sender, receiver, envelope.
    mail: VecDeque<(u64, u64, Envelope)>,
    /// Messages from the first to the second node are lost.
    pub(crate) broken_links: BTreeSet<(u64, u64)>,
    /// Fetches of bodies from this node are never answered.
    pub(crate) hangs: Option<u64>,
    /// The background syncs of these nodes never end.
    pub(crate) hung_disks: BTreeSet<u64>,
    /// The head and the rows of snapshot views, frozen at the request for their first page.
    pub(crate) views: BTreeMap<u64, (Page, Vec<Row>)>,
    /// The counter for call tokens, view ids and runs.
    last_id: u64,
    pub(crate) answers: BTreeMap<CallToken, Result<Reply, Rejection>>,
    pub(crate) reads: BTreeMap<CallToken, Result<(), Rejection>>,
    pub(crate) fetched_pages: usize,
    pub(crate) fetched_bodies: usize,
    /// The most rows in a page.
    pub(crate) page_rows: usize,
    /// All requests for bodies.
    pub(crate) requests: Vec<BodyRequest>,
    /// If set, fetches wait here until [`Cluster::release`].
    pub(crate) held: Option<Vec<(u64, Action)>>,
    /// The last announcement of a snapshot, encoded.
    announcement: Vec<u8>,
}

/// A request for bodies, sent by `node` to `from`.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct BodyRequest {
    pub(crate) node: u64,
    pub(crate) from: u64,
    pub(crate) up_to: LogIndex,
    pub(crate) names: Vec<ChunkName>,
}

fn config(node: u64, run: u64) -> MultiRaftConfig {
    MultiRaftConfig {
        node: NodeId(node),
        run,
        election_ticks: Some(10 + node as usize),
    }
}

pub(crate) fn logger() -> slog::Logger {
    slog::Logger::root(slog::Discard, slog::o!())
}

impl Cluster {
    /// Creates groups with these voters. The `empty` nodes have no replicas.
    pub(crate) fn new(groups: &[GroupId], voters: &[u64], empty: &[u64]) -> Self {
        let mut nodes = BTreeMap::new();
        let voter_ids = to_ids(voters);
        for node in voters.iter().chain(empty) {
            let mut disk = MemDisk::default();
            if voters.contains(node) {
                for group in groups {
                    disk.write(&bootstrap(*group, &voter_ids), true).unwrap();
                }
            }
            nodes.insert(
                *node,
                MultiRaft::open(config(*node, *node), disk, logger()).unwrap(),
            );
        }
        Self {
            nodes,
            mail: VecDeque::new(),
            broken_links: BTreeSet::new(),
            hangs: None,
            hung_disks: BTreeSet::new(),
            views: BTreeMap::new(),
            last_id: 1000,
            answers: BTreeMap::new(),
            reads: BTreeMap::new(),
            fetched_pages: 0,
            fetched_bodies: 0,
            page_rows: 3,
            requests: Vec::new(),
            held: None,
            announcement: Vec::new(),
        }
    }

    /// Hands an input to a node. The wall clock stays at 1 ms: only ticks make time pass.
    fn input(&mut self, node: u64, input: Input) {
        self.nodes.get_mut(&node).unwrap().handle(1, input).unwrap();
    }

    /// Processes and delivers everything until the cluster is idle.
    pub(crate) fn settle(&mut self) {
        for _ in 0..10_000 {
            let numbers: Vec<u64> = self.nodes.keys().copied().collect();
            let mut moved = false;
            for node in numbers {
                self.nodes.get_mut(&node).unwrap().process_ready().unwrap();
                while let Some(action) = self.nodes.get_mut(&node).unwrap().poll_action() {
                    moved = true;
                    self.execute(node, action);
                }
            }
            while let Some((from, to, envelope)) = self.mail.pop_front() {
                if matches!(&envelope.body, Body::Raft(m) if m.snapshot.is_some()) {
                    self.announcement = envelope.encode();
                }
                // Encode and decode, as the transport does.
                let envelope = Envelope::decode(&envelope.encode()).unwrap();
                if !self.broken_links.contains(&(from, to)) && self.nodes.contains_key(&to) {
                    moved = true;
                    let from = NodeId(from);
                    self.input(to, Input::Message { from, envelope });
                }
            }
            if !moved {
                return;
            }
        }
        panic!("the cluster does not become idle");
    }

    fn execute(&mut self, node: u64, action: Action) {
        let is_fetch = matches!(action, Action::FetchBodies(_) | Action::FetchPage { .. });
        if let Some(held) = self.held.as_mut().filter(|_| is_fetch) {
            return held.push((node, action));
        }
        match action {
            Action::Send { to, envelopes } => {
                self.mail
                    .extend(envelopes.into_iter().map(|e| (node, to.0, e)));
            }
            Action::Sync(_) if self.hung_disks.contains(&node) => {}
            Action::Sync(batch) => {
                let disk = self.nodes.get_mut(&node).unwrap().disk_mut();
                disk.durable = disk.written.clone();
                self.input(node, Input::Synced(batch));
            }
            Action::Answer { token, result } => {
                assert!(
                    self.answers.insert(token, result).is_none(),
                    "answered twice"
                );
            }
            Action::ReadReady { token, result } => {
                assert!(self.reads.insert(token, result).is_none(), "answered twice");
            }
            Action::FetchBodies(fetch) if self.hangs == Some(fetch.source.0) => {}
            Action::FetchBodies(BodyFetch {
                fetch,
                source: NodeId(from),
                group,
                up_to,
                names,
            }) => {
                assert!(self.requests.len() < 5000, "bodies are requested endlessly");
                self.requests.push(BodyRequest {
                    node,
                    from,
                    up_to,
                    names: names.clone(),
                });
                if self.broken_links.contains(&(from, node)) || !self.nodes.contains_key(&from) {
                    return self.input(node, Input::FetchFailed { fetch });
                }
                let source = &self.nodes[&from];
                let applied = source.status(group).map_or(LogIndex::ZERO, |s| s.applied);
                let rows = source.disk().rows(group);
                let (here, absent): (Vec<_>, Vec<_>) = names
                    .into_iter()
                    .partition(|n| source.disk().bodies.contains(n));
                let may_be_gone = applied >= up_to;
                let is_gone = |n: &ChunkName| may_be_gone && !rows.contains_key(&keys::chunk(n));
                let gone = absent.into_iter().filter(is_gone).collect();
                let disk = self.nodes.get_mut(&node).unwrap().disk_mut();
                let before = disk.bodies.len();
                disk.bodies.extend(here);
                self.fetched_bodies += disk.bodies.len() - before;
                self.input(node, Input::BodiesFetched { fetch, gone });
            }
            Action::FetchPage {
                fetch,
                source: NodeId(from),
                request,
            } => match self.serve_page(from, &request) {
                Some(page) if !self.broken_links.contains(&(from, node)) => {
                    self.fetched_pages += 1;
                    self.input(node, Input::PageFetched { fetch, page });
                }
                _ => self.input(node, Input::FetchFailed { fetch }),
            },
            Action::HandOver { fetch, to, .. } => {
                if self.broken_links.contains(&(node, to.0)) || !self.nodes.contains_key(&to.0) {
                    return self.input(node, Input::FetchFailed { fetch });
                }
                self.input(node, Input::HandedOver { fetch });
            }
            Action::Changed { .. } => {}
        }
    }

    /// Answers one of the held fetches. The others keep waiting.
    pub(crate) fn release(&mut self, at: usize) {
        self.answer_fetch(at);
        self.settle();
    }

    /// As [`Self::release`], but the node persists nothing yet.
    pub(crate) fn answer_fetch(&mut self, at: usize) {
        let (node, action) = self.held.as_mut().unwrap().remove(at);
        let held = self.held.take();
        self.execute(node, action);
        self.held = held;
    }

    /// Delivers the last announcement of a snapshot again.
    pub(crate) fn repeat_announcement(&mut self, from: u64, to: u64) {
        let (from, envelope) = (NodeId(from), Envelope::decode(&self.announcement).unwrap());
        self.input(to, Input::Message { from, envelope });
    }

    /// Breaks all links between these nodes and the others.
    pub(crate) fn isolate(&mut self, nodes: &[u64]) {
        for other in self.nodes.keys().filter(|n| !nodes.contains(n)) {
            for node in nodes {
                self.broken_links.extend([(*node, *other), (*other, *node)]);
            }
        }
    }

    fn serve_page(&mut self, from: u64, request: &PageRequest) -> Option<Page> {
        let core = self.nodes.get(&from)?;
        let group = GroupId(request.group);
        let view_point = core.view_point(group)?;
        let mut view = request.view;
        if view == 0 {
            self.last_id += 1;
            view = self.last_id;
            let rows = core.disk().rows(group).into_iter();
            let rows = rows.map(|(k, v)| Row {
                key: k.into(),
                value: v.into(),
            });
            self.views
                .insert(view, (view_point.page_head(), rows.collect()));
        }
        let (head, mut rows) = self.views.get(&view)?.clone();
        rows.retain(|r| *r.key > *request.after);
        let last = rows.len() <= self.page_rows;
        rows.truncate(self.page_rows);
        Some(Page {
            view,
            rows,
            last,
            ..head
        })
    }

    pub(crate) fn ticks(&mut self, n: usize) {
        for _ in 0..n {
            let numbers: Vec<u64> = self.nodes.keys().copied().collect();
            for node in numbers {
                self.input(node, Input::Tick);
            }
            self.settle();
        }
    }

    pub(crate) fn leader(&self, group: GroupId) -> Option<u64> {
        let leading = self
            .nodes
            .iter()
            .filter(|(_, n)| n.status(group).is_some_and(|s| s.leads));
        leading
            .max_by_key(|(_, n)| n.status(group).map(|s| s.term))
            .map(|(id, _)| *id)
    }

    /// Ticks until the group has a leader other than `but`.
    pub(crate) fn elect(&mut self, group: GroupId, but: Option<u64>) -> u64 {
        for _ in 0..300 {
            self.ticks(1);
            if let Some(leader) = self.leader(group).filter(|l| Some(*l) != but) {
                return leader;
            }
        }
        panic!("no leader for group {group}");
    }

    pub(crate) fn propose(&mut self, node: u64, group: GroupId, command: Command) -> CallToken {
        self.last_id += 1;
        let token = CallToken(self.last_id);
        let command = Box::new(command);
        self.input(
            node,
            Input::Propose {
                group,
                token,
                command,
            },
        );
        token
    }

    /// Stores a body on the leader and proposes its chunk.
    pub(crate) fn add(&mut self, node: u64, group: GroupId, number: u8) -> CallToken {
        let name = chunk(number);
        self.nodes
            .get_mut(&node)
            .unwrap()
            .disk_mut()
            .bodies
            .insert(name);
        self.propose(node, group, add_chunk(number))
    }

    pub(crate) fn read(&mut self, node: u64, group: GroupId) -> CallToken {
        self.last_id += 1;
        let token = CallToken(self.last_id);
        self.input(node, Input::Read { group, token });
        token
    }

    /// Tells a node whether its disk has space. Writes fail only if [`MemDisk::full`] is set.
    pub(crate) fn set_space(&mut self, node: u64, has_space: bool) {
        self.input(node, Input::Room(has_space));
    }

    /// Tells all nodes which members a group should have. The first voter is the preferred leader.
    pub(crate) fn set_target(&mut self, group: GroupId, voters: &[u64], learners: &[u64]) {
        let target = Target {
            group,
            voters: to_ids(voters),
            learners: to_ids(learners),
        };
        let numbers: Vec<u64> = self.nodes.keys().copied().collect();
        for node in numbers {
            self.input(node, Input::Order(Order::Target(target.clone())));
        }
    }

    /// Restarts a node after a crash, which loses unsynced writes.
    pub(crate) fn crash(&mut self, node: u64) {
        let disk = self.nodes.remove(&node).unwrap().into_disk().crash();
        self.last_id += 1;
        let core = MultiRaft::open(config(node, self.last_id), disk, logger()).unwrap();
        self.nodes.insert(node, core);
    }

    pub(crate) fn rows(&self, node: u64, group: GroupId) -> BTreeMap<Vec<u8>, Vec<u8>> {
        self.nodes[&node].disk().rows(group)
    }
}

fn to_ids(numbers: &[u64]) -> Vec<NodeId> {
    numbers.iter().copied().map(NodeId).collect()
}

pub(crate) fn chunk(number: u8) -> ChunkName {
    ChunkName([number; 32])
}

/// Commands that begin a collection round and advance the fence to it.
pub(crate) fn begin_round(round: u64) -> [Command; 2] {
    let begin = op::Op::BeginRound(op::Round { round });
    let advance = op::Op::AdvanceFence(op::Round { round });
    [Command::new(0, begin), Command::new(0, advance)]
}

pub(crate) fn sweep(round: u64, number: u8) -> Command {
    let names = Bytes::copy_from_slice(&[number; 32]);
    Command::new(0, op::Op::Sweep(op::Sweep { round, names }))
}

pub(crate) fn add_chunk(number: u8) -> Command {
    add_chunks(&[number])
}

pub(crate) fn add_chunks(numbers: &[u8]) -> Command {
    let names: Vec<u8> = numbers.iter().flat_map(|n| [*n; 32]).collect();
    let lens: Vec<u8> = numbers.iter().flat_map(|_| 100u32.to_le_bytes()).collect();
    Command::new(
        0,
        op::Op::AddChunks(op::AddChunks {
            session: Bytes::copy_from_slice(&SessionId([1; 16]).0),
            expires_ms: 1 << 40,
            names: names.into(),
            lens: lens.into(),
            kinds: vec![op::BROUGHT; numbers.len()].into(),
        }),
    )
}
