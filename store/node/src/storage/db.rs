//! The node's RocksDB database.
//!
//! It has a column family for raft logs, one for the states of groups, and two for the index of the
//! bodies in [`crate::segments`]. All share one write-ahead log, so an unsynced batch is durable no
//! later than the next synced one.
//!
//! Each group has two state slots. Readers use the active slot while a raft snapshot fills the
//! other one (the *stage*); installing the snapshot swaps them in one batch. The keys of the second
//! slot carry the group number with its highest bit set.
//!
//! Every value ends with a checksum over its key and value. A value that is damaged or stored under
//! another key is an error. A damaged write-ahead log stops the start, except for a torn last
//! record.
//!
//! The driver writes logs and states; request handlers read states directly.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};

use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, BoundColumnFamily, Cache, ColumnFamilyDescriptor,
    DBCompressionType, DBRecoveryMode, DBWithThreadMode, Direction, IteratorMode, MultiThreaded,
    Options, ReadOptions, SnapshotWithThreadMode, WriteBatch, WriteOptions,
};
use tidepool_proto::GroupId;
use tidepool_store_state_machine::prefix_end;

use crate::error::StoreError;
use crate::storage::files;

const STATE: &str = "state";
const RAFT: &str = "raft";
/// Maps names of bodies to their locations.
pub(crate) const BODIES: &str = "bodies";
/// Holds a row for each segment and each quarantined body.
pub(crate) const SEGMENTS: &str = "segments";
const CHECKSUM_LEN: usize = 4;
/// Bytes of the slot number with which each key of the state family begins.
const SLOT_LEN: usize = 4;
/// Prefix of the rows in the raft family that record each group's active slot. No group has this
/// number.
const SLOT_ROWS: &[u8] = b"\xff\xff\xff\xfeslot";
/// Bit of the group number that selects the second slot in keys of the state family.
const SECOND_SLOT: u32 = 1 << 31;
/// Size of the cache that all families share, in bytes.
const CACHE_BYTES: usize = 192 << 20;

/// A failed read or write.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DbError {
    /// Stored bytes are not the ones that were written.
    #[error("{0}")]
    Corruption(String),
    /// The disk is full. Nothing was written.
    #[error("the disk is full: {0}")]
    Full(String),
    /// The disk failed. It is unknown how much of a write was stored.
    #[error("{0}")]
    Failed(String),
}

impl From<rocksdb::Error> for DbError {
    fn from(e: rocksdb::Error) -> Self {
        let text = e.to_string();
        // A sync on a full disk may have dropped written pages, so it is `Failed`, not `Full`.
        if text.contains("No space left on device") && !text.contains("sync") {
            return DbError::Full(text);
        }
        match e.kind() {
            rocksdb::ErrorKind::Corruption => DbError::Corruption(text),
            _ => DbError::Failed(text),
        }
    }
}

/// A scanned value, or its damage. The scan can continue after damage.
pub type Value = Result<Vec<u8>, DbError>;

type RocksDb = DBWithThreadMode<MultiThreaded>;

/// The node's database. Clones share it.
#[derive(Clone)]
pub struct Db {
    pub(crate) rocks: Arc<RocksDb>,
    path: Arc<PathBuf>,
    /// Groups whose active slot is the second one. Readers hold the lock from choosing a slot until
    /// their read has a fixed view, so that no swap comes between. They call nothing else
    /// meanwhile.
    in_second_slot: Arc<RwLock<BTreeSet<GroupId>>>,
    full_writes: Arc<FullWrites>,
}

/// The writes that have found the disk full.
#[derive(Default)]
struct FullWrites {
    count: AtomicU64,
    /// So many of them came before a write that succeeded.
    outlived: AtomicU64,
    /// Shared during each write, until its result is counted.
    writing: parking_lot::RwLock<()>,
}

