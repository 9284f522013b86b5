//! Reports on the groups of this node, and on the bodies that they need.
//!
//! The caller of the core asks for them, for example to serve a snapshot or to delete bodies.

use std::collections::BTreeSet;

use tidepool_proto::{ChunkName, GroupId};
use tidepool_store_state_machine::keys;

use super::{MAX_LAG, MultiRaft};
use crate::api::{GroupStatus, MemberLag, ViewPoint};
use crate::disk::Disk;
use crate::members::Members as _;
use crate::replica::{RaftGroup, find_brought_bodies};

impl<D: Disk> MultiRaft<D> {
    /// Returns the status of a group, if this node has a replica.
    pub fn status(&self, group: GroupId) -> Option<GroupStatus> {
        let replica = self.replicas.get(&group)?;
        let raft = &replica.raft;
        // A stalled node processes no messages, so another voter leads soon.
        let is_mute = self.stalled() && !raft.is_only_voter();
        let leader = raft.leader();
        Some(GroupStatus {
            group,
            term: raft.term(),
            leader: leader.filter(|node| *node != self.config.node || !is_mute),
            leads: raft.can_serve() && !is_mute,
            earlier_leaders_end: (self.meta_contact.find_end_of_earlier_leaders(raft.term()))
                .filter(|_| group == GroupId::META),
            cold_start: (self.meta_contact.cold_start()).filter(|_| group == GroupId::META),
            conf: raft.members().clone(),
            applied: raft.applied_position().index,
            commit: raft.commit(),
            log_entries: raft.log_entries(),
            installing: replica.install.is_some(),
            behind: list_members_behind(raft),
            yields: raft.can_serve() && (is_mute || self.find_successor(group).is_some()),
        })
    }

    /// Estimates the memory of all logs, in bytes.
    pub fn estimate_log_memory(&self) -> usize {
        let replicas = self.replicas.values();
        replicas.map(|r| r.raft.estimate_log_memory()).sum()
    }

    /// Returns the applied position and members for a snapshot view opened now. Returns `None`
    /// while a batch waits for disk space, because the state lacks applied entries then.
    pub fn view_point(&self, group: GroupId) -> Option<ViewPoint> {
        let replica = self.replicas.get(&group).filter(|_| !self.stalled())?;
        let applied = replica.raft.applied_position();
        // Term 0 marks a new replica, which has no state to offer yet.
        (applied.term > 0).then(|| ViewPoint {
            applied,
            members: replica.raft.members().clone(),
        })
    }

    /// Selects the bodies that no unapplied entry, pending append or snapshot needs.
    /// [`Disk::delete_bodies`] spares those that a chunk row or an upload needs. The group need not
    /// exist on this node.
    pub fn find_deletable_bodies(&self, group: GroupId, names: &[ChunkName]) -> Vec<ChunkName> {
        // An incoming snapshot may need any of these bodies. A later scrub deletes unused ones.
        if (self.replicas.get(&group)).is_some_and(|r| r.install.is_some()) {
            return Vec::new();
        }
        // A split gives a chunk to another group, which may have a replica here too.
        let mut needed = BTreeSet::new();
        for replica in self.replicas.values() {
            needed.extend(replica.raft.unapplied().flat_map(find_brought_bodies));
            needed.extend(replica.appends.bodies().copied());
        }
        let installing = self.replicas.iter().filter(|(_, r)| r.is_installing());
        let installing: Vec<GroupId> = installing.map(|(group, _)| *group).collect();
        // A row that is staged later is no danger: the search for its body is still to come.
        let is_staged = |name: &ChunkName| {
            installing.iter().any(|group| {
                let rows = self.disk.staged(*group, &keys::chunk(name), &[], 1);
                !rows.is_ok_and(|rows| rows.is_empty())
            })
        };
        let unneeded = names.iter().filter(|name| !needed.contains(*name));
        unneeded.filter(|name| !is_staged(name)).copied().collect()
    }
}

/// Lists the members that lack more than a few entries, if this node leads.
fn list_members_behind(raft: &RaftGroup) -> Vec<MemberLag> {
    if !raft.is_leader() {
        return Vec::new();
    }
    let members = raft.members();
    let all = members.voters().chain(members.learners());
    let lags = all.map(|node| MemberLag {
        node,
        entries: raft.lag(node).unwrap_or(u64::MAX),
    });
    lags.filter(|lag| lag.entries > MAX_LAG).collect()
}
