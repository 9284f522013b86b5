//! [`Directory`]: the data directory of a stopped node, opened for a refounding.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use tidepool_proto::{ChunkName, GroupId, NodeId};
use tidepool_store_raft::{DiskOp, LoadedLog};
use tidepool_store_refounding::{RowVisitor, Survivor};
use tidepool_store_state_machine::ReadError;

use crate::error::StoreError;
use crate::membership::identity::Identity;
use crate::replication::{raft_log, raft_storage};
use crate::storage::agreed_features::AgreedFeatures;
use crate::storage::bodies::BodyStore;
use crate::storage::db::{Db, DbError};
use crate::storage::segments::{SegmentOptions, Segments};

/// No cluster has a group with a higher number.
const LAST_GROUP: u32 = 4096;

pub(super) struct Directory {
    pub(super) path: PathBuf,
    pub(super) identity: Identity,
    db: Db,
    bodies: Segments,
}

impl Directory {
    pub(super) fn open(path: &Path) -> Result<Self, StoreError> {
        let identity = Identity::require(path)?;
        // A log with commands of a newer release must not be applied here.
        AgreedFeatures::load(path)?;
        if !path.join("db").exists() {
            let text = format!("the database in {} is lost", path.display());
            return Err(StoreError::Damaged(text));
        }
        let db = Db::open(&path.join("db"))
            .map_err(|e| StoreError::Config(format!("{e}; if its daemon runs, stop it first")))?;
        let bodies = Segments::open(db.clone(), &path.join("bodies"), SegmentOptions::default())?;
        Ok(Self {
            path: path.to_owned(),
            identity,
            db,
            bodies,
        })
    }

    /// Writes a batch durably, and with it the index of all bodies that were stored before.
    pub(super) fn write(&self, ops: &[DiskOp]) -> Result<(), ReadError> {
        let batch = raft_storage::build_batch(&self.db, ops);
        let written = batch.and_then(|batch| self.db.commit(batch, true));
        written.map_err(|e| self.describe(e))
    }

    pub(super) fn store_bodies(&self, bodies: &[(ChunkName, Bytes)]) -> Result<(), ReadError> {
        self.bodies.put(bodies).map_err(|e| self.describe(e))
    }

    fn describe(&self, e: DbError) -> ReadError {
        ReadError(format!("{}: {e}", self.path.display()))
    }
}

impl Survivor for Directory {
    fn node(&self) -> NodeId {
        self.identity.node
    }

    fn list_groups(&self) -> Result<Vec<GroupId>, ReadError> {
        let mut groups = Vec::new();
        for group in (0..=LAST_GROUP).map(GroupId) {
            let mut has_record = false;
            let scanned = self.db.scan_raft(&group.0.to_be_bytes(), |_, _| {
                has_record = true;
                false
            });
            scanned.map_err(|e| self.describe(e))?;
            groups.extend(has_record.then_some(group));
        }
        Ok(groups)
    }

    fn load_log(&self, group: GroupId) -> Result<LoadedLog, ReadError> {
        raft_log::load(&self.db, group).map_err(|e| self.describe(e))
    }

    fn get(&self, group: GroupId, key: &[u8]) -> Result<Option<Vec<u8>>, ReadError> {
        self.db.get_state(group, key).map_err(|e| self.describe(e))
    }

    fn scan(&self, group: GroupId, prefix: &[u8], visit: RowVisitor<'_>) -> Result<(), ReadError> {
        let mut visited = Ok(());
        let scanned = self.db.scan_state(group, prefix, prefix, |key, value| {
            let value = value.map_err(|e| self.describe(e));
            visited = value.and_then(|value| visit(key, &value));
            visited.is_ok()
        });
        scanned.map_err(|e| self.describe(e)).and(visited)
    }

    fn read_body(&self, name: &ChunkName) -> Result<Option<Bytes>, ReadError> {
        match self.bodies.get(name) {
            Err(DbError::Corruption(_)) => Ok(None),
            read => read.map_err(|e| self.describe(e)),
        }
    }
}
