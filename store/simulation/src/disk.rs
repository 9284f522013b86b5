//! [`SimDisk`]: the simulated disk of one node, and the writes that survive a crash.
//!
//! Crash semantics and their reasons: `docs/design/32-simulated-disk.md`.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use tidepool_proto::{ChunkName, GroupId, NodeId};
use tidepool_store_raft::{Disk, DiskError, DiskOp, LoadedLog, LogIndex, StagedRow};
use tidepool_store_state_machine::keys;
pub(crate) use tidepool_store_testing::replica::Replica;
use tidepool_store_testing::replica::{Replicas, apply_op, group_of, list_groups};

use crate::rng::Rng;

/// The duration of a write without a sync.
const UNSYNCED_WRITE_US: u64 = 20;

/// Checks the writes of a node. In a world, the observer is the checker.
pub(crate) trait WriteObserver {
    /// A replica has a new applied index. It applied the entries after `from`, or installed a raft
    /// snapshot if `from` is `None`.
    fn check_applied(
        &mut self,
        node: NodeId,
        group: GroupId,
        from: Option<LogIndex>,
        replica: &Replica,
    );
    /// Records that a replica has an invalid log.
    fn report_violation(&mut self, reason: String);
}

/// A write that the next sync makes durable.
enum UnsyncedWrite {
    Batch(Vec<DiskOp>),
    DeletedBodies(Vec<ChunkName>),
    /// Bodies that were stored before a batch with log entries, or before a sync began.
    StoredBodies(BTreeSet<ChunkName>),
}

/// A batch that the disk was writing when it failed. The crash keeps all of it or none.
struct TornBatch {
    ops: Vec<DiskOp>,
    with_sync: bool,
}

/// The condition of a stored body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Body {
    Whole,
    /// The checksum no longer fits. Nodes notice when they read the body.
    Damaged,
}

/// The disk of one node.
pub(crate) struct SimDisk {
    node: NodeId,
    observer: Rc<RefCell<dyn WriteObserver>>,
    rng: Rng,
    current: Replicas,
    durable: Replicas,
    unsynced: Vec<UnsyncedWrite>,
    /// The number of unsynced writes that the running background sync covers.
    syncing: usize,
    torn_batch: Option<TornBatch>,
    bodies: BTreeMap<ChunkName, Body>,
    durable_bodies: BTreeMap<ChunkName, Body>,
    /// Bodies stored since the last sync and not deleted since.
    unsynced_bodies: BTreeSet<ChunkName>,
    /// Damaged bodies that the node has read.
    pub(crate) known_damaged: BTreeSet<ChunkName>,
    /// The number of puts in progress that need each body. Such bodies are not deleted.
    held_bodies: BTreeMap<ChunkName, u32>,
    pub(crate) is_full: bool,
    /// The disk fails after this many writes.
    pub(crate) writes_until_failure: Option<u32>,
    /// The duration of a sync.
    pub(crate) sync_us: u64,
    /// The duration of all writes since the node last reset this.
    pub(crate) spent_us: u64,
    /// Groups with a changed state row or a deleted body since the node last took this set.
    /// A crash adds all groups.
    pub(crate) changed_groups: BTreeSet<GroupId>,
}

impl SimDisk {
    pub(crate) fn new(node: NodeId, observer: Rc<RefCell<dyn WriteObserver>>, rng: Rng) -> Self {
        Self {
            node,
            observer,
            rng,
            current: Replicas::new(),
            durable: Replicas::new(),
            unsynced: Vec::new(),
            syncing: 0,
            torn_batch: None,
            bodies: BTreeMap::new(),
            durable_bodies: BTreeMap::new(),
            unsynced_bodies: BTreeSet::new(),
            known_damaged: BTreeSet::new(),
            held_bodies: BTreeMap::new(),
            is_full: false,
            writes_until_failure: None,
            sync_us: 500,
            spent_us: 0,
            changed_groups: BTreeSet::new(),
        }
    }

    pub(crate) fn replica(&self, group: GroupId) -> Option<&Replica> {
        self.current.get(&group)
    }

    pub(crate) fn replicas(&self) -> impl Iterator<Item = (GroupId, &Replica)> {
        self.current.iter().map(|(n, r)| (*n, r))
    }

