//! Raft logs in the database. Keys are `group, tag`, followed by the index for entries.
//!
//! `raft_storage` reads and writes them for the raft core.

use raft::eraftpb::{ConfState, Entry, HardState};
use raft_prost::Message;
use tidepool_proto::GroupId;
use tidepool_store_raft::{DiskOp, LoadedLog, LogIndex, LogPosition};
use tidepool_store_state_machine::Write;

use crate::storage::db::{Batch, Db, DbError};

const HARD_STATE: u8 = b'h';
const MEMBERS: u8 = b'c';
/// Index and term of the last entry that log compaction removed.
const COMPACTED: u8 = b'k';
const APPLIED: u8 = b'a';
const ENTRY: u8 = b'e';

fn tag_key(group: GroupId, tag: u8) -> Vec<u8> {
    let mut key = group.0.to_be_bytes().to_vec();
    key.push(tag);
    key
}

fn entry_key(group: GroupId, index: LogIndex) -> Vec<u8> {
    let mut key = tag_key(group, ENTRY);
    key.extend_from_slice(&index.0.to_be_bytes());
    key
}

/// Adds one write of the raft core to a batch.
pub(crate) fn add_to_batch(batch: &mut Batch<'_>, op: &DiskOp) {
    match op {
        DiskOp::Entry { group, entry } => {
            batch.put_raft(
                &entry_key(*group, LogIndex(entry.index)),
                &entry.encode_to_vec(),
            );
        }
        DiskOp::DropEntries { group, from, to } => {
            if from < to {
                batch.delete_raft_range(&entry_key(*group, *from), &entry_key(*group, *to));
            }
        }
        DiskOp::Hard { group, hard } => {
            batch.put_raft(&tag_key(*group, HARD_STATE), &hard.encode_to_vec());
        }
        DiskOp::Conf { group, conf } => {
            batch.put_raft(&tag_key(*group, MEMBERS), &conf.encode_to_vec());
        }
        DiskOp::Compacted { group, last } => {
            let mut value = last.index.0.to_be_bytes().to_vec();
            value.extend_from_slice(&last.term.to_be_bytes());
            batch.put_raft(&tag_key(*group, COMPACTED), &value);
        }
        DiskOp::Applied { group, index } => {
            batch.put_raft(&tag_key(*group, APPLIED), &index.0.to_be_bytes());
        }
        DiskOp::State { group, write } => match write {
            Write::Put { key, value } => batch.put_state(*group, key, value),
            Write::Delete { key } => batch.delete_state(*group, key),
            Write::DeletePrefix { prefix } => batch.delete_state_prefix(*group, prefix),
        },
        // Here, the stage collects the rows of a raft snapshot until they replace the group's
        // state.
        DiskOp::ClearStage { group } => batch.clear_stage(*group),
        DiskOp::Stage { group, key, value } => batch.put_stage(*group, key, value),
        DiskOp::Install { group } => batch.install_stage(*group),
        DiskOp::Destroy { group } => {
            // The hard state stays: a vote outlives the replica that gave it.
            batch.delete_state_prefix(*group, &[]);
            batch.clear_stage(*group);
            let (first, end) = (LogIndex::ZERO, LogIndex(u64::MAX));
            batch.delete_raft_range(&entry_key(*group, first), &entry_key(*group, end));
            for tag in [MEMBERS, COMPACTED, APPLIED] {
                batch.delete_raft(&tag_key(*group, tag));
            }
        }
    }
}

fn decode_number(bytes: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(bytes.try_into().ok()?))
}

/// Reads the last applied index of a group, or `None` if this node has no replica of it. Works with
/// plain numbers, because requests of other nodes carry those.
pub(crate) fn applied_index(db: &Db, group: impl Into<GroupId>) -> Result<Option<u64>, DbError> {
    let group = group.into();
    let value = db.get_raft(&tag_key(group, APPLIED))?;
    let damaged = || DbError::Corruption(format!("group {group}: the applied index is damaged"));
    value
        .map(|v| decode_number(&v).ok_or_else(damaged))
        .transpose()
}

/// Whether this node has a replica of the group.
pub(crate) fn has_replica(db: &Db, group: GroupId) -> Result<bool, DbError> {
    Ok(db.get_raft(&tag_key(group, MEMBERS))?.is_some())
}

/// Loads a group's log. Without a replica, it is empty except for the hard state (the vote).
pub(crate) fn load(db: &Db, group: GroupId) -> Result<LoadedLog, DbError> {
    let damaged = |what: &str| DbError::Corruption(format!("group {group}: {what} is damaged"));
    let get = |tag| db.get_raft(&tag_key(group, tag));
    let conf = match get(MEMBERS)? {
        Some(bytes) => ConfState::decode(&*bytes).map_err(|_| damaged("the list of members"))?,
        None => ConfState::default(),
    };
    let hard = match get(HARD_STATE)? {
        Some(bytes) => HardState::decode(&*bytes).map_err(|_| damaged("the vote"))?,
        None => HardState::default(),
    };
    let compacted = match get(COMPACTED)? {
        Some(bytes) => {
            let damaged = || damaged("the start of the log");
            let (index, term) = bytes.split_at_checked(8).ok_or_else(damaged)?;
            LogPosition {
                index: LogIndex(decode_number(index).ok_or_else(damaged)?),
                term: decode_number(term).ok_or_else(damaged)?,
            }
        }
        None => LogPosition::default(),
    };
    let mut entries = Vec::new();
    let mut damage = None;
    db.scan_raft(&tag_key(group, ENTRY), |_, value| {
        let entry = value
            .map_err(|e| e.to_string())
            .and_then(|v| Entry::decode(&*v).map_err(|e| e.to_string()));
        match entry {
            Ok(entry) => entries.push(entry),
            Err(e) => damage = Some(e),
        }
        damage.is_none()
    })?;
    if let Some(e) = damage {
        return Err(damaged(&format!("a log entry ({e})")));
    }
    Ok(LoadedLog {
        hard,
        conf,
        compacted,
        entries,
        applied: applied_index(db, group)?.map_or(LogIndex::ZERO, LogIndex),
    })
}

/// Compacts a log that starts at its first entry, as older versions created it. Entries do not name
/// the members, so a new member must start from a raft snapshot.
pub(crate) fn compact_initial_entries(db: &Db, group: GroupId) -> Result<Vec<DiskOp>, DbError> {
    let log = load(db, group)?;
    if log.compacted != LogPosition::default() || log.conf == ConfState::default() {
        return Ok(Vec::new());
    }
    let Some(entry) = log.entries.iter().find(|e| e.index == log.applied.0) else {
        return Ok(Vec::new());
    };
    let last = LogPosition {
        index: log.applied,
        term: entry.term,
    };
    Ok(vec![
        DiskOp::DropEntries {
            group,
            from: LogIndex::ZERO,
            to: last.index.next(),
        },
        DiskOp::Compacted { group, last },
    ])
}
