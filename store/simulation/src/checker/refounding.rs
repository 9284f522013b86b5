//! Checks a refounding against the history of the old cluster, and begins the history of the new
//! one. `world::refounding` calls both.

use std::collections::BTreeSet;

use prost::Message as _;
use raft::eraftpb::Entry;
use tidepool_proto::manifest::Manifest;
use tidepool_proto::turn::TurnHeader;
use tidepool_proto::wire::request;
use tidepool_proto::{ChunkName, GcRound, GroupId, SandboxId, TurnNo};
use tidepool_store_raft::LogIndex;
use tidepool_store_refounding::{Report, SandboxLoss};
use tidepool_store_state_machine::keys::{self, Table};
use tidepool_store_state_machine::{
    ClusterState, Command, ManifestRow, SandboxState, ShardMap, op,
};
use tidepool_store_testing::replica::Replicas;

use super::reference::{Reference, RowChange, chunk_of_key};
use super::{AcknowledgedTurn, Checker, Stats};
use crate::disk::{Body, Replica, SimDisk};

impl Checker {
    /// Checks that the report names exactly the losses, and that no old epoch is still valid.
    pub(crate) fn check_refounding(
        &mut self,
        survivors: &[&SimDisk],
        report: &Report,
        new: &Replicas,
    ) -> Result<(), String> {
        self.stats.refoundings += 1;
        self.stats.reported_losses += u64::from(report.has_losses());
        for turn in &self.acknowledged {
            self.check_turn_survives(turn, survivors, report, new)?;
        }
        let no_checkpoint = report.lost_sandboxes.iter();
        let no_checkpoint = no_checkpoint.filter(|s| s.reason == SandboxLoss::NoWholeCheckpoint);
        let repaired = report.repaired_sandboxes.iter().map(|s| s.id);
        for id in no_checkpoint.map(|s| s.id).chain(repaired) {
            self.check_loss_is_real(id, survivors)?;
        }
        for (group, replica) in new {
            let old = self.references.get(group).map(|r| &r.replica.rows);
            for (key, row) in replica.rows_with_prefix(&keys::table(Table::Sandbox)) {
                let epoch = |row: &[u8]| SandboxState::decode(row).ok().map(|state| state.epoch);
                if old.and_then(|rows| epoch(rows.get(key)?)) >= epoch(row) {
                    return Err(
                        "a sandbox keeps an epoch that a host of the old cluster had".into(),
                    );
                }
            }
        }
        Ok(())
    }

    /// An acknowledged turn that reached the survivors is kept, unless the report says otherwise.
    fn check_turn_survives(
        &self,
        turn: &AcknowledgedTurn,
        survivors: &[&SimDisk],
        report: &Report,
        new: &Replicas,
    ) -> Result<(), String> {
        let (id, number) = (turn.sandbox, turn.turn);
        let (group, key) = (self.shards.of_sandbox(&id), keys::turn(&id, number));
        let Some(reference) = self.references.get(&group) else {
            return Ok(());
        };
        let reached = self.find_reached_index(group, survivors);
        let added_at = reference.turn_added_at.get(&key);
        let old = &reference.replica.rows;
        let is_removed = !old.contains_key(&key) || !old.contains_key(&keys::sandbox(&id));
        if added_at.is_none_or(|at| *at > reached) || is_removed {
            return Ok(());
        }
        let rows = new.get(&group).map(|replica| &replica.rows);
        let has = |key: &Vec<u8>| rows.and_then(|rows| rows.get(key));
        let is_kept = has(&key) == Some(&turn.record) && has(&keys::sandbox(&id)).is_some();
        // A refounding carries out the removals that were asked for and not yet committed.
        let logs = survivors.iter().filter_map(|disk| disk.replica(group));
        let mut entries = logs.flat_map(|replica| replica.entries.range(reached.next()..));
        if !is_kept && entries.any(|(_, entry)| removes_turn(entry, id, number)) {
            return Ok(());
        }
        match (is_kept, is_reported(report, id, number)) {
            (false, false) => Err(format!("turn {number} of sandbox {id} is lost in silence")),
            (true, true) => Err(format!(
                "turn {number} of sandbox {id} is kept, but reported"
            )),
            _ => Ok(()),
        }
    }

    /// Returns the index up to which the survivors have the committed log of a group. Of two logs,
    /// one may have a committed entry that the newer one lacks, so only applied ones count then.
    fn find_reached_index(&self, group: GroupId, survivors: &[&SimDisk]) -> LogIndex {
        let replicas = survivors.iter().filter_map(|disk| disk.replica(group));
        let replicas: Vec<&Replica> = replicas.filter(|r| r.applied > LogIndex::ZERO).collect();
        match (replicas.as_slice(), self.references.get(&group)) {
            ([only], Some(reference)) => reference.find_last_shared_index(only),
            _ => Iterator::max(replicas.iter().map(|r| r.applied)).unwrap_or(LogIndex::ZERO),
        }
    }

