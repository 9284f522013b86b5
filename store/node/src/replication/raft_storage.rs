//! The storage behind the raft core: logs and states in the database, bodies in the body store.
//!
//! The core relies on the order of the database's write-ahead log: a batch is never durable without
//! everything written before, including the index entries of bodies.

use std::sync::Arc;

use tidepool_proto::{ChunkName, GroupId};
use tidepool_store_raft::{Disk, DiskError, DiskOp, LoadedLog, StagedRow};
use tidepool_store_state_machine::{Write, keys};

use crate::replication::raft_log;
use crate::storage::bodies::{self, BodyStore, DamagedBodies};
use crate::storage::body_guard::Holds;
use crate::storage::db::{Batch, Db, DbError};
use crate::storage::sandbox_changes::SandboxChanges;
use crate::storage::shard_map::SharedShardMap;

impl From<DbError> for DiskError {
    fn from(e: DbError) -> Self {
        match e {
            DbError::Full(text) => DiskError::Full(text),
            DbError::Corruption(text) => DiskError::Corruption(text),
            DbError::Failed(text) => DiskError::Failed(text),
        }
    }
}

/// Implements the raft core's [`Disk`].
pub(crate) struct NodeDisk {
    pub(crate) db: Db,
    pub(crate) shard_map: SharedShardMap,
    pub(crate) bodies: Arc<dyn BodyStore>,
    /// Damaged bodies count as missing, so a log entry that names one makes the core fetch it.
    pub(crate) damaged: Arc<DamagedBodies>,
    pub(crate) holds: Holds,
    pub(crate) changes: SandboxChanges,
}

/// Collects the core's writes in one batch.
pub(crate) fn build_batch<'a>(db: &'a Db, ops: &[DiskOp]) -> Result<Batch<'a>, DbError> {
    let mut batch = db.batch()?;
    ops.iter()
        .for_each(|op| raft_log::add_to_batch(&mut batch, op));
    Ok(batch)
}

/// Whether a write may change the cluster's record.
fn changes_cluster(op: &DiskOp) -> bool {
    match op {
        DiskOp::Install { group } => *group == GroupId::META,
        DiskOp::State {
            group: GroupId::META,
            write: Write::Put { key, .. },
        } => *key == keys::cluster(),
        _ => false,
    }
}

impl Disk for NodeDisk {
    fn write(&mut self, ops: &[DiskOp], sync: bool) -> Result<(), DiskError> {
        let batch = build_batch(&self.db, ops)?;
        let changes = SandboxChanges::find_in(&self.db, ops);
        self.db.commit(batch, sync)?;
        self.changes.add(changes);
        if ops.iter().any(changes_cluster) {
            self.shard_map.reload(&self.db)?;
        }
        Ok(())
    }

    fn groups(&self) -> Result<Vec<GroupId>, DiskError> {
        let mut stored = Vec::new();
        for group in self.shard_map.groups() {
            if raft_log::has_replica(&self.db, group)? {
                stored.push(group);
            }
        }
        Ok(stored)
    }

    fn load(&self, group: GroupId) -> Result<LoadedLog, DiskError> {
        Ok(raft_log::load(&self.db, group)?)
    }

    fn get(&self, group: GroupId, key: &[u8]) -> Result<Option<Vec<u8>>, DiskError> {
        Ok(self.db.get_state(group, key)?)
    }

    fn staged(
        &self,
        group: GroupId,
        prefix: &[u8],
        after: &[u8],
        limit: usize,
    ) -> Result<Vec<StagedRow>, DiskError> {
        let mut rows = Vec::new();
        let mut damage = None;
        self.db.scan_stage(group, prefix, after, |key, value| {
            if key == after {
                return true;
            }
            match value {
                Ok(value) => rows.push((key.to_vec(), value)),
                Err(e) => damage = Some(e),
            }
            damage.is_none() && rows.len() < limit
        })?;
        damage.map_or(Ok(rows), |e| Err(e.into()))
    }

    fn has_body(&self, name: &ChunkName) -> Result<bool, DiskError> {
        let names = std::slice::from_ref(name);
        let intact = bodies::are_intact(&*self.bodies, &self.damaged, names)?;
        Ok(intact.first() == Some(&true))
    }

    fn delete_bodies(&mut self, _: GroupId, names: &[ChunkName]) -> Result<(), DiskError> {
        Ok(self.holds.unheld(names, |unheld| {
            let mut without_row = Vec::with_capacity(unheld.len());
            for name in unheld {
                if !self.shard_map.has_chunk_row(&self.db, name)? {
                    without_row.push(*name);
                }
            }
            self.bodies.delete(&without_row)
        })?)
    }
}