    /// Whether any replica has a row of the chunk.
    pub(crate) fn has_chunk_row(&self, name: &ChunkName) -> bool {
        let key = keys::chunk(name);
        self.current.values().any(|r| r.rows.contains_key(&key))
    }

    /// Reads a body as the node does: this notices damage.
    pub(crate) fn read_body(&mut self, name: &ChunkName) -> Option<Body> {
        let body = self.bodies.get(name).copied();
        if body == Some(Body::Damaged) {
            self.known_damaged.insert(*name);
        }
        body
    }

    /// Returns the true condition of a body, which the node may not know.
    pub(crate) fn body(&self, name: &ChunkName) -> Option<Body> {
        self.bodies.get(name).copied()
    }

    pub(crate) fn body_names(&self) -> impl Iterator<Item = &ChunkName> {
        self.bodies.keys()
    }

    /// Stores a body. The next sync makes it durable.
    pub(crate) fn put_body(&mut self, name: ChunkName) -> Result<(), DiskError> {
        if self.is_full {
            return Err(DiskError::Full("no room for a body".into()));
        }
        let is_durable = !self.unsynced_bodies.contains(&name);
        if self.bodies.get(&name) == Some(&Body::Whole) && is_durable {
            return Ok(());
        }
        self.bodies.insert(name, Body::Whole);
        self.known_damaged.remove(&name);
        self.unsynced_bodies.insert(name);
        Ok(())
    }

    pub(crate) fn damage_body(&mut self, name: &ChunkName) {
        for bodies in [&mut self.bodies, &mut self.durable_bodies] {
            if let Some(body) = bodies.get_mut(name) {
                *body = Body::Damaged;
            }
        }
    }

    /// Protects bodies from deletion until [`SimDisk::release_bodies`].
    pub(crate) fn hold_bodies(&mut self, names: &[ChunkName]) {
        for name in names {
            *self.held_bodies.entry(*name).or_default() += 1;
        }
    }

    pub(crate) fn release_bodies(&mut self, names: &[ChunkName]) {
        for name in names {
            if let Some(holders) = self.held_bodies.get_mut(name) {
                *holders -= 1;
                if *holders == 0 {
                    self.held_bodies.remove(name);
                }
            }
        }
    }

    fn sync(&mut self) {
        self.begin_sync();
        self.finish_sync();
    }

    /// Starts a sync of all that is written so far.
    pub(crate) fn begin_sync(&mut self) {
        self.order_bodies();
        self.syncing = self.unsynced.len();
    }

    pub(crate) fn finish_sync(&mut self) {
        let later = self.unsynced.split_off(std::mem::take(&mut self.syncing));
        for write in std::mem::replace(&mut self.unsynced, later) {
            self.make_durable(write);
        }
    }

    /// From now on, no later write survives a crash without the bodies that are stored so far.
    fn order_bodies(&mut self) {
        let names = std::mem::take(&mut self.unsynced_bodies);
        if !names.is_empty() {
            self.unsynced.push(UnsyncedWrite::StoredBodies(names));
        }
    }

    fn make_durable(&mut self, write: UnsyncedWrite) {
        match write {
            UnsyncedWrite::Batch(ops) => {
                ops.iter().for_each(|op| apply_op(&mut self.durable, op));
            }
            UnsyncedWrite::DeletedBodies(names) => names.iter().for_each(|name| {
                self.durable_bodies.remove(name);
            }),
            UnsyncedWrite::StoredBodies(names) => {
                for name in names {
                    self.make_body_durable(name);
                }
            }
        }
    }

    fn make_body_durable(&mut self, name: ChunkName) {
        if let Some(body) = self.bodies.get(&name) {
            self.durable_bodies.insert(name, *body);
        }
    }

