//! Applies faults to the world and ends them. Limits: `docs/design/31-simulated-faults.md`.

use tidepool_proto::{ChunkName, GroupId, NodeId};

use super::World;
use super::machine::{Machine, Process};
use super::queue::Event;
use super::setup::grows;
use crate::disk::SimDisk;
use crate::faults::{Fault, LastingFault};
use crate::network::Link;
use crate::node::{Inbound, Node};

/// The longest duration of a sync on a healthy disk.
const HEALTHY_SYNC_US: u64 = 3000;

impl World {
    /// Applies a random fault to a random running node, and schedules the next one.
    pub(super) fn inject_fault(&mut self) {
        if self.client_env.is_ending.get() {
            return;
        }
        let delay_us = self.rng.between(100, self.faults.max_interval_ms) * 1000;
        self.schedule_in(delay_us, Event::InjectFault);
        if self.faults.selected.contains(&Fault::BitRot) {
            self.damage_behind_leavers();
        }
        let Some(fault) = self.rng.pick(&self.faults.selected).copied() else {
            return;
        };
        let running: Vec<NodeId> = self.cluster.running_nodes().map(|n| n.id).collect();
        let Some(node) = self.rng.pick(&running).copied() else {
            return;
        };
        if !self.apply_fault(fault, node, &running) {
            return;
        }
        let name = fault.name();
        self.trace(|| format!("fault: {name} {node}"));
        *self.faults.counts.entry(name).or_default() += 1;
        if self.rng.chance(20) {
            self.scrub_node(node);
        }
    }

    /// Returns false if the fault model forbids the fault now.
    fn apply_fault(&mut self, fault: Fault, node: NodeId, running: &[NodeId]) -> bool {
        match fault {
            Fault::Crash => self.crash_for(node, 6_000_000),
            Fault::CrashAll => running.iter().for_each(|id| self.crash_for(*id, 2_000_000)),
            Fault::TornWrite => {
                let writes = self.rng.below(6) as u32;
                self.change_disk(node, |disk| disk.writes_until_failure = Some(writes));
            }
            Fault::Partition => self.partition(running),
            Fault::OneWayPartition => self.partition_one_way(node, running),
            Fault::IsolatedLeader => self.isolate_leader(node, running),
            Fault::PacketLoss => {
                let percent = self.rng.between(5, 40);
                self.network.begin_loss(percent);
                self.begin_lasting(LastingFault::PacketLoss { percent });
            }
            Fault::FullDisk => {
                self.change_disk(node, |disk| disk.is_full = true);
                self.begin_lasting(LastingFault::FullDisk { node });
            }
            Fault::SlowDisk => self.slow_disk_down(node),
            Fault::BitRot => self.damage_random_body(node),
            Fault::ClockJump => {
                let jump_ms = self.rng.between(0, 240_000) as i64 - 120_000;
                if let Some(machine) = self.cluster.machines.get_mut(&node) {
                    machine.clock.offset_ms += jump_ms;
                }
            }
            Fault::Pause => {
                let until = self.now_us + self.rng.between(100_000, 6_000_000);
                if let Some(machine) = self.cluster.machines.get_mut(&node) {
                    machine.paused_until = until;
                }
            }
            Fault::LeaderTransfer => self.transfer_leader(running),
            Fault::NodeLoss => return self.lose_node(node),
            Fault::Absence => return self.begin_absence(node, running),
            Fault::Upgrade => self.advance_upgrade(),
        }
        true
    }

    fn lose_node(&mut self, node: NodeId) -> bool {
        // A split does not wait for dead nodes here, and a new shard with two could not start.
        let most = if self.config.mends && !grows(self.config.seed) {
            2
        } else {
            1
        };
        let lost = self.client_env.directory.borrow().lost_nodes.len();
        if lost >= most || !self.cluster.can_lose(node) {
            return false;
        }
        if let Some(machine) = self.cluster.machines.get_mut(&node) {
            machine.process = Process::Lost;
        }
        self.client_env.directory.borrow_mut().lost_nodes.push(node);
        true
    }

