//! The loss of the majority: all machines but one or two are destroyed, and a survivor founds the
//! cluster anew with the production code.
//!
//! The new authority cuts off everything of the old cluster. So its packets and clients end here.

use bytes::Bytes;
use tidepool_proto::cluster::NodeState;
use tidepool_proto::{ChunkName, GroupId, NodeId};
use tidepool_store_raft::{Disk as _, DiskOp, LoadedLog};
use tidepool_store_refounding::{Refounding, Report, RowVisitor, Survivor};
use tidepool_store_state_machine::{ClusterState, ReadError};
use tidepool_store_testing::replica::{Replicas, apply_op};

use super::World;
use super::machine::Machine;
use super::queue::{Event, EventQueue};
use crate::client::ClientTasks;
use crate::content::Content;
use crate::disk::{Body, Replica, SimDisk};

struct SimSurvivor<'a> {
    node: NodeId,
    disk: &'a SimDisk,
    content: &'a Content,
}

impl Survivor for SimSurvivor<'_> {
    fn node(&self) -> NodeId {
        self.node
    }

    fn list_groups(&self) -> Result<Vec<GroupId>, ReadError> {
        Ok(self.disk.replicas().map(|(group, _)| group).collect())
    }

    fn load_log(&self, group: GroupId) -> Result<LoadedLog, ReadError> {
        let replica = self.disk.replica(group);
        Ok(replica.map(Replica::load_log).unwrap_or_default())
    }

    fn get(&self, group: GroupId, key: &[u8]) -> Result<Option<Vec<u8>>, ReadError> {
        let replica = self.disk.replica(group);
        Ok(replica.and_then(|replica| replica.rows.get(key).cloned()))
    }

    fn scan(&self, group: GroupId, prefix: &[u8], visit: RowVisitor<'_>) -> Result<(), ReadError> {
        let replica = self.disk.replica(group).into_iter();
        let mut rows = replica.flat_map(|replica| replica.rows_with_prefix(prefix));
        rows.try_for_each(|(key, value)| visit(key, value))
    }

    fn read_body(&self, name: &ChunkName) -> Result<Option<Bytes>, ReadError> {
        let is_whole = self.disk.body(name) == Some(Body::Whole);
        Ok(is_whole.then(|| Bytes::copy_from_slice(self.content.body(name))))
    }
}

/// All that a refounding writes to the founder's disk.
struct Writes {
    report: Report,
    bodies: Vec<ChunkName>,
    batches: Vec<Vec<DiskOp>>,
}

impl World {
    /// Whether this seed loses its majority.
    pub(super) fn has_disaster(&self) -> bool {
        self.config.seed % 3 == 1
    }

    /// Destroys the cluster in the middle of its work, and starts the new one.
    pub(super) fn lose_majority(&mut self) {
        let ids: Vec<NodeId> = self.cluster.machines.keys().copied().collect();
        ids.iter().for_each(|id| self.crash_node(*id));
        let survivors = self.choose_survivors();
        self.trace(|| format!("only {survivors:?} survive"));
        let written = match survivors.first() {
            Some(founder) => self.refound(*founder, &survivors),
            None => Err("no machine knows that it is a member".into()),
        };
        if let Err(reason) = written {
            return self.report_violation(format!("refounding from {survivors:?}: {reason}"));
        }
        *self.faults.counts.entry("lost majority").or_default() += 1;
        self.cluster.machines.retain(|id, _| *id == survivors[0]);
        self.queue = EventQueue::default();
        self.end_all_faults();
        let mut directory = self.client_env.directory.borrow_mut();
        directory.lost_nodes.clear();
        directory.leaders.clear();
        drop(directory);
        self.inspect();
        self.clients = ClientTasks::default();
        self.faults.changes_membership = true;
        self.add_clients();
        self.perform_client_effects();
        self.schedule_in(500_000, Event::Inspect);
        self.schedule_in(1_500_000, Event::InjectFault);
    }

    /// Picks a founder that is a member and knows it, and sometimes one more machine.
    fn choose_survivors(&mut self) -> Vec<NodeId> {
        let committed = self.cluster.node_env.checker.borrow().cluster();
        let may_found = |id: &NodeId| {
            let is_member = |list: Option<&ClusterState>| {
                let record = list.and_then(|list| list.node(*id));
                record.is_some_and(|node| node.state != NodeState::Removed)
            };
            let meta = self.disk_of(*id).and_then(|d| d.replica(GroupId::META));
            let meta = meta.filter(|m| m.members.as_ref().is_some_and(|c| !c.voters.is_empty()));
            let own = meta.and_then(|meta| ClusterState::load(meta).ok().flatten());
            is_member(own.as_ref()) && is_member(committed.as_ref())
        };
        let mut candidates = self.cluster.list_nodes();
        candidates.retain(may_found);
        let mut survivors = Vec::from_iter(self.rng.pick(&candidates).copied());
        if self.rng.chance(40) {
            candidates.retain(|id| !survivors.contains(id));
            survivors.extend(self.rng.pick(&candidates));
        }
        survivors
    }

    fn disk_of(&self, node: NodeId) -> Option<&SimDisk> {
        self.cluster.machines.get(&node).and_then(Machine::disk)
    }

    fn refound(&mut self, founder: NodeId, survivors: &[NodeId]) -> Result<(), String> {
        let disks: Vec<&SimDisk> = survivors
            .iter()
            .filter_map(|id| self.disk_of(*id))
            .collect();
        let writes = self.plan_writes(survivors, &disks).map_err(|e| e.0)?;
        let replicas = disks[0].replicas().map(|(group, r)| (group, r.clone()));
        let mut replicas: Replicas = replicas.collect();
        let ops = writes.batches.iter().flatten();
        ops.for_each(|op| apply_op(&mut replicas, op));
        let mut checker = self.cluster.node_env.checker.borrow_mut();
        checker.check_refounding(&disks, &writes.report, &replicas)?;
        checker.restart_from(replicas)?;
        drop(checker);
        let disk = self.cluster.disk_mut(founder).ok_or("its disk is gone")?;
        disk.is_full = false;
        // A real upload replaces a body that has no row, so damage there is harmless.
        for name in disk.body_names().copied().collect::<Vec<_>>() {
            disk.read_body(&name);
        }
        let mut bodies = writes.bodies.into_iter();
        let stored = bodies.try_for_each(|name| disk.put_body(name));
        let mut batches = writes.batches.iter();
        let written = stored.and_then(|()| batches.try_for_each(|batch| disk.write(batch, true)));
        written.map_err(|e| e.to_string())
    }

    fn plan_writes(&self, nodes: &[NodeId], disks: &[&SimDisk]) -> Result<Writes, ReadError> {
        let content = &*self.cluster.node_env.content;
        let survivors = nodes.iter().zip(disks).map(|(node, disk)| SimSurvivor {
            node: *node,
            disk,
            content,
        });
        let survivors: Vec<SimSurvivor<'_>> = survivors.collect();
        let survivors: Vec<&dyn Survivor> = survivors.iter().map(|s| s as &dyn Survivor).collect();
        let plan = Refounding::plan(&survivors)?;
        self.trace(|| format!("{:?}", plan.report()));
        let mut batches = Vec::new();
        plan.stage_rows(&mut |batch| {
            batches.push(batch);
            Ok(())
        })?;
        batches.push(plan.build_last_batch());
        Ok(Writes {
            report: plan.report().clone(),
            bodies: plan.list_foreign_bodies().map(|(name, _)| name).collect(),
            batches,
        })
    }
}
