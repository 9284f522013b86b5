//! Hands events to nodes and clients, and schedules the messages that they send.
//!
//! The world's event loop calls [`World::handle_event`], then [`World::perform_client_effects`].

use tidepool_proto::NodeId;
use tidepool_store_raft::{DiskError, MultiRaftError, TICK_MS};

use super::World;
use super::machine::Process;
use super::queue::{Event, ProcessId};
use super::trace::describe_packet;
use crate::client::Effect;
use crate::messages::{Answer, CallId, RequestError, RequestResult};
use crate::node::{Inbound, Outbound};

const INSPECTION_INTERVAL_US: u64 = 400_000;
const FETCH_TIMEOUT_US: u64 = 1_500_000;

impl World {
    pub(super) fn handle_event(&mut self, event: Event) {
        match event {
            Event::Tick(process) => self.tick(process),
            Event::RunNode(process) => self.run_node(process),
            Event::Packet { from, to, packet } => {
                self.trace(|| format!("{from} -> {to} {}", describe_packet(&packet)));
                self.deliver(to, Inbound::Packet { from, packet });
            }
            Event::Request { to, call, request } => {
                self.trace(|| format!("client {} asks {to}: {request:.200?}", call.client));
                self.deliver(to, Inbound::Request { call, request });
            }
            Event::Reply { call, result } => self.deliver_reply(call, result),
            Event::FetchTimeout { process, fetch } => {
                self.deliver_to_process(process, Inbound::FetchTimeout(fetch));
            }
            Event::ToSelf { process, inbound } => self.deliver_to_process(process, inbound),
            Event::Restart(node) => {
                self.trace(|| format!("node {node} starts"));
                self.start_node(node);
            }
            Event::InjectFault => self.inject_fault(),
            Event::EndFault(fault) => self.end_fault(fault),
            Event::Inspect => {
                self.inspect();
                self.schedule_in(INSPECTION_INTERVAL_US, Event::Inspect);
            }
        }
    }

    fn tick(&mut self, process: ProcessId) {
        let Some(machine) = self.cluster.machines.get_mut(&process.node) else {
            return;
        };
        let rate_ppm = machine.clock.rate_ppm;
        let is_paused = machine.paused_until > self.now_us;
        let Some(node) = machine.node_in_run(process.run) else {
            return;
        };
        if !is_paused {
            node.push(Inbound::Tick);
            self.schedule_run(process.node);
        }
        let period_us = TICK_MS * 1000 * 1_000_000 / rate_ppm;
        self.schedule_in(period_us, Event::Tick(process));
    }

    fn deliver(&mut self, to: NodeId, inbound: Inbound) {
        let node = self.cluster.node_mut(to);
        if let Some(node) = node {
            node.push(inbound);
            self.schedule_run(to);
        }
    }

    /// Delivers an input, unless the process has ended or restarted meanwhile.
    fn deliver_to_process(&mut self, process: ProcessId, inbound: Inbound) {
        let node = self.cluster.node_mut(process.node);
        if node.is_some_and(|n| n.run == process.run) {
            self.deliver(process.node, inbound);
        }
    }

    fn deliver_reply(&mut self, call: CallId, result: RequestResult<Answer>) {
        let client = call.client;
        // Duplicates and replies after the time-out are dropped.
        if self.clients.close_call(call) {
            self.trace(|| format!("client {client} hears {result:.200?}"));
            let mut replies = self.client_env.replies.borrow_mut();
            replies.insert(call.number, result);
            drop(replies);
            self.clients.poll(client);
        }
    }

    /// Schedules the processing of a node's inbox, unless it is scheduled already.
    fn schedule_run(&mut self, id: NodeId) {
        let delay = self.rng.below(400);
        let Some(machine) = self.cluster.machines.get_mut(&id) else {
            return;
        };
        let paused_until = machine.paused_until;
        let Some(node) = machine.node_mut().filter(|n| !n.is_run_scheduled) else {
            return;
        };
        node.is_run_scheduled = true;
        let process = ProcessId {
            node: id,
            run: node.run,
        };
        let at = (self.now_us + delay).max(node.busy_until).max(paused_until);
        self.queue.push(at, Event::RunNode(process));
    }