    /// Returns the disk as the node finds it after a crash.
    pub(crate) fn crash(mut self) -> Self {
        let mut writes = std::mem::take(&mut self.unsynced);
        self.syncing = 0;
        let (mut synced_at, mut torn_applied) = (None, Vec::new());
        if let Some(torn) = self.torn_batch.take() {
            torn_applied = self.list_applied(&torn.ops);
            writes.push(UnsyncedWrite::Batch(torn.ops));
            synced_at = torn.with_sync.then_some(writes.len());
        }
        let surviving = self.rng.below(writes.len() as u64 + 1) as usize;
        if surviving < writes.len() {
            torn_applied.clear();
        }
        // A batch with a sync is written after the bodies, so it survives only with them.
        let all_bodies_survive = synced_at.is_some_and(|at| at <= surviving);
        for write in writes.into_iter().take(surviving) {
            self.make_durable(write);
        }
        for name in std::mem::take(&mut self.unsynced_bodies) {
            if all_bodies_survive || self.rng.chance(50) {
                self.make_body_durable(name);
            }
        }
        self.current = self.durable.clone();
        self.bodies = self.durable_bodies.clone();
        self.known_damaged
            .retain(|n| self.bodies.get(n) == Some(&Body::Damaged));
        self.held_bodies.clear();
        self.writes_until_failure = None;
        self.changed_groups = self.current.keys().copied().collect();
        self.report_applied(torn_applied);
        self
    }

    /// Lists the groups whose applied index a batch will change, each with that index before.
    /// A group that installs a raft snapshot has none.
    fn list_applied(&self, batch: &[DiskOp]) -> Vec<(GroupId, Option<LogIndex>)> {
        let list = |is_wanted: fn(&&DiskOp) -> bool| {
            BTreeSet::from_iter(batch.iter().filter(is_wanted).map(group_of))
        };
        let installed = list(|op| matches!(op, DiskOp::Install { .. }));
        let describe = |group| {
            let applied = self.current.get(&group).map(|replica| replica.applied);
            let from = applied.unwrap_or(LogIndex::ZERO);
            (group, (!installed.contains(&group)).then_some(from))
        };
        let groups = list(|op| matches!(op, DiskOp::Applied { .. }));
        groups.into_iter().map(describe).collect()
    }

    fn report_applied(&self, applied: Vec<(GroupId, Option<LogIndex>)>) {
        for (group, from) in applied {
            if let Some(replica) = self.current.get(&group) {
                let mut observer = self.observer.borrow_mut();
                observer.check_applied(self.node, group, from, replica);
            }
        }
    }

    /// Checks the logs that a batch changed.
    fn check_logs(&self, batch: &[DiskOp]) {
        let changes_log =
            |op: &&DiskOp| matches!(op, DiskOp::Entry { .. } | DiskOp::DropEntries { .. });
        let groups: BTreeSet<GroupId> = batch.iter().filter(changes_log).map(group_of).collect();
        for group in groups {
            let Some(replica) = self.current.get(&group) else {
                continue;
            };
            let written = batch.iter().filter_map(|op| match op {
                DiskOp::Entry { group: of, entry } if *of == group => Some(entry),
                _ => None,
            });
            if let Err(reason) = replica.check_log(written) {
                let node = self.node;
                self.observer
                    .borrow_mut()
                    .report_violation(format!("the log of group {group} on node {node} {reason}"));
            }
        }
    }
}

impl Disk for SimDisk {
    fn write(&mut self, batch: &[DiskOp], sync: bool) -> Result<(), DiskError> {
        if self.is_full {
            return Err(DiskError::Full("no room".into()));
        }
        if batch.iter().any(|op| matches!(op, DiskOp::Entry { .. })) {
            self.order_bodies();
        }
        if let Some(left) = &mut self.writes_until_failure {
            if *left == 0 {
                self.torn_batch = Some(TornBatch {
                    ops: batch.to_vec(),
                    with_sync: sync,
                });
                return Err(DiskError::Failed("the disk failed".into()));
            }
            *left -= 1;
        }
        self.spent_us += if sync {
            self.sync_us
        } else {
            UNSYNCED_WRITE_US
        };
        let applied = self.list_applied(batch);
        for op in batch {
            if matches!(op, DiskOp::State { .. } | DiskOp::Install { .. }) {
                self.changed_groups.insert(group_of(op));
            }
            apply_op(&mut self.current, op);
        }
        self.unsynced.push(UnsyncedWrite::Batch(batch.to_vec()));
        // The operating system sometimes writes back by itself.
        if sync || self.rng.chance(2) {
            self.sync();
        }
        self.check_logs(batch);
        self.report_applied(applied);
        Ok(())
    }