fn table_options(cache: &Cache) -> Options {
    let mut block = BlockBasedOptions::default();
    block.set_block_cache(cache);
    // Caching indexes and filters limits their memory. They are partitioned, because those of a
    // whole table exceed a cache shard and would be read again for every key.
    block.set_cache_index_and_filter_blocks(true);
    block.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    block.set_partition_filters(true);
    block.set_pin_top_level_index_and_filter(true);
    block.set_pin_l0_filter_and_index_blocks_in_cache(true);
    block.set_bloom_filter(10.0, false);
    block.set_format_version(5);
    // After each new range deletion, RocksDB sorts all unflushed ones again.
    let limited = Options::default().get_options_from_string("memtable_max_range_deletions=1000");
    let mut options = limited.expect("RocksDB has this option");
    // Each new chunk is looked up in vain, which a filter answers without a search.
    options.set_memtable_prefix_bloom_ratio(0.02);
    options.set_memtable_whole_key_filtering(true);
    options.set_block_based_table_factory(&block);
    options.set_compression_type(DBCompressionType::None);
    options.set_write_buffer_size(32 << 20);
    options
}

fn database_options(disk_bytes: u64) -> Options {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    options.set_paranoid_checks(true);
    options.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
    // The write-ahead log must not take a large part of a small disk.
    options.set_max_total_wal_size((disk_bytes / 64).clamp(8 << 20, 128 << 20));
    options.set_max_background_jobs(2);
    options.set_max_open_files(512);
    options.set_db_write_buffer_size(96 << 20);
    options.set_keep_log_file_num(4);
    options.set_max_log_file_size(4 << 20);
    options
}

impl Db {
    /// Opens the database in `path`, or creates it.
    pub fn open(path: &Path) -> Result<Self, StoreError> {
        let cache = Cache::new_lru_cache(CACHE_BYTES);
        let families = ["default", RAFT, STATE, BODIES, SEGMENTS]
            .map(|name| ColumnFamilyDescriptor::new(name, table_options(&cache)));
        let options = database_options(files::read_disk_size(path));
        let rocks = RocksDb::open_cf_descriptors(&options, path, families).map_err(|cause| {
            StoreError::Database {
                path: path.to_owned(),
                cause,
            }
        })?;
        let db = Self {
            rocks: Arc::new(rocks),
            path: Arc::new(path.to_owned()),
            in_second_slot: Arc::default(),
            full_writes: Arc::default(),
        };
        let slots = db.load_slots().map_err(|e| {
            StoreError::Damaged(format!(
                "cannot read the state slots of {}: {e}",
                path.display()
            ))
        })?;
        *db.in_second_slot
            .write()
            .unwrap_or_else(PoisonError::into_inner) = slots;
        Ok(db)
    }

    fn load_slots(&self) -> Result<BTreeSet<GroupId>, DbError> {
        let mut in_second_slot = BTreeSet::new();
        let mut damage = None;
        self.scan_raft(SLOT_ROWS, |key, value| {
            match (key[SLOT_ROWS.len()..].try_into(), value.as_deref()) {
                (Ok(group), Ok([1])) => {
                    in_second_slot.insert(GroupId(u32::from_be_bytes(group)));
                }
                (Ok(_), Ok([0])) => {}
                _ => damage = Some(DbError::Corruption("a slot row is damaged".into())),
            }
            damage.is_none()
        })?;
        damage.map_or(Ok(in_second_slot), Err)
    }

