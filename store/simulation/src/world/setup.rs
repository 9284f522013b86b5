//! The start of a world: nodes with a new cluster on their disks, and clients.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use tidepool_proto::cluster::NodeState;
use tidepool_proto::{GroupId, NodeId};
use tidepool_store_raft::{Disk, DiskOp, INITIAL_LOG_POSITION, LogBounds, bootstrap};
use tidepool_store_state_machine::{ClusterState, NodeRecord, ShardMap, Write, keys, placement};

use super::cluster::Cluster;
use super::machine::Machine;
use super::queue::{Event, EventQueue};
use super::trace::TraceHash;
use super::{Config, World};
use crate::checker::Checker;
use crate::client::{self, ClientEnv, ClientTasks, Role, SimClient, Task};
use crate::content::Content;
use crate::disk::{Replica, SimDisk};
use crate::faults::FaultPlan;
use crate::network::Network;
use crate::node::{Clock, NodeEnv};
use crate::rng::Rng;

// Each part of a world draws from its own stream of the seed's random numbers.
const WORLD_STREAM: u64 = 1;
const CONTENT_STREAM: u64 = 2;
const FAULT_STREAM: u64 = 3;
const NETWORK_STREAM: u64 = 4;
const GROWTH_STREAM: u64 = 40;
const CLIENT_STREAM_BASE: u64 = 100;

/// The share of the seeds whose cluster grows and splits its shards.
const GROWING_PERCENT: u64 = 25;

const LEAF_CHUNKS: usize = 24;
const TREE_CHUNKS: usize = 12;
/// The first id of the clients that only a growing cluster has.
const GROWER_ID: u32 = 100;

impl World {
    /// Creates a cluster and its clients.
    pub fn new(mut config: Config) -> Self {
        let seed = config.seed;
        if grows(seed) {
            // More nodes need more events, or the faults would end before the split.
            config.steps = config.steps.saturating_mul(2);
        }
        let mut rng = Rng::new(seed, WORLD_STREAM);
        let Some(shards) = ShardMap::new(rng.between(1, 3) as u32) else {
            unreachable!("one to three shards are valid")
        };
        let content = Rc::new(Content::new(
            &mut Rng::new(seed, CONTENT_STREAM),
            LEAF_CHUNKS,
            TREE_CHUNKS,
        ));
        let cluster = new_cluster(config.nodes, shards, &mut rng);
        let cluster_row = Write::Put {
            key: keys::cluster(),
            value: cluster.encode(),
        };
        let mut meta = Replica::default();
        meta.apply_write(&cluster_row);
        let checker = Checker::new(content.clone(), shards, meta, INITIAL_LOG_POSITION.index);
        let node_env = NodeEnv {
            content,
            checker: Rc::new(RefCell::new(checker)),
            // Short logs, so that members fall behind them and need raft snapshots.
            log_bounds: LogBounds {
                keep: rng.between(2, 40),
                compact_at: rng.between(30, 160) as usize,
            },
            replace_after: (config.mends).then(|| Duration::from_millis(rng.between(1000, 5000))),
        };
        let client_env = Rc::new(ClientEnv::new(
            node_env.checker.clone(),
            node_env.content.clone(),
            shards,
            cluster.nodes.iter().map(|n| n.id).collect(),
        ));
        let mut world = Self {
            rng,
            now_us: 0,
            queue: EventQueue::default(),
            cluster: Cluster {
                machines: BTreeMap::new(),
                node_env,
            },
            network: Network::new(Rng::new(seed, NETWORK_STREAM)),
            client_env,
            clients: ClientTasks::default(),
            faults: FaultPlan::new(&mut Rng::new(seed, FAULT_STREAM), config.mends),
            steps: 0,
            trace_hash: TraceHash::new(seed),
            config,
        };
        for node in &cluster.nodes {
            let mut disk = world.new_disk(node.id);
            if format_disk(&mut disk, node.id, &cluster, &cluster_row, shards).is_err() {
                world.report_violation("a new disk refuses to be written".into());
            }
            world.add_machine(node.id, disk);
        }
        world.add_clients();
        world.schedule_in(500_000, Event::Inspect);
        world.schedule_in(1_500_000, Event::InjectFault);
        world
    }

    fn new_disk(&mut self, id: NodeId) -> SimDisk {
        let rng = Rng::new(self.rng.word(), id.0);
        let mut disk = SimDisk::new(id, self.cluster.node_env.checker.clone(), rng);
        disk.sync_us = self.rng.between(100, 3000);
        disk
    }

