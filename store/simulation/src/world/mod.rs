//! [`World`]: nodes, clients, a network and time, driven by one queue of events from one seed.
//!
//! [`crate::runner::run_seed`] creates one world for each seed. A world never reads the system
//! clock, and draws every random number from its seed. It iterates over collections only in a
//! deterministic order. A seed therefore always leads to the same history, and the trace hash
//! identifies it.
//!
//! - `setup`: creates the cluster and its clients
//! - `delivery`: hands events to nodes and clients, and schedules what they send
//! - `fault_injection`: applies and ends faults
//! - `refounding`: the loss of the majority, and the cluster that a survivor founds
//! - `convergence`: the end of a seed, in which all replicas must become equal
//! - `cluster`: all machines, and the checks that look at several of them
//! - `machine`: a node's disk, clock and process
//! - `queue`: events in the order of time
//! - `trace`: the hash and the text of a history

mod cluster;
mod convergence;
mod delivery;
mod fault_injection;
mod machine;
mod queue;
mod refounding;
mod setup;
mod trace;

use std::collections::BTreeMap;
use std::rc::Rc;

use crate::checker::Stats;
use crate::client::{ClientEnv, ClientTasks};
use crate::faults::FaultPlan;
use crate::network::Network;
use crate::rng::Rng;
use cluster::Cluster;
use queue::{Event, EventQueue};
use trace::{TraceHash, hash_packet};

/// The parameters of a world.
#[derive(Debug, Clone)]
pub struct Config {
    pub seed: u64,
    /// The number of nodes at the start.
    pub nodes: u64,
    /// The number of events before all faults end and the cluster must converge. A cluster that
    /// grows gets twice as many.
    pub steps: u64,
    /// The store replaces dead nodes by itself, and its operator only adds new ones.
    pub mends: bool,
    /// Print messages, faults, and the start and end of nodes.
    pub trace: bool,
}

/// The result of a seed.
#[derive(Debug, Clone)]
pub struct Outcome {
    pub seed: u64,
    /// All processed events, including those during convergence.
    pub steps: u64,
    /// Simulated milliseconds.
    pub time_ms: u64,
    pub violation: Option<String>,
    pub trace_hash: u64,
    pub stats: Stats,
    /// The number of injected faults, by name.
    pub faults: BTreeMap<&'static str, u64>,
    /// Operations that clients finished successfully.
    pub finished_operations: u64,
}

/// A simulated cluster with its clients.
pub struct World {
    config: Config,
    rng: Rng,
    now_us: u64,
    queue: EventQueue,
    cluster: Cluster,
    network: Network,
    client_env: Rc<ClientEnv>,
    clients: ClientTasks,
    faults: FaultPlan,
    steps: u64,
    trace_hash: TraceHash,
}

impl World {
    /// Runs with faults for [`Config::steps`] events, then checks convergence. Stops at the first
    /// violation.
    pub fn run(mut self) -> Outcome {
        while self.steps < self.config.steps && !self.has_violation() {
            self.process_next_event();
        }
        if self.has_disaster() && !self.has_violation() {
            self.lose_majority();
            while self.steps < self.config.steps * 4 / 3 && !self.has_violation() {
                self.process_next_event();
            }
        }
        if !self.has_violation() {
            self.converge();
        }
        let checker = self.cluster.node_env.checker.borrow();
        Outcome {
            seed: self.config.seed,
            steps: self.steps,
            time_ms: self.now_us / 1000,
            violation: checker.violation.clone(),
            trace_hash: self.trace_hash.finish(checker.fingerprint()),
            stats: checker.stats,
            faults: self.faults.counts.clone(),
            finished_operations: self.finished_operations(),
        }
    }

    /// Processes the next event and the client effects that it causes.
    fn process_next_event(&mut self) {
        let Some((at_us, event)) = self.queue.pop() else {
            unreachable!("the event queue is empty, but Event::Inspect always reschedules itself")
        };
        self.set_time(at_us);
        self.steps += 1;
        self.record_event(&event);
        self.handle_event(event);
        self.perform_client_effects();
    }

    fn set_time(&mut self, now_us: u64) {
        self.now_us = now_us;
        self.client_env.now_us.set(now_us);
    }

    fn schedule_in(&mut self, delay_us: u64, event: Event) {
        self.queue.push(self.now_us + delay_us, event);
    }

    /// Adds an event to the trace hash: the number of its kind, and two values that identify it.
    fn record_event(&mut self, event: &Event) {
        let (kind, a, b) = match event {
            Event::Tick(process) => (1, process.node.0, process.run),
            Event::Packet { from, to, packet } => (2, from.0 << 32 | to.0, hash_packet(packet)),
            Event::Request { to, call, .. } => {
                (3, to.0 << 32 | u64::from(call.client), call.number)
            }
            Event::Reply { call, result } => {
                let outcome = call.number << 1 | u64::from(result.is_ok());
                (4, u64::from(call.client), outcome)
            }
            Event::FetchTimeout { process, fetch } => (5, process.node.0, fetch.0),
            Event::ToSelf { process, .. } => (6, process.node.0, process.run),
            Event::Restart(node) => (7, node.0, 0),
            Event::InjectFault => (8, 0, 0),
            Event::EndFault(fault) => (9, *fault, 0),
            Event::Inspect => (10, self.cluster.node_env.checker.borrow().fingerprint(), 0),
            Event::RunNode(process) => (11, process.node.0, process.run),
        };
        self.trace_hash.add(self.now_us, kind, a, b);
    }

    /// Checks that no chunk is lost, and tells the clients which nodes and members there are.
    fn inspect(&self) {
        let mut directory = self.client_env.directory.borrow_mut();
        directory.nodes = self.cluster.list_nodes();
        directory.members = self.cluster.list_members();
        directory.shard_holders = self.cluster.list_shard_holders();
        if let Some(name) = self.cluster.find_lost_chunk() {
            let copies = self.cluster.describe_copies(&name);
            self.report_violation(format!("no node has chunk {name} whole any more: {copies}"));
        }
    }

    /// Prints a line if the trace is on.
    fn trace(&self, text: impl FnOnce() -> String) {
        if self.config.trace {
            let (steps, now_ms) = (self.steps, self.now_us as f64 / 1000.0);
            println!("{steps:>8} {now_ms:>10.3}ms {}", text());
        }
    }

    /// Records a violation, which ends the run. Only the first one is kept.
    fn report_violation(&self, reason: String) {
        self.cluster
            .node_env
            .checker
            .borrow_mut()
            .report_violation(reason);
    }

    fn has_violation(&self) -> bool {
        self.cluster.node_env.checker.borrow().violation.is_some()
    }

    fn finished_operations(&self) -> u64 {
        self.client_env.directory.borrow().finished_operations
    }
}
