//! [`Node`]: the production raft core over a simulated disk, with a stand-in for `store/node`.
//!
//! Messages wait in an inbox. The world calls [`Node::process_inbox`], which hands them to the
//! core, lets it write to the disk, and executes its actions. The node is then busy for as long as
//! its disk took; output that depends on the write leaves after that time. Syncs of
//! new entries run in the background, one at a time.
//!
//! - `hosts`: leases of hosts, and the supervisor
//! - `mending`: the replacement of dead nodes
//! - `peers`: messages of other nodes
//! - `requests`: requests of clients
//! - `queries`: reads of a group's state
//! - `scrub`: detection and repair of damaged bodies

mod hosts;
mod mending;
mod peers;
mod queries;
mod requests;
mod scrub;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use tidepool_proto::cluster::NodeState;
use tidepool_proto::{GroupId, NodeId};
use tidepool_store_raft::{
    Action, BatchNo, BodyFetch, CallToken, Envelope, FetchId, Input, LogBounds, MAX_ENVELOPE,
    MultiRaft, MultiRaftConfig, MultiRaftError, Order, Target,
};
use tidepool_store_state_machine::leases::Leases;
use tidepool_store_state_machine::{ClusterState, Layout, bugs, keys, placement};

use crate::checker::Checker;
use crate::content::Content;
use crate::disk::SimDisk;
use crate::messages::{Answer, CallId, Packet, ProcessFetch, Request, RequestResult};
use crate::rng::Rng;
use mending::Mending;
use peers::SnapshotView;
use requests::{PendingPut, PendingRead, Proposer};

/// The wall clock at the start of a world, in milliseconds.
pub(crate) const WORLD_START_MS: u64 = 1_800_000_000_000;
/// The node repeats its placement orders after this many ticks.
const TICKS_PER_PLACEMENT: u64 = 40;
/// The leader of the meta group runs the supervisor once in this many ticks.
const TICKS_PER_SUPERVISION: u64 = 4;
/// It surveys the nodes once in this many ticks.
const TICKS_PER_SURVEY: u64 = 7;
/// The time that a node needs for its inbox, without the disk.
const PROCESSING_US: u64 = 30;

/// The parts of a world that its nodes share.
#[derive(Clone)]
pub(crate) struct NodeEnv {
    pub(crate) content: Rc<Content>,
    pub(crate) checker: Rc<RefCell<Checker>>,
    pub(crate) log_bounds: LogBounds,
    /// The time after which the store replaces a silent node, if it mends itself.
    pub(crate) replace_after: Option<Duration>,
}

/// An input of a node.
pub(crate) enum Inbound {
    Packet { from: NodeId, packet: Packet },
    Request { call: CallId, request: Request },
    Tick,
    FetchTimeout(FetchId),
    SyncEnded(BatchNo),
    TransferLeadership { group: GroupId, to: NodeId },
    Scrub,
}

/// An output of a node.
pub(crate) enum Outbound {
    Packet {
        to: NodeId,
        packet: Packet,
    },
    Reply {
        call: CallId,
        result: RequestResult<Answer>,
    },
    FetchTimer(FetchId),
    /// A background sync of the batches up to this one has begun, and takes so long.
    SyncTimer {
        batch: BatchNo,
        duration_us: u64,
    },
    /// An input for the node itself, for the next [`Node::process_inbox`].
    ToSelf(Inbound),
}

/// A wrong clock: it has an offset and runs too fast or too slowly.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Clock {
    /// The speed of the clock; a correct one has 1,000,000.
    pub(crate) rate_ppm: u64,
    pub(crate) offset_ms: i64,
}

impl Clock {
    fn wall_ms(&self, now_us: u64) -> u64 {
        let elapsed_ms = now_us / 1000 * self.rate_ppm / 1_000_000;
        (WORLD_START_MS + elapsed_ms).saturating_add_signed(self.offset_ms)
    }
}

/// The parameters of a node's process.
pub(crate) struct NodeConfig {
    pub(crate) id: NodeId,
    pub(crate) run: u64,
    pub(crate) clock: Clock,
    pub(crate) election_ticks: usize,
    pub(crate) release: u32,
    pub(crate) now_us: u64,
}

/// A node with a running process.
pub(crate) struct Node {
    pub(crate) id: NodeId,
    /// Identifies the run of the process. Each restart has another one.
    pub(crate) run: u64,
    pub(crate) election_ticks: usize,
    pub(crate) clock: Clock,
    pub(crate) raft: MultiRaft<SimDisk>,
    env: NodeEnv,
    rng: Rng,
    inbox: VecDeque<Inbound>,
    /// The world has scheduled a call of [`Node::process_inbox`].
    pub(crate) is_run_scheduled: bool,
    pub(crate) busy_until: u64,
    /// The last batch that the core wants synced, while a background sync runs.
    wanted_sync: Option<BatchNo>,
    proposals: BTreeMap<CallToken, Proposer>,
    reads: BTreeMap<CallToken, PendingRead>,
    puts: BTreeMap<CallToken, PendingPut>,
    snapshot_views: BTreeMap<u64, SnapshotView>,
    last_token: CallToken,
    /// The encoded list of nodes for which [`Node::order_placements`] last gave orders. `None`
    /// makes it repeat them.
    placed_cluster: Option<Vec<u8>>,
    removed_nodes: BTreeSet<NodeId>,
    mending: Mending,
    leases: Leases,
    /// Pending reads that each start a supervisor pass.
    supervisions: BTreeSet<CallToken>,
    /// The time that leases are measured with: the world's true time, unaffected by `clock`.
    uptime: Duration,
    ticks: u64,
    pub(crate) output: Vec<Outbound>,
    /// The number of outputs that leave before the disk write ends.
    pub(crate) early_outputs: usize,
}

