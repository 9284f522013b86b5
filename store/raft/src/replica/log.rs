//! The in-memory log of a group. raft-rs reads it through [`Storage`]; only `RaftGroup` changes it.
//! New entries are added here before they are written to disk.
//!
//! The log is small: entries name chunks and contain no bodies, and applied entries are soon
//! compacted. A follower that needs a compacted entry gets a raft snapshot instead.

use std::collections::VecDeque;

use raft::eraftpb::{ConfState, Entry, HardState, Snapshot, SnapshotMetadata};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};

use crate::disk::LoadedLog;
use crate::ids::{LogIndex, LogPosition};

#[derive(Debug)]
pub(super) struct MemoryLog {
    /// Term, vote and commit index at opening. raft-rs keeps the current ones itself.
    initial_hard_state: HardState,
    members: ConfState,
    /// The last compacted entry. `entries` start after it.
    compacted: LogPosition,
    entries: VecDeque<Entry>,
    bytes: usize,
    /// Metadata of a raft snapshot taken now: applied index, its term, and the members.
    snapshot_metadata: SnapshotMetadata,
}

/// Number of entries, and their estimated memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LogSize {
    pub(super) entries: usize,
    pub(super) bytes: usize,
}

/// Estimates the memory of an entry.
fn entry_bytes(e: &Entry) -> usize {
    size_of::<Entry>() + e.data.len() + e.context.len()
}

impl MemoryLog {
    /// Takes a loaded log, after checking that it is complete.
    pub(super) fn new(loaded: LoadedLog) -> Result<Self, String> {
        let LoadedLog {
            mut hard,
            conf: members,
            compacted,
            entries,
            applied,
        } = loaded;
        let mut next = compacted.index.next();
        for e in &entries {
            if LogIndex(e.index) != next {
                return Err(format!(
                    "the log has a gap: entry {next} is missing, entry {} follows",
                    e.index
                ));
            }
            next = next.next();
        }
        let last = next.0 - 1;
        if applied < compacted.index || applied.0.max(hard.commit) > last {
            return Err(format!(
                "the log does not match its indexes: compacted up to {}, last entry {last}, \
                 committed {}, applied {applied}",
                compacted.index, hard.commit
            ));
        }
        // Applied entries were committed, even if the last commit index did not reach the disk.
        hard.commit = hard.commit.max(applied.0);
        let bytes = entries.iter().map(entry_bytes).sum();
        let mut log = Self {
            initial_hard_state: hard,
            members,
            compacted,
            entries: entries.into(),
            bytes,
            snapshot_metadata: SnapshotMetadata::default(),
        };
        log.set_applied(applied);
        Ok(log)
    }

    /// Records that all entries up to `index` are applied. Call [`Self::set_members`] first if they
    /// changed the members.
    pub(super) fn set_applied(&mut self, index: LogIndex) {
        let term = self.term(index.0);
        debug_assert!(term.is_ok(), "applied entry {index} is not in the log");
        self.snapshot_metadata = SnapshotMetadata {
            conf_state: Some(self.members.clone()),
            index: index.0,
            term: term.unwrap_or(0),
        };
    }

    /// Empties the log, so that it starts after a raft snapshot.
    pub(super) fn restart_after(&mut self, meta: &SnapshotMetadata) {
        self.compacted = LogPosition {
            index: LogIndex(meta.index),
            term: meta.term,
        };
        self.entries.clear();
        self.bytes = 0;
        self.members = meta.conf_state.clone().unwrap_or_default();
        self.snapshot_metadata = meta.clone();
    }

    pub(super) fn entries_after(&self, index: LogIndex) -> impl Iterator<Item = &Entry> {
        let earlier = self.entries.partition_point(|e| e.index <= index.0);
        self.entries.range(earlier..)
    }

    /// Appends entries. They replace all existing ones from the first one's index on.
    pub(super) fn append(&mut self, new: &[Entry]) {
        let Some(first) = new.first() else { return };
        while let Some(last) = self.entries.back()
            && last.index >= first.index
        {
            self.bytes -= entry_bytes(last);
            self.entries.pop_back();
        }
        debug_assert_eq!(first.index, self.last() + 1, "new entries leave a gap");
        self.bytes += new.iter().map(entry_bytes).sum::<usize>();
        self.entries.extend(new.iter().cloned());
    }

    pub(super) fn set_members(&mut self, members: ConfState) {
        self.members = members;
    }

    pub(super) fn members(&self) -> &ConfState {
        &self.members
    }

    /// Returns the position of the last compacted entry.
    pub(super) fn compacted(&self) -> LogPosition {
        self.compacted
    }

    pub(super) fn size(&self) -> LogSize {
        LogSize {
            entries: self.entries.len(),
            bytes: self.bytes,
        }
    }

