//! [`Reference`]: the newest state of one group that any replica has reached, and its history.
//!
//! The checker keeps one for each group, and compares replicas and reads with it.

use std::collections::BTreeMap;

use prost::Message as _;
use raft::eraftpb::{Entry, EntryType};
use tidepool_proto::wire::request;
use tidepool_proto::{ChunkName, GroupId, SandboxId};
use tidepool_store_raft::LogIndex;
use tidepool_store_state_machine::keys::{self, Table};
use tidepool_store_state_machine::{Command, GcState, GroupKind, SandboxState, Write, apply, op};

use super::Stats;
use super::retention::RetentionCheck;
use crate::disk::Replica;
use crate::rng::hash;

/// The description of two different states takes no more keys once it has this many bytes.
const DIFFERENCE_LEN: usize = 300;

/// A row that an entry changed. `None` means that the row is absent.
pub(super) struct RowChange {
    pub(super) key: Vec<u8>,
    pub(super) old: Option<Vec<u8>>,
    pub(super) new: Option<Vec<u8>>,
}

/// The hash of a row's value since an index; none while the row did not exist.
struct PastValue {
    since: LogIndex,
    hash: Option<u64>,
}

pub(super) struct Reference {
    group: GroupId,
    pub(super) replica: Replica,
    /// The hash of each applied entry.
    entry_hashes: BTreeMap<LogIndex, u64>,
    /// The hash of the state at each applied index.
    state_hashes: BTreeMap<LogIndex, u64>,
    /// The index at which each present chunk was last added.
    pub(super) chunk_added_at: BTreeMap<ChunkName, LogIndex>,
    /// The index at which the row of each turn was written.
    pub(super) turn_added_at: BTreeMap<Vec<u8>, LogIndex>,
    /// All values of the rows that clients read.
    past_values: BTreeMap<Vec<u8>, Vec<PastValue>>,
    pub(super) retention: RetentionCheck,
}

fn entry_hash(entry: &Entry) -> u64 {
    let head = entry.term ^ (entry.entry_type as u64) << 60;
    hash(head, &entry.data)
}

fn value_hash(value: Option<&[u8]>) -> Option<u64> {
    value.map(|v| hash(2, v))
}

/// Whether clients read this row, so that its past values are kept.
fn keeps_past_values(key: &[u8]) -> bool {
    let tables = [
        Table::Sandbox,
        Table::Cluster,
        Table::Checkpoint,
        Table::Image,
    ];
    let table = key.first();
    table.is_some_and(|t| tables.iter().any(|k| *k as u8 == *t))
}

impl Reference {
    pub(super) fn new(group: GroupId, replica: Replica) -> Self {
        let since = replica.applied;
        let rows = replica.rows.iter().filter(|(k, _)| keeps_past_values(k));
        let past_values = rows.map(|(key, value)| {
            let hash = value_hash(Some(value));
            (key.clone(), vec![PastValue { since, hash }])
        });
        Self {
            group,
            past_values: past_values.collect(),
            entry_hashes: BTreeMap::new(),
            state_hashes: [(replica.applied, replica.rows_hash)].into(),
            chunk_added_at: BTreeMap::new(),
            turn_added_at: BTreeMap::new(),
            retention: RetentionCheck::default(),
            replica,
        }
    }

    /// Applies the next entry and returns the rows that it changed.
    pub(super) fn apply_entry(
        &mut self,
        entry: &Entry,
        stats: &mut Stats,
    ) -> Result<Vec<RowChange>, String> {
        let index = LogIndex(entry.index);
        let mut changes = Vec::new();
        if entry.entry_type() == EntryType::EntryNormal && !entry.data.is_empty() {
            let command = Command::decode(&*entry.data)
                .map_err(|e| format!("the entry is not a command: {e}"))?;
            changes = self.apply_command(&command, stats)?;
        }
        self.replica.applied = index;
        for change in &changes {
            self.check_change(change)?;
            self.record_change(index, change);
        }
        self.entry_hashes.insert(index, entry_hash(entry));
        self.state_hashes.insert(index, self.replica.rows_hash);
        Ok(changes)
    }

