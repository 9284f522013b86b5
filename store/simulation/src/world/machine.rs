//! [`Machine`]: a disk, a clock, and the process of a node; its start and its crash.

use std::collections::BTreeSet;
use std::time::Duration;

use tidepool_proto::NodeId;
use tidepool_store_raft::TICK_MS;

use super::World;
use super::queue::{Event, ProcessId};
use crate::disk::SimDisk;
use crate::node::{Clock, Node, NodeConfig};
use crate::rng::Rng;

pub(super) enum Process {
    Up(Box<Node>),
    Down(Box<SimDisk>),
    /// The machine is lost for good, with its disk.
    Lost,
}

pub(super) struct Machine {
    pub(super) process: Process,
    pub(super) clock: Clock,
    /// The end of the process's pause, in microseconds of the world's time; 0 for no pause.
    pub(super) paused_until: u64,
    /// The number of starts. A *run* is one life of the process.
    runs: u64,
}

impl Machine {
    /// Creates a machine whose process is down.
    pub(super) fn new(disk: SimDisk, clock: Clock) -> Self {
        Self {
            process: Process::Down(Box::new(disk)),
            clock,
            paused_until: 0,
            runs: 0,
        }
    }

    pub(super) fn node(&self) -> Option<&Node> {
        match &self.process {
            Process::Up(node) => Some(node),
            _ => None,
        }
    }

    pub(super) fn node_mut(&mut self) -> Option<&mut Node> {
        match &mut self.process {
            Process::Up(node) => Some(node),
            _ => None,
        }
    }

    /// Returns the node if its process is still in this run.
    pub(super) fn node_in_run(&mut self, run: u64) -> Option<&mut Node> {
        self.node_mut().filter(|n| n.run == run)
    }

    pub(super) fn disk(&self) -> Option<&SimDisk> {
        match &self.process {
            Process::Up(node) => Some(node.raft.disk()),
            Process::Down(disk) => Some(disk),
            Process::Lost => None,
        }
    }

    pub(super) fn disk_mut(&mut self) -> Option<&mut SimDisk> {
        match &mut self.process {
            Process::Up(node) => Some(node.raft.disk_mut()),
            Process::Down(disk) => Some(disk),
            Process::Lost => None,
        }
    }

    fn crash(&mut self) {
        self.process = match std::mem::replace(&mut self.process, Process::Lost) {
            Process::Up(node) => Process::Down(Box::new(node.raft.into_disk().crash())),
            other => other,
        };
    }
}

impl World {
    /// Starts the process of a machine if it is down.
    pub(super) fn start_node(&mut self, id: NodeId) {
        let election_ticks = self.choose_election_ticks();
        let Some(machine) = self.cluster.machines.get_mut(&id) else {
            return;
        };
        // `Lost` is a placeholder while the disk moves into the new node.
        let disk = match std::mem::replace(&mut machine.process, Process::Lost) {
            Process::Down(disk) => *disk,
            other => {
                machine.process = other;
                return;
            }
        };
        machine.runs += 1;
        machine.paused_until = 0;
        // Unique among all starts of all nodes.
        let run = id.0 * 1_000_000 + machine.runs;
        let config = NodeConfig {
            id,
            run,
            clock: machine.clock,
            election_ticks,
            release: self.faults.release,
            now_us: self.now_us,
        };
        let (checker, now) = (
            &self.cluster.node_env.checker,
            Duration::from_micros(self.now_us),
        );
        (checker.borrow_mut().mending).note_start(id, config.release, now);
        let rng = Rng::new(self.rng.word(), id.0);
        match Node::open(config, disk, self.cluster.node_env.clone(), rng) {
            Ok(mut node) => {
                node.is_run_scheduled = true;
                machine.process = Process::Up(Box::new(node));
                let process = ProcessId { node: id, run };
                self.schedule_in(50, Event::RunNode(process));
                let first_tick = self.rng.below(TICK_MS * 1000);
                self.schedule_in(first_tick, Event::Tick(process));
            }
            Err(e) => self.report_violation(format!("node {id} does not start: {e}")),
        }
    }

    /// Chooses an election time-out that no running node has. Raft's own random time-out would not
    /// depend on the seed.
    fn choose_election_ticks(&mut self) -> usize {
        let nodes = self.cluster.running_nodes();
        let taken: BTreeSet<usize> = nodes.map(|n| n.election_ticks).collect();
        let free: Vec<usize> = (10..20).filter(|t| !taken.contains(t)).collect();
        self.rng.pick(&free).copied().unwrap_or(10)
    }

    /// Kills the process of a machine. The disk decides which unsynced writes survive.
    pub(super) fn crash_node(&mut self, id: NodeId) {
        if let Some(machine) = self.cluster.machines.get_mut(&id) {
            machine.crash();
        }
    }
}