    fn lock_slots(&self) -> RwLockReadGuard<'_, BTreeSet<GroupId>> {
        self.in_second_slot
            .read()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// The database's directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn family(&self, name: &str) -> Result<Arc<BoundColumnFamily<'_>>, DbError> {
        self.rocks
            .cf_handle(name)
            .ok_or_else(|| DbError::Failed(format!("the database has no column family {name}")))
    }

    /// Starts a batch.
    pub fn batch(&self) -> Result<Batch<'_>, DbError> {
        Ok(Batch {
            raft: self.family(RAFT)?,
            state: self.family(STATE)?,
            writes: WriteBatch::default(),
            in_second_slot: self.lock_slots().clone(),
            swaps_slots: false,
        })
    }

    /// Writes a batch, see [`Db::write`]. Only one thread may build batches that swap slots.
    pub fn commit(&self, batch: Batch<'_>, sync: bool) -> Result<(), DbError> {
        if !batch.swaps_slots {
            return self.write(batch.writes, sync);
        }
        let mut slots = self
            .in_second_slot
            .write()
            .unwrap_or_else(PoisonError::into_inner);
        self.write(batch.writes, sync)?;
        *slots = batch.in_second_slot;
        Ok(())
    }

    /// Writes a batch. With `sync`, it and all earlier ones are durable on return.
    pub fn write(&self, batch: WriteBatch, sync: bool) -> Result<(), DbError> {
        let mut options = WriteOptions::default();
        options.set_sync(sync);
        let full = &self.full_writes;
        let _writing = full.writing.read();
        let before = full.count.load(SeqCst);
        let written = self.rocks.write_opt(batch, &options).map_err(DbError::from);
        match written {
            Ok(()) => _ = full.outlived.fetch_max(before, SeqCst),
            Err(DbError::Full(_)) => _ = full.count.fetch_add(1, SeqCst),
            Err(_) => {}
        }
        written
    }

    /// Makes all earlier writes durable.
    pub fn sync_log(&self) -> Result<(), DbError> {
        let full = &self.full_writes;
        let no_write = full.writing.write();
        let is_full = full.count.load(SeqCst) > full.outlived.load(SeqCst);
        drop(no_write);
        // After a full disk, a plain sync would fail for good. A write fails until there is space.
        if is_full {
            return self.write(WriteBatch::default(), true);
        }
        Ok(self.rocks.flush_wal(true)?)
    }

    /// Reads a value of the raft family.
    pub fn get_raft(&self, key: &[u8]) -> Result<Option<Vec<u8>>, DbError> {
        let value = self.rocks.get_cf(&self.family(RAFT)?, key)?;
        value.map(|v| unseal(key, v)).transpose()
    }

    /// Reads a value of a group's state.
    pub fn get_state(
        &self,
        group: impl Into<GroupId>,
        key: &[u8],
    ) -> Result<Option<Vec<u8>>, DbError> {
        let group = group.into();
        let family = self.family(STATE)?;
        let slots = self.lock_slots();
        let full_key = slot_key(active_slot(group, &slots), key);
        let value = self.rocks.get_cf(&family, &full_key)?;
        drop(slots);
        value.map(|v| unseal(&full_key, v)).transpose()
    }

    /// Scans a group's state in key order, beginning at `from`, over the keys that start with
    /// `prefix`. Stops when `each` returns false.
    pub fn scan_state(
        &self,
        group: GroupId,
        prefix: &[u8],
        from: &[u8],
        mut each: impl FnMut(&[u8], Value) -> bool,
    ) -> Result<(), DbError> {
        let slots = self.lock_slots();
        let slot = active_slot(group, &slots);
        let (prefix, from) = (slot_key(slot, prefix), slot_key(slot, from));
        self.scan(STATE, &prefix, &from, Some(slots), |key, value| {
            each(&key[SLOT_LEN..], value)
        })
    }

    /// Scans a group's stage, like [`Db::scan_state`].
    pub fn scan_stage(
        &self,
        group: GroupId,
        prefix: &[u8],
        from: &[u8],
        mut each: impl FnMut(&[u8], Value) -> bool,
    ) -> Result<(), DbError> {
        let slot = active_slot(group, &self.lock_slots()) ^ SECOND_SLOT;
        let (prefix, from) = (slot_key(slot, prefix), slot_key(slot, from));
        self.scan(STATE, &prefix, &from, None, |key, value| {
            each(&key[SLOT_LEN..], value)
        })
    }

    /// Fixes a view of a group's state. Later writes do not change it.
    pub fn snapshot(&self, group: GroupId) -> StateSnapshot<'_> {
        let slots = self.lock_slots();
        StateSnapshot {
            db: self,
            slot: active_slot(group, &slots),
            view: self.rocks.snapshot(),
        }
    }

    /// Scans the raft family in key order over the keys that start with `prefix`.
    pub fn scan_raft(
        &self,
        prefix: &[u8],
        each: impl FnMut(&[u8], Value) -> bool,
    ) -> Result<(), DbError> {
        self.scan(RAFT, prefix, prefix, None, each)
    }

    fn scan(
        &self,
        family: &str,
        prefix: &[u8],
        from: &[u8],
        slots: Option<RwLockReadGuard<'_, BTreeSet<GroupId>>>,
        mut each: impl FnMut(&[u8], Value) -> bool,
    ) -> Result<(), DbError> {
        let family = self.family(family)?;
        let mut options = ReadOptions::default();
        if let Some(end) = prefix_end(prefix) {
            options.set_iterate_upper_bound(end);
        }
        let start = prefix.max(from);
        let mode = IteratorMode::From(start, Direction::Forward);
        let items = self.rocks.iterator_cf_opt(&family, options, mode);
        // The iterator has a fixed view from here on.
        drop(slots);
        for item in items {
            let (key, value) = item?;
            if !key.starts_with(prefix) {
                break;
            }
            if !each(&key, unseal(&key, value.into_vec())) {
                break;
            }
        }
        Ok(())
    }

    /// Flushes memory tables and the write-ahead log to disk.
    pub fn flush_all(&self) -> Result<(), DbError> {
        for name in [RAFT, STATE, BODIES, SEGMENTS] {
            self.rocks.flush_cf(&self.family(name)?)?;
        }
        Ok(self.rocks.flush_wal(true)?)
    }
}