    fn apply_command(
        &mut self,
        command: &Command,
        stats: &mut Stats,
    ) -> Result<Vec<RowChange>, String> {
        let outcome = apply(GroupKind::of(self.group), &self.replica, command);
        if let Some(op::Op::Commit(commit)) = &command.op {
            stats.refused_commits += u64::from(outcome.result.is_err());
            // Only a commit that writes counts as a success: a repeated one changes nothing.
            self.check_commit(commit, !outcome.writes.is_empty())?;
        }
        if let Some(op) = &command.op {
            self.retention
                .check_command(&self.replica, op, &outcome.writes, stats)?;
        }
        if let Some(op::Op::AdvanceFence(_)) = &command.op {
            stats.rounds += u64::from(!outcome.writes.is_empty());
        }
        let mut changes = Vec::new();
        for write in &outcome.writes {
            self.add_old_values(write, &mut changes);
            self.replica.apply_write(write);
        }
        for change in &mut changes {
            change.new = self.replica.rows.get(&change.key).cloned();
        }
        changes.retain(|c| c.old != c.new);
        Ok(changes)
    }

    /// Adds the rows that a write is about to change, with their present values.
    fn add_old_values(&self, write: &Write, changes: &mut Vec<RowChange>) {
        let keys: Vec<Vec<u8>> = match write {
            Write::Put { key, .. } | Write::Delete { key } => vec![key.clone()],
            Write::DeletePrefix { prefix } => {
                let rows = self.replica.rows_with_prefix(prefix);
                rows.map(|(k, _)| k.clone()).collect()
            }
        };
        for key in keys {
            if !changes.iter().any(|c| c.key == key) {
                let old = self.replica.rows.get(&key).cloned();
                let new = None;
                changes.push(RowChange { key, old, new });
            }
        }
    }

    fn record_change(&mut self, index: LogIndex, change: &RowChange) {
        if let Some(name) = chunk_of_key(&change.key) {
            match change.old {
                None => self.chunk_added_at.insert(name, index),
                Some(_) if change.new.is_none() => self.chunk_added_at.remove(&name),
                Some(_) => None,
            };
        }
        if change.key.first() == Some(&(Table::Turn as u8)) && change.old.is_none() {
            self.turn_added_at.insert(change.key.clone(), index);
        }
        if keeps_past_values(&change.key) {
            let values = self.past_values.entry(change.key.clone()).or_default();
            values.push(PastValue {
                since: index,
                hash: value_hash(change.new.as_deref()),
            });
        }
    }

    /// Checks that a commit only succeeds in an existing sandbox, with its present epoch.
    fn check_commit(&self, commit: &request::Commit, succeeded: bool) -> Result<(), String> {
        let Ok(id) = <[u8; 16]>::try_from(&commit.sandbox[..]) else {
            return Ok(());
        };
        let Some(row) = self.replica.rows.get(&keys::sandbox(&SandboxId(id))) else {
            return match succeeded {
                true => Err("a commit to an unknown sandbox succeeded".into()),
                false => Ok(()),
            };
        };
        let sandbox = SandboxState::decode(row).map_err(|e| e.to_string())?;
        if succeeded && sandbox.epoch.0 != commit.epoch {
            return Err(format!(
                "a commit of epoch {} succeeded in epoch {}",
                commit.epoch, sandbox.epoch
            ));
        }
        Ok(())
    }