    fn run_node(&mut self, process: ProcessId) {
        let now = self.now_us;
        let Some(machine) = self.cluster.machines.get_mut(&process.node) else {
            return;
        };
        let (clock, paused_until) = (machine.clock, machine.paused_until);
        let Some(node) = machine.node_in_run(process.run) else {
            return;
        };
        if paused_until > now {
            return self.queue.push(paused_until, Event::RunNode(process));
        }
        node.is_run_scheduled = false;
        node.clock = clock;
        let result = node.process_inbox(now);
        let busy_until = node.busy_until;
        let mut early = std::mem::take(&mut node.output);
        let late = early.split_off(node.early_outputs);
        self.send_output(process, now, early);
        match result {
            Ok(()) => self.send_output(process, busy_until, late),
            // A node that cannot write dies before it sends the rest.
            Err(e) => self.stop_failed_node(process.node, &e),
        }
    }

    /// Crashes a node that returned an error, and restarts it later. Only a failed disk is allowed
    /// to stop a node.
    fn stop_failed_node(&mut self, id: NodeId, error: &MultiRaftError) {
        if !matches!(error, MultiRaftError::Disk(DiskError::Failed(_))) {
            self.report_violation(format!("node {id} stops: {error}"));
        }
        self.trace(|| format!("node {id} dies of {error}"));
        self.crash_node(id);
        let downtime = self.rng.between(50_000, 3_000_000);
        self.schedule_in(downtime, Event::Restart(id));
    }

    /// Sends the output of a node at a given time.
    fn send_output(&mut self, process: ProcessId, at: u64, output: Vec<Outbound>) {
        let from = process.node;
        for outbound in output {
            match outbound {
                Outbound::Packet { to, packet } => {
                    for (arrival, packet) in self.network.plan_delivery(at, (from, to), packet) {
                        let event = Event::Packet { from, to, packet };
                        self.queue.push(arrival, event);
                    }
                }
                Outbound::Reply { call, result } => {
                    for delay in self.network.draw_delays() {
                        let result = result.clone();
                        self.queue.push(at + delay, Event::Reply { call, result });
                    }
                }
                Outbound::FetchTimer(fetch) => {
                    let event = Event::FetchTimeout { process, fetch };
                    self.queue.push(at + FETCH_TIMEOUT_US, event);
                }
                Outbound::SyncTimer { batch, duration_us } => {
                    let inbound = Inbound::SyncEnded(batch);
                    self.queue
                        .push(at + duration_us, Event::ToSelf { process, inbound });
                }
                Outbound::ToSelf(inbound) => {
                    self.queue.push(at + 10, Event::ToSelf { process, inbound });
                }
            }
        }
    }

    /// Performs the effects that clients asked for since the last event.
    pub(super) fn perform_client_effects(&mut self) {
        let effects = std::mem::take(&mut *self.client_env.effects.borrow_mut());
        for effect in effects {
            match effect {
                Effect::Call {
                    call,
                    to,
                    request,
                    timeout_us,
                } => {
                    self.clients.open_call(call);
                    for delay in self.network.draw_delays() {
                        let request = request.clone();
                        self.schedule_in(delay, Event::Request { to, call, request });
                    }
                    self.schedule_timeout(call, timeout_us);
                }
                Effect::Sleep { call, us } => {
                    self.clients.open_call(call);
                    self.schedule_timeout(call, us);
                }
                Effect::StartNode(id) => self.join_node(id),
                Effect::StopNode(id) => {
                    self.trace(|| format!("node {id} is taken away"));
                    if let Some(machine) = self.cluster.machines.get_mut(&id) {
                        machine.process = Process::Lost;
                    }
                }
            }
        }
    }

    fn schedule_timeout(&mut self, call: CallId, delay_us: u64) {
        let result = Err(RequestError::Timeout);
        self.schedule_in(delay_us, Event::Reply { call, result });
    }
}