    /// Adds a machine with an empty disk and starts it, unless the world has it already.
    pub(super) fn join_node(&mut self, id: NodeId) {
        if !self.cluster.machines.contains_key(&id) {
            self.trace(|| format!("node {id} joins"));
            let disk = self.new_disk(id);
            self.add_machine(id, disk);
        }
    }

    fn add_machine(&mut self, id: NodeId, disk: SimDisk) {
        let clock = Clock {
            rate_ppm: match self.faults.has_clock_drift && self.rng.chance(40) {
                true => self.rng.between(600_000, 1_600_000),
                false => self.rng.between(970_000, 1_030_000),
            },
            offset_ms: self.rng.between(0, 2000) as i64 - 1000,
        };
        self.cluster.machines.insert(id, Machine::new(disk, clock));
        self.start_node(id);
    }

    pub(super) fn add_clients(&mut self) {
        let mut roles: Vec<Role> = Vec::new();
        roles.extend((0..self.rng.between(2, 4)).map(|_| client::host as Role));
        roles.extend([
            client::reader,
            client::reader,
            client::remover,
            client::expirer,
        ]);
        roles.extend((0..self.rng.between(1, 2)).map(|_| client::collector as Role));
        roles.extend((0..3).map(|_| client::fleet_host as Role));
        let duties = client::Duties {
            changes_membership: self.faults.changes_membership,
            removes_lost_nodes: !self.config.mends,
        };
        let mut ids = 1..;
        let mut new_client = || {
            let id = ids.next().unwrap_or_default();
            // The clients of a refounded cluster must not repeat the ids of the first ones.
            let stream = CLIENT_STREAM_BASE + u64::from(id) + (self.steps << 16);
            let rng = Rng::new(self.config.seed, stream);
            SimClient::new(id, self.client_env.clone(), rng)
        };
        let tasks = roles.into_iter().map(|role| {
            let client = new_client();
            (client.id, role(client))
        });
        let mut tasks: Vec<(u32, Task)> = tasks.collect();
        let admin = new_client();
        let admin_id = admin.id;
        tasks.push((admin_id, client::admin(admin, duties)));
        // Only in some worlds, so that the others keep their long histories.
        if self.config.seed % 4 == 3 {
            for role in [client::retainer, client::retainer, client::labeller] {
                let client = new_client();
                tasks.push((client.id, role(client)));
            }
        }
        for (id, task) in tasks {
            self.clients.add(id, task, id == admin_id);
        }
        if grows(self.config.seed) {
            self.clients
                .add(GROWER_ID, client::grower(self.new_client(GROWER_ID)), false);
            // Two, because an old leader may go on beside the new one.
            for id in [GROWER_ID + 1, GROWER_ID + 2] {
                self.clients
                    .add(id, client::splitter(self.new_client(id)), true);
            }
        }
    }

    fn new_client(&self, id: u32) -> SimClient {
        let stream = CLIENT_STREAM_BASE + u64::from(id) + (self.steps << 16);
        let rng = Rng::new(self.config.seed, stream);
        SimClient::new(id, self.client_env.clone(), rng)
    }
}

pub(super) fn grows(seed: u64) -> bool {
    Rng::new(seed, GROWTH_STREAM).chance(GROWING_PERCENT)
}

fn new_cluster(nodes: u64, shards: ShardMap, rng: &mut Rng) -> ClusterState {
    ClusterState {
        shards: shards.shards(),
        next_node: NodeId(nodes + 1),
        nodes: (1..=nodes)
            .map(|id| new_node(NodeId(id), rng.chance(30)))
            .collect(),
        ..ClusterState::default()
    }
}

fn new_node(id: NodeId, has_zone: bool) -> NodeRecord {
    let zone = match has_zone {
        true => format!("z{}", id.0 % 2),
        false => String::new(),
    };
    NodeRecord {
        id,
        addr: format!("10.0.0.{id}:1"),
        zone,
        state: NodeState::Active,
        key: [id.0 as u8; 32],
    }
}

/// Writes the first state of a cluster to a new disk: the list of nodes, and the node's groups.
fn format_disk(
    disk: &mut SimDisk,
    id: NodeId,
    cluster: &ClusterState,
    cluster_row: &Write,
    shards: ShardMap,
) -> Result<(), tidepool_store_raft::DiskError> {
    let op = DiskOp::State {
        group: GroupId::META,
        write: cluster_row.clone(),
    };
    disk.write(&[op], true)?;
    for group in shards.groups() {
        let target = placement::target(cluster, group);
        if target.voters.contains(&id) {
            disk.write(&bootstrap(group, &target.voters), true)?;
        }
    }
    Ok(())
}