impl Node {
    pub(crate) fn open(
        config: NodeConfig,
        disk: SimDisk,
        env: NodeEnv,
        rng: Rng,
    ) -> Result<Self, MultiRaftError> {
        let raft_config = MultiRaftConfig {
            node: config.id,
            run: config.run,
            election_ticks: Some(config.election_ticks),
        };
        bugs::set_clock(config.clock.wall_ms(config.now_us));
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let mut raft = MultiRaft::open(raft_config, disk, logger)?;
        raft.set_log_bounds(env.log_bounds);
        Ok(Self {
            id: config.id,
            run: config.run,
            election_ticks: config.election_ticks,
            clock: config.clock,
            raft,
            mending: Mending::new(env.replace_after, config.release),
            env,
            rng,
            inbox: VecDeque::new(),
            is_run_scheduled: false,
            busy_until: config.now_us,
            wanted_sync: None,
            proposals: BTreeMap::new(),
            reads: BTreeMap::new(),
            puts: BTreeMap::new(),
            snapshot_views: BTreeMap::new(),
            last_token: CallToken(1),
            placed_cluster: None,
            removed_nodes: BTreeSet::new(),
            leases: Leases::default(),
            supervisions: BTreeSet::new(),
            uptime: Duration::ZERO,
            ticks: 0,
            output: Vec::new(),
            early_outputs: 0,
        })
    }

    pub(crate) fn push(&mut self, inbound: Inbound) {
        self.inbox.push_back(inbound);
    }

    fn new_token(&mut self) -> CallToken {
        self.last_token = self.last_token.next();
        self.last_token
    }

    fn reply(&mut self, call: CallId, result: RequestResult<Answer>) {
        self.output.push(Outbound::Reply { call, result });
    }

    fn send(&mut self, to: NodeId, packet: Packet) {
        self.output.push(Outbound::Packet { to, packet });
    }

    fn report_violation(&self, reason: String) {
        self.env.checker.borrow_mut().report_violation(reason);
    }

    /// Handles the whole inbox, and lets the core write and act.
    pub(crate) fn process_inbox(&mut self, now_us: u64) -> Result<(), MultiRaftError> {
        self.early_outputs = 0;
        self.uptime = Duration::from_micros(now_us);
        self.raft.set_uptime(self.uptime);
        let now_ms = self.clock.wall_ms(now_us);
        bugs::set_clock(now_ms);
        self.raft.disk_mut().spent_us = 0;
        while let Some(inbound) = self.inbox.pop_front() {
            self.handle_inbound(now_ms, inbound)?;
        }
        // These outputs leave even if the write below kills the node.
        self.raft.prepare_batch();
        self.execute_actions(now_ms)?;
        self.early_outputs = self.output.len();
        self.raft.process_ready()?;
        self.execute_actions(now_ms)?;
        let changed_groups = std::mem::take(&mut self.raft.disk_mut().changed_groups);
        let mut checker = self.env.checker.borrow_mut();
        checker.check_bodies(self.id, self.raft.disk(), changed_groups.into_iter());
        drop(checker);
        self.order_placements(now_ms)?;
        self.busy_until = now_us + self.raft.disk().spent_us + PROCESSING_US;
        Ok(())
    }

    fn handle_inbound(&mut self, now_ms: u64, inbound: Inbound) -> Result<(), MultiRaftError> {
        match inbound {
            Inbound::Tick => {
                self.ticks += 1;
                if self.ticks.is_multiple_of(TICKS_PER_PLACEMENT) {
                    self.placed_cluster = None;
                }
                if self.ticks.is_multiple_of(TICKS_PER_SUPERVISION) {
                    self.start_supervision(now_ms)?;
                }
                if self.ticks.is_multiple_of(TICKS_PER_SURVEY) {
                    self.advance_mending(now_ms)?;
                }
                let has_room = !self.raft.disk().is_full;
                self.raft.handle(now_ms, Input::Room(has_room))?;
                self.raft.handle(now_ms, Input::Tick)
            }
            Inbound::Packet { from, .. } if self.removed_nodes.contains(&from) => Ok(()),
            Inbound::Packet { from, packet } => self.handle_packet(now_ms, from, packet),
            Inbound::Request { call, request } => self.handle_request(now_ms, call, request),
            Inbound::FetchTimeout(fetch) => self.raft.handle(now_ms, Input::FetchFailed { fetch }),
            Inbound::SyncEnded(batch) => {
                self.raft.disk_mut().finish_sync();
                if let Some(next) = self.wanted_sync.take().filter(|wanted| *wanted > batch) {
                    self.request_sync(next);
                }
                self.raft.handle(now_ms, Input::Synced(batch))
            }
            Inbound::TransferLeadership { group, to } => {
                let order = Input::Order(Order::Transfer { group, to });
                self.raft.handle(now_ms, order)
            }
            Inbound::Scrub => {
                self.scrub();
                Ok(())
            }
        }
    }