    /// Estimates the memory of the log, with the allocator's 16 bytes for each block.
    pub(super) fn estimate_memory(&self) -> usize {
        let blocks = self.entries.iter().flat_map(|e| [&e.data, &e.context]);
        let used = blocks.filter(|block| !block.is_empty());
        let contents: usize = used.map(|block| block.capacity() + 16).sum();
        contents + self.entries.capacity() * size_of::<Entry>()
    }

    /// Removes all entries up to `index`, which must be applied.
    pub(super) fn compact_to(&mut self, index: LogIndex) {
        while let Some(first) = self.entries.front()
            && first.index <= index.0
        {
            self.compacted = LogPosition {
                index: LogIndex(first.index),
                term: first.term,
            };
            self.bytes -= entry_bytes(first);
            self.entries.pop_front();
        }
    }

    fn last(&self) -> u64 {
        self.compacted.index.0 + self.entries.len() as u64
    }
}

impl Storage for MemoryLog {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(
            self.initial_hard_state.clone(),
            self.members.clone(),
        ))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.compacted.index.0 {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        if high > self.last() + 1 {
            return Err(raft::Error::Store(StorageError::Unavailable));
        }
        let first = self.compacted.index.0 + 1;
        let (from, to) = (low - first, high - first);
        let max = max_size.into().unwrap_or(u64::MAX);
        let mut size = 0u64;
        let mut out = Vec::new();
        for e in self.entries.range(from as usize..to as usize) {
            size = size.saturating_add(entry_bytes(e) as u64);
            // Return at least one entry, whatever its size.
            if size > max && !out.is_empty() {
                break;
            }
            out.push(e.clone());
        }
        Ok(out)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.compacted.index.0 {
            return Ok(self.compacted.term);
        }
        if index < self.compacted.index.0 {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        match self
            .entries
            .get((index - self.compacted.index.0 - 1) as usize)
        {
            Some(e) => Ok(e.term),
            None => Err(raft::Error::Store(StorageError::Unavailable)),
        }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.compacted.index.0 + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    fn snapshot(&self, wanted: u64, _: u64) -> raft::Result<Snapshot> {
        let applied = self.snapshot_metadata.index;
        // raft-rs panics on a snapshot with index 0.
        if applied == 0 || applied < wanted {
            return Err(raft::Error::Store(
                StorageError::SnapshotTemporarilyUnavailable,
            ));
        }
        // Only metadata: the member fetches the rows itself, see `snapshot_install`.
        Ok(Snapshot {
            metadata: Some(self.snapshot_metadata.clone()),
            ..Snapshot::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(index: u64, term: u64) -> Entry {
        Entry {
            index,
            term,
            data: vec![0; 10],
            ..Entry::default()
        }
    }

    fn log(n: u64) -> MemoryLog {
        MemoryLog::new(LoadedLog {
            entries: (1..=n).map(|i| entry(i, 1)).collect(),
            ..LoadedLog::default()
        })
        .unwrap()
    }

    #[test]
    fn append_replaces_conflicting_suffix() {
        let mut log = log(5);
        log.append(&[entry(3, 2), entry(4, 2)]);
        assert_eq!(log.last_index().unwrap(), 4);
        assert_eq!(log.term(2).unwrap(), 1);
        assert_eq!(log.term(3).unwrap(), 2);
        let size = LogSize {
            entries: 4,
            bytes: 4 * entry_bytes(&entry(1, 1)),
        };
        assert_eq!(log.size(), size);
    }

    #[test]
    fn compacted_log_remembers_the_last_removed_term() {
        let mut log = log(5);
        log.compact_to(LogIndex(3));
        assert_eq!(log.first_index().unwrap(), 4);
        assert_eq!(log.term(3).unwrap(), 1);
        assert!(log.term(2).is_err());
        assert!(
            log.entries(3, 5, None, GetEntriesContext::empty(false))
                .is_err()
        );
    }

    #[test]
    fn entries_with_tiny_limit_returns_one_entry() {
        let got = log(5).entries(4, 6, 1, GetEntriesContext::empty(false));
        assert_eq!(got.unwrap(), [entry(4, 1)]);
    }

    #[test]
    fn log_with_missing_entries_is_refused() {
        let open = |entries, commit, applied| {
            MemoryLog::new(LoadedLog {
                entries,
                hard: HardState {
                    commit,
                    ..HardState::default()
                },
                applied: LogIndex(applied),
                ..LoadedLog::default()
            })
        };
        assert!(open(vec![entry(1, 1), entry(3, 1)], 0, 0).is_err());
        assert!(open(vec![entry(2, 1)], 0, 0).is_err());
        assert!(open(vec![entry(1, 1)], 2, 0).is_err());
        assert!(open(vec![entry(1, 1)], 1, 1).is_ok());
        // The error names the commit index on disk, before it is raised to the applied index.
        let error = open(vec![entry(1, 1)], 0, 2).unwrap_err();
        assert!(
            error.ends_with("last entry 1, committed 0, applied 2"),
            "{error}"
        );
    }
}