    /// Checks the rules for single rows: epochs, counters and GC rounds never fall, recorded turns
    /// never change, removed sandboxes never return.
    fn check_change(&self, change: &RowChange) -> Result<(), String> {
        let table = change.key.first().copied().unwrap_or_default();
        let both = change.old.as_deref().zip(change.new.as_deref());
        if table == Table::Sandbox as u8 {
            if let Some((old, new)) = both {
                let old = SandboxState::decode(old).map_err(|e| e.to_string())?;
                let new = SandboxState::decode(new).map_err(|e| e.to_string())?;
                if new.epoch < old.epoch || new.turns < old.turns || new.changes < old.changes {
                    return Err(format!("a sandbox goes back from {old:?} to {new:?}"));
                }
            } else if change.new.is_some() {
                let mut tombstone = change.key.clone();
                tombstone[0] = Table::Tombstone as u8;
                if self.replica.rows.contains_key(&tombstone) {
                    return Err("a removed sandbox returns".into());
                }
            }
        } else if table == Table::Turn as u8 && both.is_some() {
            return Err("a recorded turn changes".into());
        } else if table == Table::Tombstone as u8 && change.new.is_none() {
            return Err("a tombstone is deleted".into());
        } else if table == Table::Gc as u8
            && let Some((old, new)) = both
        {
            let old = GcState::decode(old).map_err(|e| e.to_string())?;
            let new = GcState::decode(new).map_err(|e| e.to_string())?;
            if new.round < old.round || new.fence < old.fence || new.fence > new.round {
                return Err(format!("a GC round goes back from {old:?} to {new:?}"));
            }
        }
        Ok(())
    }

    /// Checks that a replica applied the same entries after `from` and reached the same state.
    pub(super) fn compare(&self, from: LogIndex, replica: &Replica) -> Result<(), String> {
        let index = replica.applied;
        for at in from.indexes_to(index) {
            if let (Some(entry), Some(known)) =
                (replica.entries.get(&at), self.entry_hashes.get(&at))
                && entry_hash(entry) != *known
            {
                return Err(format!(
                    "applied entry {at} of term {} differs from the one applied elsewhere",
                    entry.term
                ));
            }
        }
        match self.state_hashes.get(&index) {
            Some(known) if *known != replica.rows_hash => Err(format!(
                "the state at index {index} differs from the reference{}",
                self.describe_difference(replica)
            )),
            _ => Ok(()),
        }
    }

    /// Returns the last index up to which the log of a replica is the committed one.
    pub(super) fn find_last_shared_index(&self, replica: &Replica) -> LogIndex {
        let later = replica.entries.range(replica.applied.next()..);
        let shared = later.take_while(|(at, e)| self.entry_hashes.get(at) == Some(&entry_hash(e)));
        shared.last().map_or(replica.applied, |(at, _)| *at)
    }

    fn describe_difference(&self, replica: &Replica) -> String {
        if replica.applied != self.replica.applied {
            return String::new();
        }
        let mut out = String::new();
        let (expected, actual) = (&self.replica.rows, &replica.rows);
        for key in expected.keys().chain(actual.keys()) {
            if expected.get(key) != actual.get(key) && out.len() < DIFFERENCE_LEN {
                out += &format!(
                    "; key {:?} in the reference: {}, in the replica: {}",
                    String::from_utf8_lossy(key),
                    expected.contains_key(key),
                    actual.contains_key(key)
                );
            }
        }
        out
    }

    /// Whether a row had this value at `floor` or later.
    pub(super) fn had_value(&self, key: &[u8], value: Option<&[u8]>, floor: LogIndex) -> bool {
        let value = value_hash(value);
        let Some(values) = self.past_values.get(key) else {
            return value.is_none();
        };
        let at_floor = values.iter().rev().find(|v| v.since <= floor);
        at_floor.and_then(|v| v.hash) == value
            || values.iter().any(|v| v.since > floor && v.hash == value)
    }

    /// Whether a replica has applied the last addition of a chunk. An older row can lack its body:
    /// the entry that brings it again is still to be applied.
    pub(super) fn is_chunk_current(&self, name: &ChunkName, replica: &Replica) -> bool {
        let added_at = self.chunk_added_at.get(name);
        added_at.is_some_and(|at| replica.applied >= *at)
    }
}

/// Returns the chunk whose row has this key.
pub(super) fn chunk_of_key(key: &[u8]) -> Option<ChunkName> {
    let (table, name) = key.split_first()?;
    let name = <[u8; 32]>::try_from(name).ok()?;
    (*table == Table::Chunk as u8).then_some(ChunkName(name))
}
