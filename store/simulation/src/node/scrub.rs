//! Detection of damaged bodies, and their repair from other members of the group.
//!
//! The world orders a scrub after some faults, and repeatedly while the cluster converges.

use std::collections::BTreeMap;

use tidepool_proto::{ChunkName, GroupId, NodeId};
use tidepool_store_raft::Disk;
use tidepool_store_state_machine::keys;

use super::Node;
use crate::disk::Body;
use crate::messages::Packet;

impl Node {
    /// Reads all bodies, and asks other members for copies of missing and damaged ones.
    pub(super) fn scrub(&mut self) {
        let names: Vec<ChunkName> = self.raft.disk().body_names().copied().collect();
        for name in names {
            self.raft.disk_mut().read_body(&name);
        }
        for (group, names) in self.find_missing_bodies() {
            let members = self.raft.status(group).map(|s| s.conf).unwrap_or_default();
            let lists = [members.voters, members.voters_outgoing, members.learners];
            let members = lists.into_iter().flatten().map(NodeId);
            let others: Vec<NodeId> = members.filter(|m| *m != self.id).collect();
            if let Some(to) = self.rng.pick(&others).copied() {
                self.send(to, Packet::FetchRepair { names });
            }
        }
    }

    /// Returns the chunks, by group, that have a row here but no usable body.
    fn find_missing_bodies(&self) -> BTreeMap<GroupId, Vec<ChunkName>> {
        let disk = self.raft.disk();
        let mut missing: BTreeMap<GroupId, Vec<ChunkName>> = BTreeMap::new();
        for (group, replica) in disk.replicas() {
            for (key, _) in replica.rows_with_prefix(&keys::table(keys::Table::Chunk)) {
                if let Ok(name) = <[u8; 32]>::try_from(&key[1..]) {
                    let name = ChunkName(name);
                    if !matches!(disk.has_body(&name), Ok(true)) {
                        missing.entry(group).or_default().push(name);
                    }
                }
            }
        }
        missing
    }

    /// Lists the chunks of a group that have a row and a whole body here.
    pub(super) fn list_whole_bodies(&mut self, group: GroupId) -> Vec<ChunkName> {
        let disk = self.raft.disk_mut();
        let has_row = |name: &ChunkName| matches!(disk.get(group, &keys::chunk(name)), Ok(Some(_)));
        let mut names = Vec::from_iter(disk.body_names().copied().filter(has_row));
        names.retain(|name| disk.read_body(name) == Some(Body::Whole));
        names
    }

    /// Stores the offered bodies that this node needs and cannot read. Returns whether it has all.
    pub(super) fn take_bodies_over(&mut self, group: GroupId, names: Vec<ChunkName>) -> bool {
        let disk = self.raft.disk_mut();
        disk.replica(group).is_some()
            && names.into_iter().all(|name| {
                matches!(disk.get(group, &keys::chunk(&name)), Ok(None))
                    || disk.read_body(&name) == Some(Body::Whole)
                    || disk.put_body(name).is_ok()
            })
    }

    pub(super) fn send_repair(&mut self, to: NodeId, names: Vec<ChunkName>) {
        let disk = self.raft.disk_mut();
        let is_whole = |n: &ChunkName| disk.read_body(n) == Some(Body::Whole);
        let names: Vec<_> = names.into_iter().filter(is_whole).collect();
        if !names.is_empty() {
            self.send(to, Packet::Repair { names });
        }
    }

    pub(super) fn repair_bodies(&mut self, names: Vec<ChunkName>) {
        for name in names {
            let disk = self.raft.disk_mut();
            // A chunk without a row was collected meanwhile.
            if disk.has_chunk_row(&name) {
                let _ = disk.put_body(name);
            }
        }
    }
}