    fn groups(&self) -> Result<Vec<GroupId>, DiskError> {
        Ok(list_groups(&self.current))
    }

    fn load(&self, group: GroupId) -> Result<LoadedLog, DiskError> {
        let replica = self.current.get(&group);
        Ok(replica.map(Replica::load_log).unwrap_or_default())
    }

    fn get(&self, group: GroupId, key: &[u8]) -> Result<Option<Vec<u8>>, DiskError> {
        let replica = self.current.get(&group);
        Ok(replica.and_then(|r| r.rows.get(key).cloned()))
    }

    fn staged(
        &self,
        group: GroupId,
        prefix: &[u8],
        after: &[u8],
        limit: usize,
    ) -> Result<Vec<StagedRow>, DiskError> {
        let replica = self.current.get(&group);
        let rows = replica.map(|r| r.list_staged_rows(prefix, after, limit));
        Ok(rows.unwrap_or_default())
    }

    fn has_body(&self, name: &ChunkName) -> Result<bool, DiskError> {
        Ok(self.bodies.contains_key(name) && !self.known_damaged.contains(name))
    }

    fn delete_bodies(&mut self, _: GroupId, names: &[ChunkName]) -> Result<(), DiskError> {
        let mut deleted = Vec::new();
        for name in names {
            if !self.has_chunk_row(name)
                && !self.held_bodies.contains_key(name)
                && self.bodies.remove(name).is_some()
            {
                deleted.push(*name);
                self.unsynced_bodies.remove(name);
                self.known_damaged.remove(name);
                self.changed_groups.extend(self.current.keys());
            }
        }
        if !deleted.is_empty() {
            self.unsynced.push(UnsyncedWrite::DeletedBodies(deleted));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tidepool_store_state_machine::Write;

    use super::*;

    const SHARD: GroupId = GroupId(1);
    const NAME: ChunkName = ChunkName([7; 32]);

    struct PanickingObserver;

    impl WriteObserver for PanickingObserver {
        fn check_applied(&mut self, _: NodeId, _: GroupId, _: Option<LogIndex>, _: &Replica) {}

        fn report_violation(&mut self, reason: String) {
            panic!("{reason}");
        }
    }

    fn new_disk(seed: u64) -> SimDisk {
        let observer = Rc::new(RefCell::new(PanickingObserver));
        SimDisk::new(NodeId(1), observer, Rng::new(seed, 2))
    }

    fn write_chunk_row(write: impl FnOnce(Vec<u8>) -> Write) -> [DiskOp; 1] {
        let write = write(keys::chunk(&NAME));
        [DiskOp::State {
            group: SHARD,
            write,
        }]
    }

    #[test]
    fn crash_after_sweep_never_keeps_the_row_without_its_body() {
        let mut outcomes = BTreeSet::new();
        for seed in 0..200 {
            let mut disk = new_disk(seed);
            disk.put_body(NAME).unwrap();
            let value = vec![1];
            let put = write_chunk_row(|key| Write::Put { key, value });
            disk.write(&put, true).unwrap();
            disk.write(&write_chunk_row(|key| Write::Delete { key }), false)
                .unwrap();
            disk.delete_bodies(SHARD, &[NAME]).unwrap();
            assert_eq!(disk.body(&NAME), None);
            let disk = disk.crash();
            let has_row = disk.get(SHARD, &keys::chunk(&NAME)).unwrap().is_some();
            outcomes.insert((has_row, disk.has_body(&NAME).unwrap()));
        }
        // Row and body, the body only, or neither.
        let possible = [(true, true), (false, true), (false, false)];
        assert_eq!(outcomes, possible.into());
    }

    #[test]
    fn body_stored_again_after_deletion_survives_a_crash_after_sync() {
        for seed in 0..50 {
            let mut disk = new_disk(seed);
            disk.put_body(NAME).unwrap();
            disk.delete_bodies(SHARD, &[NAME]).unwrap();
            disk.put_body(NAME).unwrap();
            disk.write(&[], true).unwrap();
            let disk = disk.crash();
            assert_eq!(disk.body(&NAME), Some(Body::Whole));
        }
    }
}