/// A fixed view of a group's state.
pub struct StateSnapshot<'a> {
    db: &'a Db,
    slot: u32,
    view: SnapshotWithThreadMode<'a, RocksDb>,
}

impl StateSnapshot<'_> {
    /// Reads a value.
    pub fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, DbError> {
        let full_key = slot_key(self.slot, key);
        let value = self.view.get_cf(&self.db.family(STATE)?, &full_key)?;
        value.map(|v| unseal(&full_key, v)).transpose()
    }

    /// Scans the keys that follow `after` in order, or all keys if `after` is empty.
    /// Stops when `each` returns false.
    pub fn scan(
        &self,
        after: &[u8],
        mut each: impl FnMut(&[u8], Value) -> bool,
    ) -> Result<(), DbError> {
        let family = self.db.family(STATE)?;
        let (prefix, from) = (self.slot.to_be_bytes(), slot_key(self.slot, after));
        let mut options = ReadOptions::default();
        if let Some(end) = prefix_end(&prefix) {
            options.set_iterate_upper_bound(end);
        }
        options.fill_cache(false);
        let mode = IteratorMode::From(&from, Direction::Forward);
        for item in self.view.iterator_cf_opt(&family, options, mode) {
            let (key, value) = item?;
            if *key == *from && !after.is_empty() {
                continue;
            }
            if !key.starts_with(&prefix) || !each(&key[SLOT_LEN..], unseal(&key, value.into_vec()))
            {
                break;
            }
        }
        Ok(())
    }
}

/// Writes that become visible and durable together.
pub struct Batch<'a> {
    raft: Arc<BoundColumnFamily<'a>>,
    state: Arc<BoundColumnFamily<'a>>,
    writes: WriteBatch,
    /// The active slots after this batch, see [`Db`].
    in_second_slot: BTreeSet<GroupId>,
    swaps_slots: bool,
}