    fn begin_absence(&mut self, node: NodeId, running: &[NodeId]) -> bool {
        if self.now_us < self.faults.absence_end_us {
            return false;
        }
        let duration_us = self.rng.between(2_000_000, 15_000_000);
        self.faults.absence_end_us = self.now_us + duration_us;
        if self.rng.chance(50) {
            self.crash_node(node);
            self.schedule_in(duration_us, Event::Restart(node));
        } else {
            let links = list_links_of(node, running);
            self.network.block(&links);
            let number = self.faults.begin(LastingFault::BlockedLinks(links));
            self.schedule_in(duration_us, Event::EndFault(number));
        }
        true
    }

    /// Restarts some nodes of an older release. If there is none, a new release comes out.
    fn advance_upgrade(&mut self) {
        if self.list_outdated_nodes().is_empty() {
            self.faults.release += 1;
        }
        for node in self.list_outdated_nodes() {
            if self.rng.chance(60) {
                self.crash_for(node, 2_000_000);
            }
        }
    }

    fn list_outdated_nodes(&self) -> Vec<NodeId> {
        let nodes = self.cluster.running_nodes();
        let outdated = nodes.filter(|node| node.release() < self.faults.release);
        outdated.map(|node| node.id).collect()
    }

    fn change_disk(&mut self, node: NodeId, change: impl FnOnce(&mut SimDisk)) {
        if let Some(disk) = self.cluster.disk_mut(node) {
            change(disk);
        }
    }

    fn crash_for(&mut self, node: NodeId, max_downtime_us: u64) {
        self.crash_node(node);
        let downtime_us = self.rng.between(20_000, max_downtime_us);
        self.schedule_in(downtime_us, Event::Restart(node));
    }

    /// Splits the running nodes into two random sides.
    fn partition(&mut self, running: &[NodeId]) {
        let sides: Vec<bool> = running.iter().map(|_| self.rng.chance(50)).collect();
        let mut links = Vec::new();
        for (from, side) in running.iter().zip(&sides) {
            for (to, other_side) in running.iter().zip(&sides) {
                if side != other_side {
                    links.push((*from, *to));
                }
            }
        }
        self.block_links(links);
    }

    /// Blocks one direction between a node and another one, or all others.
    fn partition_one_way(&mut self, node: NodeId, running: &[NodeId]) {
        let peer = self.rng.pick(running).copied();
        let from_all = self.rng.chance(40);
        let is_outward = self.rng.chance(50);
        let others = running.iter().copied();
        let others = others.filter(|o| *o != node && (from_all || Some(*o) == peer));
        let links = others.map(|o| if is_outward { (node, o) } else { (o, node) });
        self.block_links(links.collect());
    }

    /// Isolates the leader of a random group, or `node` if there is none.
    fn isolate_leader(&mut self, node: NodeId, running: &[NodeId]) {
        let group = self.random_group();
        let leads = |n: &&Node| n.raft.status(group).is_some_and(|s| s.leads);
        let leader = self.cluster.running_nodes().find(leads);
        let leader = leader.map_or(node, |n| n.id);
        self.block_links(list_links_of(leader, running));
    }

    fn slow_disk_down(&mut self, node: NodeId) {
        let slow_us = self.rng.between(20_000, 400_000);
        if let Some(disk) = self.cluster.disk_mut(node) {
            // The disk may be slow already. The end of this fault must not restore that speed.
            let sync_us_before = disk.sync_us.min(HEALTHY_SYNC_US);
            disk.sync_us = slow_us;
            self.begin_lasting(LastingFault::SlowDisk {
                node,
                sync_us_before,
            });
        }
    }