    /// A sandbox that loses something has had a record whose chunks no survivor has.
    fn check_loss_is_real(&self, id: SandboxId, survivors: &[&SimDisk]) -> Result<(), String> {
        let group = self.shards.of_sandbox(&id);
        let replicas = survivors.iter().filter_map(|disk| disk.replica(group));
        let mut roots = BTreeSet::new();
        for replica in replicas {
            for (_, row) in replica.rows_with_prefix(&keys::of_sandbox(Table::Turn, &id)) {
                roots.extend(list_roots(row, &[]));
            }
            for (_, row) in replica.rows_with_prefix(&keys::of_sandbox(Table::Manifest, &id)) {
                roots.extend(
                    ManifestRow::decode(row)
                        .iter()
                        .flat_map(|r| list_roots(&[], r.manifest)),
                );
            }
            for commit in replica.entries.values().filter_map(read_commit) {
                if commit.sandbox == id.0[..] {
                    roots.extend(list_roots(&commit.record, &commit.manifest));
                }
            }
        }
        let is_whole =
            |name: &ChunkName| survivors.iter().any(|d| d.body(name) == Some(Body::Whole));
        if self
            .needed
            .content()
            .reachable_from(roots)
            .iter()
            .all(is_whole)
        {
            return Err(format!(
                "sandbox {id} loses something although all its chunks survive"
            ));
        }
        Ok(())
    }

    /// Forgets the old cluster, and takes the founder's replicas as the reference.
    pub(crate) fn restart_from(&mut self, mut replicas: Replicas) -> Result<(), String> {
        let meta = replicas
            .get(&GroupId::META)
            .ok_or("there is no meta group")?;
        let cluster = ClusterState::load(meta).ok().flatten();
        let shards = cluster.and_then(|cluster| ShardMap::new(cluster.shards));
        let shards = shards.ok_or("there is no list of nodes")?;
        let content = self.needed.content().clone();
        let mut new = Self::new(content, shards, Replica::default(), LogIndex::ZERO);
        new.stats = self.stats;
        // Tombstones come last, because they release what their sandboxes hold.
        let tables = [Table::Image, Table::Manifest, Table::Turn, Table::Tombstone];
        for group in shards.groups() {
            let replica = replicas.remove(&group).ok_or("a group is missing")?;
            for prefix in tables.map(keys::table) {
                for (key, row) in replica.rows_with_prefix(&prefix) {
                    let change = RowChange {
                        key: key.clone(),
                        old: None,
                        new: Some(row.clone()),
                    };
                    let uncounted = &mut Stats::default();
                    new.needed
                        .apply_change(group, &change, GcRound::NONE, uncounted)?;
                }
            }
            let mut reference = Reference::new(group, replica);
            let names = reference
                .replica
                .rows
                .keys()
                .filter_map(|key| chunk_of_key(key));
            let applied = reference.replica.applied;
            reference.chunk_added_at = names.map(|name| (name, applied)).collect();
            new.references.insert(group, reference);
        }
        new.needed.take_new();
        let recorded: BTreeSet<&ChunkName> = new.recorded_chunks().collect();
        if let Some(name) = new.needed.names().find(|name| !recorded.contains(name)) {
            return Err(format!("a kept record needs chunk {name}, which is lost"));
        }
        *self = new;
        Ok(())
    }
}

fn is_reported(report: &Report, id: SandboxId, turn: TurnNo) -> bool {
    let mut repairs = report.repaired_sandboxes.iter().filter(|s| s.id == id);
    report.lost_sandboxes.iter().any(|s| s.id == id)
        || repairs
            .any(|s| (s.kept_turn < turn && turn <= s.known_turn) || s.lost_results.contains(&turn))
}

fn read_commit(entry: &Entry) -> Option<request::Commit> {
    match Command::decode(&*entry.data).ok()?.op? {
        op::Op::Commit(commit) => Some(commit),
        _ => None,
    }
}

fn removes_turn(entry: &Entry, id: SandboxId, turn: TurnNo) -> bool {
    match Command::decode(&*entry.data).ok().and_then(|c| c.op) {
        Some(op::Op::RemoveSandbox(c)) => c.id == id.0[..],
        Some(op::Op::ExpireSandbox(c)) => c.sandbox == id.0[..],
        Some(op::Op::ExpireTurns(c)) => c.sandbox == id.0[..] && c.turns.contains(&turn.0),
        _ => false,
    }
}

/// Lists the chunks that a turn's record and a manifest name. Either may be empty.
fn list_roots(record: &[u8], manifest: &[u8]) -> Vec<ChunkName> {
    let mut roots = TurnHeader::decode(record).map_or(Vec::new(), |header| header.links);
    roots.extend(Manifest::decode(manifest).iter().flat_map(Manifest::links));
    roots
}
