//! The map of the shards as this node's replica of the meta group has it.
//!
//! The driver's disk reloads it with each write that may change it. All other parts read it.

use std::sync::Arc;

use parking_lot::RwLock;
use tidepool_proto::{ChunkName, GroupId, SandboxId};
use tidepool_store_state_machine::{ClusterState, ShardMap, keys};

use crate::storage::db::{Db, DbError};

/// Clones share the map. A split may change it between two calls; [`Self::get`] gives a fixed one.
#[derive(Clone)]
pub(crate) struct SharedShardMap(Arc<RwLock<ShardMap>>);

impl SharedShardMap {
    /// Loads the map. A node without the cluster's record begins with `first`.
    pub(crate) fn load(db: &Db, first: ShardMap) -> Result<Self, DbError> {
        let map = Self(Arc::new(RwLock::new(first)));
        map.reload(db)?;
        Ok(map)
    }

    pub(crate) fn reload(&self, db: &Db) -> Result<(), DbError> {
        let Some(row) = db.get_state(GroupId::META, &keys::cluster())? else {
            return Ok(());
        };
        let cluster = ClusterState::decode(&row).map_err(|e| DbError::Corruption(e.0))?;
        if let Some(map) = cluster.shard_map() {
            *self.0.write() = map;
        }
        Ok(())
    }

    pub(crate) fn get(&self) -> ShardMap {
        *self.0.read()
    }

    /// Whether any replica on this node has a row of the chunk.
    pub(crate) fn has_chunk_row(&self, db: &Db, name: &ChunkName) -> Result<bool, DbError> {
        for group in self.get().homes_of_chunk(name) {
            if db.get_state(group, &keys::chunk(name))?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    pub(crate) fn shards(&self) -> u32 {
        self.get().shards()
    }

    pub(crate) fn groups(&self) -> impl ExactSizeIterator<Item = GroupId> + use<> {
        self.get().groups()
    }

    pub(crate) fn shard_groups(&self) -> impl ExactSizeIterator<Item = GroupId> + use<> {
        self.get().shard_groups()
    }

    pub(crate) fn has_group(&self, group: GroupId) -> bool {
        self.get().has_group(group)
    }

    pub(crate) fn of_chunk(&self, name: &ChunkName) -> GroupId {
        self.get().of_chunk(name)
    }

    pub(crate) fn of_sandbox(&self, id: &SandboxId) -> GroupId {
        self.get().of_sandbox(id)
    }
}