    /// Asks every running node to hand the leadership of a random group to another member.
    fn transfer_leader(&mut self, running: &[NodeId]) {
        let group = self.random_group();
        for id in running {
            if let Some(node) = self.cluster.node_mut(*id) {
                let directory = self.client_env.directory.borrow();
                let members = directory.members.get(&group).into_iter().flatten();
                let others: Vec<NodeId> = members.copied().filter(|m| m != id).collect();
                let to = self.rng.pick(&others).copied().unwrap_or(*id);
                node.push(Inbound::TransferLeadership { group, to });
            }
        }
    }

    fn random_group(&mut self) -> GroupId {
        let shards = self.cluster.shard_map().shard_groups().len() as u64;
        // Group 0 is the meta group; the shards count from 1.
        GroupId(self.rng.below(shards + 1) as u32)
    }

    pub(super) fn scrub_node(&mut self, id: NodeId) {
        if let Some(node) = self.cluster.node_mut(id) {
            node.push(Inbound::Scrub);
        }
    }

    fn block_links(&mut self, links: Vec<Link>) {
        self.network.block(&links);
        self.begin_lasting(LastingFault::BlockedLinks(links));
    }

    fn begin_lasting(&mut self, fault: LastingFault) {
        let number = self.faults.begin(fault);
        let duration_us = self.rng.between(200_000, 8_000_000);
        self.schedule_in(duration_us, Event::EndFault(number));
    }

    pub(super) fn end_fault(&mut self, number: u64) {
        match self.faults.end(number) {
            Some(LastingFault::BlockedLinks(links)) => self.network.unblock(&links),
            Some(LastingFault::PacketLoss { percent }) => self.network.end_loss(percent),
            Some(LastingFault::FullDisk { node }) => {
                self.change_disk(node, |disk| disk.is_full = false);
            }
            Some(LastingFault::SlowDisk {
                node,
                sync_us_before,
            }) => self.change_disk(node, |disk| disk.sync_us = sync_us_before),
            None => {}
        }
    }

    /// Ends all faults and any upgrade, and starts all machines that are not lost.
    pub(super) fn end_all_faults(&mut self) {
        for node in self.list_outdated_nodes() {
            self.crash_node(node);
        }
        for number in self.faults.numbers_in_effect() {
            self.end_fault(number);
        }
        self.network.heal();
        let ids: Vec<NodeId> = self.cluster.machines.keys().copied().collect();
        for id in ids {
            if let Some(machine) = self.cluster.machines.get_mut(&id) {
                machine.paused_until = 0;
            }
            self.change_disk(id, |disk| {
                disk.is_full = false;
                disk.writes_until_failure = None;
                disk.sync_us = disk.sync_us.min(HEALTHY_SYNC_US);
            });
            self.start_node(id);
        }
    }

    /// Damages a random body of a node if two other nodes have it whole.
    fn damage_random_body(&mut self, node: NodeId) {
        let Some(disk) = self.cluster.machines.get(&node).and_then(Machine::disk) else {
            return;
        };
        let names: Vec<ChunkName> = disk.body_names().copied().collect();
        let Some(name) = self.rng.pick(&names).copied() else {
            return;
        };
        if self.cluster.can_damage(node, &name) {
            self.change_disk(node, |disk| disk.damage_body(&name));
        }
    }

    /// Damages the copies that stay of each chunk that two leaving members have whole. Chance alone
    /// would hardly ever meet that moment.
    fn damage_behind_leavers(&mut self) {
        for (name, stayers) in self.cluster.list_chunks_of_leavers() {
            for node in stayers {
                if self.cluster.can_damage(node, &name) {
                    self.change_disk(node, |disk| disk.damage_body(&name));
                }
            }
        }
    }
}

/// Lists the links between a node and all others, in both directions.
fn list_links_of(node: NodeId, running: &[NodeId]) -> Vec<Link> {
    let others = running.iter().copied().filter(|o| *o != node);
    others.flat_map(|o| [(node, o), (o, node)]).collect()
}
