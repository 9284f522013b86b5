//! [`Replicas`]: the logs and states of all raft groups on a disk in memory.
//!
//! This model drops no writes. To simulate a crash, a test's [`Disk`](tidepool_store_raft::Disk)
//! keeps two copies, one with all writes and one with the durable ones. The kind of crash decides
//! which of them is left.

use std::collections::BTreeMap;

use raft::eraftpb::{ConfState, Entry, HardState};
use tidepool_proto::GroupId;
use tidepool_store_raft::{DiskOp, LoadedLog, LogIndex, LogPosition, StagedRow};
use tidepool_store_state_machine::{KvRead, ReadError, Write};

use crate::rng::hash;

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

/// The log and state of one raft group.
#[derive(Clone, Default)]
pub struct Replica {
    pub hard_state: HardState,
    /// The members; none if this node has no replica of the group.
    pub members: Option<ConfState>,
    /// The last entry that log compaction removed.
    pub compacted: LogPosition,
    pub applied: LogIndex,
    pub entries: BTreeMap<LogIndex, Entry>,
    pub rows: Rows,
    /// The sum of the hashes of all rows.
    pub rows_hash: u64,
    /// Rows of a raft snapshot that is being installed.
    staged_rows: Rows,
}

impl KvRead for Replica {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ReadError> {
        Ok(self.rows.get(key).cloned())
    }
}

impl Replica {
    pub fn apply_write(&mut self, write: &Write) {
        match write {
            Write::Put { key, value } => {
                self.rows_hash = self.rows_hash.wrapping_add(row_hash(key, value));
                if let Some(old) = self.rows.insert(key.clone(), value.clone()) {
                    self.rows_hash = self.rows_hash.wrapping_sub(row_hash(key, &old));
                }
            }
            Write::Delete { key } => self.delete_row(key),
            Write::DeletePrefix { prefix } => {
                let keys = self.rows_with_prefix(prefix).map(|(k, _)| k.clone());
                for key in keys.collect::<Vec<_>>() {
                    self.delete_row(&key);
                }
            }
        }
    }

    fn delete_row(&mut self, key: &[u8]) {
        if let Some(old) = self.rows.remove(key) {
            self.rows_hash = self.rows_hash.wrapping_sub(row_hash(key, &old));
        }
    }

    pub fn rows_with_prefix<'a>(
        &'a self,
        prefix: &'a [u8],
    ) -> impl Iterator<Item = (&'a Vec<u8>, &'a Vec<u8>)> {
        self.rows
            .range(prefix.to_vec()..)
            .take_while(move |(k, _)| k.starts_with(prefix))
    }

    #[must_use]
    pub fn load_log(&self) -> LoadedLog {
        LoadedLog {
            hard: self.hard_state.clone(),
            conf: self.members.clone().unwrap_or_default(),
            compacted: self.compacted,
            entries: self.entries.values().cloned().collect(),
            applied: self.applied,
        }
    }

    /// Lists up to `limit` staged rows whose keys start with `prefix` and come after `after`.
    #[must_use]
    pub fn list_staged_rows(&self, prefix: &[u8], after: &[u8], limit: usize) -> Vec<StagedRow> {
        let rows = self.staged_rows.iter();
        let rows = rows.filter(|(k, _)| k.starts_with(prefix) && k.as_slice() > after);
        rows.take(limit)
            .map(|(k, v)| (k.clone(), v.clone()))
            .collect()
    }

    fn last_index(&self) -> LogIndex {
        let last = self.entries.keys().next_back();
        last.map_or(self.compacted.index, |i| *i)
    }

    /// Checks raft's rules for every log, after `written` was added: terms never fall, and there
    /// are no gaps.
    pub fn check_log<'a>(
        &self,
        mut written: impl Iterator<Item = &'a Entry>,
    ) -> Result<(), String> {
        let term_falls = written.find_map(|entry| {
            let next = self.entries.get(&LogIndex(entry.index).next())?;
            (next.term < entry.term).then_some((entry, next))
        });
        if let Some((entry, next)) = term_falls {
            return Err(format!(
                "has entry {} of term {} before one of term {}",
                entry.index, entry.term, next.term
            ));
        }
        let (compacted, last) = (self.compacted.index, self.last_index());
        // Only an initialised replica is checked for gaps. Its log starts after a nonzero index.
        if self.entries.len() as u64 != last.0.saturating_sub(compacted.0)
            && compacted > LogIndex::ZERO
            && self.members.is_some()
        {
            return Err(format!(
                "has a gap: {} entries after {compacted} up to {last}",
                self.entries.len()
            ));
        }
        Ok(())
    }
}

fn row_hash(key: &[u8], value: &[u8]) -> u64 {
    hash(hash(1, key), value)
}

/// The replicas on a disk, by group.
pub type Replicas = BTreeMap<GroupId, Replica>;

/// Lists the groups of which this disk has a replica.
#[must_use]
pub fn list_groups(replicas: &Replicas) -> Vec<GroupId> {
    let here = replicas.iter().filter(|(_, r)| r.members.is_some());
    here.map(|(group, _)| *group).collect()
}

/// Applies one operation of a batch, as [`DiskOp`] specifies it.
pub fn apply_op(replicas: &mut Replicas, op: &DiskOp) {
    if let DiskOp::Destroy { group } = op {
        // The vote outlives the replica that gave it.
        if let Some(old) = replicas.remove(group) {
            replicas.entry(*group).or_default().hard_state = old.hard_state;
        }
        return;
    }
    let replica = replicas.entry(group_of(op)).or_default();
    match op {
        DiskOp::Entry { entry, .. } => {
            let index = LogIndex(entry.index);
            replica.entries.insert(index, entry.clone());
        }
        DiskOp::DropEntries { from, to, .. } => replica.entries.retain(|i, _| i < from || i >= to),
        DiskOp::Hard { hard, .. } => replica.hard_state = hard.clone(),
        DiskOp::Conf { conf, .. } => replica.members = Some(conf.clone()),
        DiskOp::Compacted { last, .. } => replica.compacted = *last,
        DiskOp::Applied { index, .. } => replica.applied = *index,
        DiskOp::State { write, .. } => replica.apply_write(write),
        DiskOp::ClearStage { .. } => replica.staged_rows.clear(),
        DiskOp::Stage { key, value, .. } => {
            replica.staged_rows.insert(key.clone(), value.clone());
        }
        DiskOp::Install { .. } => {
            replica.rows = std::mem::take(&mut replica.staged_rows);
            let hashes = replica.rows.iter().map(|(k, v)| row_hash(k, v));
            replica.rows_hash = hashes.fold(0, u64::wrapping_add);
        }
        DiskOp::Destroy { .. } => {}
    }
}

#[must_use]
pub fn group_of(op: &DiskOp) -> GroupId {
    match op {
        DiskOp::Entry { group, .. }
        | DiskOp::DropEntries { group, .. }
        | DiskOp::Hard { group, .. }
        | DiskOp::Conf { group, .. }
        | DiskOp::Compacted { group, .. }
        | DiskOp::Applied { group, .. }
        | DiskOp::State { group, .. }
        | DiskOp::ClearStage { group }
        | DiskOp::Stage { group, .. }
        | DiskOp::Install { group }
        | DiskOp::Destroy { group } => *group,
    }
}
