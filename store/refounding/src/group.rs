//! [`GroupState`]: the newest surviving replica of a group, with its whole log applied.
//!
//! Changes stay in memory, above the rows on the survivor's disk.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message as _;
use raft::eraftpb::EntryType;
use tidepool_proto::{ErrorKind, GroupId};
use tidepool_store_raft::{INITIAL_LOG_POSITION, LoadedLog, LogIndex, LogPosition};
use tidepool_store_state_machine::bugs::{Bug, is_armed};
use tidepool_store_state_machine::keys::{self, Table};
use tidepool_store_state_machine::{
    Command, GroupKind, KvRead, ReadError, Refusal, Reply, Write, apply, op,
};

use crate::report::GroupSource;
use crate::survivor::{RowVisitor, Survivor};

pub(crate) struct GroupState<'a> {
    pub(crate) group: GroupId,
    base: Option<&'a dyn Survivor>,
    /// Written rows. `None` marks a deleted one.
    written: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    /// Deleted prefixes, by their length.
    deleted: BTreeMap<usize, BTreeSet<Vec<u8>>>,
    /// The position after which the new log starts, beyond those of all survivors.
    pub(crate) restart: LogPosition,
    last_change_ms: Option<u64>,
}

/// Returns the term and the index of a log's end. Raft's elections compare logs by these.
fn find_end(log: &LoadedLog) -> (u64, u64) {
    let compacted = (log.compacted.term, log.compacted.index.0);
    log.entries.last().map_or(compacted, |e| (e.term, e.index))
}

impl<'a> GroupState<'a> {
    /// Loads a group. It is empty if no survivor has a replica.
    pub(crate) fn load(group: GroupId, survivors: &[&'a dyn Survivor]) -> Result<Self, ReadError> {
        let mut state = Self {
            group,
            base: None,
            written: BTreeMap::new(),
            deleted: BTreeMap::new(),
            restart: INITIAL_LOG_POSITION,
            last_change_ms: None,
        };
        let mut newest: Option<LoadedLog> = None;
        for survivor in survivors {
            let log = survivor.load_log(group)?;
            let (term, index) = find_end(&log);
            state.restart.term = state.restart.term.max(term.max(log.hard.term) + 1);
            state.restart.index = state.restart.index.max(LogIndex(index).next());
            // A replica without members still waits for its first raft snapshot.
            let has_state = !log.conf.voters.is_empty();
            if has_state && newest.as_ref().is_none_or(|n| find_end(n) < (term, index)) {
                (state.base, newest) = (Some(*survivor), Some(log));
            }
        }
        if let Some(log) = newest {
            state.replay(&log)?;
        }
        Ok(state)
    }

    /// Applies the end of the log. With the lost leader, this survivor may have been the majority
    /// that committed it.
    fn replay(&mut self, log: &LoadedLog) -> Result<(), ReadError> {
        for entry in &log.entries {
            if entry.entry_type() != EntryType::EntryNormal || entry.data.is_empty() {
                continue;
            }
            let place = format!("entry {} of group {}", entry.index, self.group);
            let command = Command::decode(&*entry.data);
            let command = command.map_err(|e| ReadError(format!("{place} is damaged: {e}")))?;
            self.last_change_ms = Some(command.now_ms);
            if entry.index <= log.applied.0 || is_armed(Bug::RefoundWithoutLog) {
                continue;
            }
            if let Err(refusal) = self.apply_command(&command)
                && refusal.kind == ErrorKind::Corruption
            {
                return Err(ReadError(format!("cannot apply {place}: {refusal}")));
            }
        }
        Ok(())
    }

    fn apply_command(&mut self, command: &Command) -> Result<Reply, Refusal> {
        let outcome = apply(GroupKind::of(self.group), self, command);
        outcome
            .writes
            .into_iter()
            .for_each(|write| self.write(write));
        outcome.result
    }

    /// Applies a command that must succeed.
    pub(crate) fn execute(&mut self, op: op::Op) -> Result<(), ReadError> {
        let result = self.apply_command(&Command::from(op));
        let failure = |e| ReadError(format!("cannot repair group {}: {e}", self.group));
        result.map(drop).map_err(failure)
    }

    pub(crate) fn put(&mut self, key: Vec<u8>, value: Vec<u8>) {
        self.write(Write::Put { key, value });
    }

    pub(crate) fn delete(&mut self, key: Vec<u8>) {
        self.write(Write::Delete { key });
    }

    pub(crate) fn clear_table(&mut self, table: Table) {
        let prefix = keys::table(table);
        self.write(Write::DeletePrefix { prefix });
    }

    fn write(&mut self, write: Write) {
        match write {
            Write::Put { key, value } => drop(self.written.insert(key, Some(value))),
            Write::Delete { key } => drop(self.written.insert(key, None)),
            Write::DeletePrefix { prefix } => {
                let later = self.written.range_mut(prefix.clone()..);
                let covered = later.take_while(|(key, _)| key.starts_with(&prefix));
                covered.for_each(|(_, value)| *value = None);
                self.deleted.entry(prefix.len()).or_default().insert(prefix);
            }
        }
    }

    fn is_deleted(&self, key: &[u8]) -> bool {
        let mut by_len = self.deleted.range(..=key.len());
        by_len.any(|(len, prefixes)| prefixes.contains(&key[..*len]))
    }

    /// Visits the rows whose keys start with `prefix`, in no order.
    pub(crate) fn scan(&self, prefix: &[u8], visit: RowVisitor<'_>) -> Result<(), ReadError> {
        if let Some(base) = self.base.filter(|_| !self.is_deleted(prefix)) {
            base.scan(self.group, prefix, &mut |key, value| {
                if self.written.contains_key(key) || self.is_deleted(key) {
                    return Ok(());
                }
                visit(key, value)
            })?;
        }
        let later = self.written.range(prefix.to_vec()..);
        let mut written = later.take_while(|(key, _)| key.starts_with(prefix));
        written.try_for_each(|(key, value)| value.as_ref().map_or(Ok(()), |v| visit(key, v)))
    }

    /// Reads a whole table, sorted. `read` gets each key without the table's byte.
    pub(crate) fn list<T>(
        &self,
        table: Table,
        read: impl Fn(&[u8], &[u8]) -> Result<T, ReadError>,
    ) -> Result<Vec<T>, ReadError> {
        let mut rows = BTreeMap::new();
        self.scan(&keys::table(table), &mut |key, value| {
            rows.insert(key.to_vec(), read(&key[1..], value)?);
            Ok(())
        })?;
        Ok(rows.into_values().collect())
    }

    pub(crate) fn describe(&self) -> GroupSource {
        GroupSource {
            group: self.group,
            node: self.base.map(Survivor::node),
            last_change_ms: self.last_change_ms,
        }
    }
}

impl KvRead for GroupState<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ReadError> {
        match (self.written.get(key), self.base) {
            (Some(value), _) => Ok(value.clone()),
            (None, Some(base)) if !self.is_deleted(key) => base.get(self.group, key),
            _ => Ok(None),
        }
    }
}