    fn request_sync(&mut self, batch: BatchNo) {
        if self.wanted_sync.replace(batch).is_none() {
            self.raft.disk_mut().begin_sync();
            let duration_us = self.raft.disk().sync_us;
            self.output.push(Outbound::SyncTimer { batch, duration_us });
        }
    }

    fn execute_actions(&mut self, now_ms: u64) -> Result<(), MultiRaftError> {
        while let Some(action) = self.raft.poll_action() {
            self.execute_action(now_ms, action)?;
        }
        Ok(())
    }

    fn execute_action(&mut self, now_ms: u64, action: Action) -> Result<(), MultiRaftError> {
        match action {
            Action::Send { to, envelopes } => self.send_envelopes(to, envelopes),
            Action::Sync(batch) => self.request_sync(batch),
            Action::Answer { token, result } => self.finish_proposal(now_ms, token, result)?,
            Action::ReadReady { token, result } if self.supervisions.remove(&token) => {
                if result.is_ok() {
                    self.supervise_hosts(now_ms)?;
                }
            }
            Action::ReadReady { token, result } if self.mending.waits_for_read(token) => {
                self.open_survey(result.is_ok());
            }
            Action::ReadReady { token, result } => self.finish_read(token, result),
            Action::FetchBodies(BodyFetch {
                fetch,
                source,
                group,
                up_to,
                names,
            }) => {
                let packet = Packet::FetchBodies {
                    fetch: self.tag_fetch_with_run(fetch),
                    group,
                    up_to,
                    names,
                };
                self.send(source, packet);
                self.output.push(Outbound::FetchTimer(fetch));
            }
            Action::FetchPage {
                fetch,
                source,
                request,
            } => {
                let packet = Packet::FetchPage {
                    fetch: self.tag_fetch_with_run(fetch),
                    request,
                };
                self.send(source, packet);
                self.output.push(Outbound::FetchTimer(fetch));
            }
            Action::HandOver {
                fetch, to, group, ..
            } => {
                let packet = Packet::HandOver {
                    fetch: self.tag_fetch_with_run(fetch),
                    group,
                    names: self.list_whole_bodies(group),
                };
                self.send(to, packet);
                self.output.push(Outbound::FetchTimer(fetch));
            }
            Action::Changed { group } => {
                if let Some(status) = self.raft.status(group).filter(|s| s.leads) {
                    let mut checker = self.env.checker.borrow_mut();
                    checker.check_leader(self.id, group, status.term);
                }
            }
        }
        Ok(())
    }

    fn tag_fetch_with_run(&self, id: FetchId) -> ProcessFetch {
        let run = self.run;
        ProcessFetch { run, id }
    }

    fn send_envelopes(&mut self, to: NodeId, envelopes: Vec<Envelope>) {
        let mut encoded = Vec::with_capacity(envelopes.len());
        for envelope in envelopes {
            if let tidepool_store_raft::Body::Raft(message) = &envelope.body {
                let mut checker = self.env.checker.borrow_mut();
                checker.check_message(self.id, GroupId(envelope.group), message);
            }
            let bytes = envelope.encode();
            debug_assert!(bytes.len() <= MAX_ENVELOPE);
            encoded.push(bytes);
        }
        self.send(to, Packet::Envelopes(encoded));
    }

    /// Tells the core which members each group should have, if the applied list of nodes changed.
    fn order_placements(&mut self, now_ms: u64) -> Result<(), MultiRaftError> {
        let Some(meta) = self.raft.disk().replica(GroupId::META) else {
            return Ok(());
        };
        let row = meta.rows.get(&keys::cluster());
        if row.is_none() || self.placed_cluster.as_ref() == row {
            return Ok(());
        }
        self.placed_cluster = row.cloned();
        let Some(Ok(cluster)) = row.map(|r| ClusterState::decode(r)) else {
            return Ok(());
        };
        let is_removed = |state: NodeState| state == NodeState::Removed;
        let removed = cluster.nodes.iter().filter(|n| is_removed(n.state));
        self.removed_nodes = removed.map(|n| n.id).collect();
        for (group, voters) in cluster.layout.iter().flat_map(Layout::list_founders) {
            let voters = voters.to_vec();
            let order = Order::Found { group, voters };
            self.raft.handle(now_ms, Input::Order(order))?;
        }
        for (group, target) in (0..).map(GroupId).zip(placement::targets(&cluster)) {
            let order = Order::Target(Target {
                group,
                voters: target.voters,
                learners: target.learners,
            });
            self.raft.handle(now_ms, Input::Order(order))?;
        }
        Ok(())
    }
}