impl Batch<'_> {
    pub fn put_raft(&mut self, key: &[u8], value: &[u8]) {
        self.writes.put_cf(&self.raft, key, seal(key, value));
    }

    /// Deletes the keys in `from..to` of the raft family.
    pub fn delete_raft_range(&mut self, from: &[u8], to: &[u8]) {
        self.writes.delete_range_cf(&self.raft, from, to);
    }

    pub fn delete_raft(&mut self, key: &[u8]) {
        self.writes.delete_cf(&self.raft, key);
    }

    pub fn put_state(&mut self, group: GroupId, key: &[u8], value: &[u8]) {
        self.put_in_slot(self.state_slot(group), key, value);
    }

    pub fn delete_state(&mut self, group: GroupId, key: &[u8]) {
        self.writes
            .delete_cf(&self.state, slot_key(self.state_slot(group), key));
    }

    /// Deletes every key of a group's state that starts with `prefix`.
    pub fn delete_state_prefix(&mut self, group: GroupId, prefix: &[u8]) {
        self.delete_in_slot(self.state_slot(group), prefix);
    }

    /// Adds a row to a group's stage.
    pub fn put_stage(&mut self, group: GroupId, key: &[u8], value: &[u8]) {
        self.put_in_slot(self.stage_slot(group), key, value);
    }

    /// Empties a group's stage.
    pub fn clear_stage(&mut self, group: GroupId) {
        self.delete_in_slot(self.stage_slot(group), &[]);
    }

    /// Replaces a group's state with its stage.
    pub fn install_stage(&mut self, group: GroupId) {
        self.delete_in_slot(self.state_slot(group), &[]);
        if !self.in_second_slot.remove(&group) {
            self.in_second_slot.insert(group);
        }
        self.swaps_slots = true;
        let mut key = SLOT_ROWS.to_vec();
        key.extend_from_slice(&group.0.to_be_bytes());
        let second = u8::from(self.in_second_slot.contains(&group));
        self.put_raft(&key, &[second]);
    }

    pub fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    fn state_slot(&self, group: GroupId) -> u32 {
        active_slot(group, &self.in_second_slot)
    }

    fn stage_slot(&self, group: GroupId) -> u32 {
        self.state_slot(group) ^ SECOND_SLOT
    }

    fn put_in_slot(&mut self, slot: u32, key: &[u8], value: &[u8]) {
        let key = slot_key(slot, key);
        self.writes.put_cf(&self.state, &key, seal(&key, value));
    }

    fn delete_in_slot(&mut self, slot: u32, prefix: &[u8]) {
        let from = slot_key(slot, prefix);
        let to = prefix_end(&from).unwrap_or_else(|| vec![0xff; 64]);
        self.writes.delete_range_cf(&self.state, from, to);
    }
}

fn active_slot(group: GroupId, in_second_slot: &BTreeSet<GroupId>) -> u32 {
    if in_second_slot.contains(&group) {
        group.0 | SECOND_SLOT
    } else {
        group.0
    }
}

fn slot_key(slot: u32, key: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(SLOT_LEN + key.len());
    out.extend_from_slice(&slot.to_be_bytes());
    out.extend_from_slice(key);
    out
}

fn checksum(key: &[u8], value: &[u8]) -> [u8; CHECKSUM_LEN] {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&(key.len() as u64).to_le_bytes());
    hasher.update(key);
    hasher.update(value);
    let mut out = [0; CHECKSUM_LEN];
    out.copy_from_slice(&hasher.finalize().as_bytes()[..CHECKSUM_LEN]);
    out
}

/// Appends the checksum to a value.
pub(crate) fn seal(key: &[u8], value: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(value.len() + CHECKSUM_LEN);
    out.extend_from_slice(value);
    out.extend_from_slice(&checksum(key, value));
    out
}

/// Verifies and removes the checksum of a value.
pub(crate) fn unseal(key: &[u8], mut value: Vec<u8>) -> Result<Vec<u8>, DbError> {
    let at = value.len().checked_sub(CHECKSUM_LEN);
    match at {
        Some(at) if checksum(key, &value[..at]) == value[at..] => {
            value.truncate(at);
            Ok(value)
        }
        _ => Err(DbError::Corruption(format!(
            "the record at key {} is damaged",
            format_key_start(key)
        ))),
    }
}

fn format_key_start(key: &[u8]) -> String {
    key.iter().take(24).map(|b| format!("{b:02x}")).collect()
}
