//! The revoked certificates, as this node's replica of the meta group has them.
//!
//! The server asks for each request. `membership::issued` keeps the set current.

use std::collections::HashSet;

use parking_lot::RwLock;
use tidepool_proto::GroupId;
use tidepool_proto::certificates::Serial;
use tidepool_store_state_machine::keys;

use crate::storage::db::{Db, DbError};

#[derive(Default)]
pub(crate) struct Revocations(RwLock<HashSet<Serial>>);

impl Revocations {
    pub(crate) fn contains(&self, serial: &Serial) -> bool {
        self.0.read().contains(serial)
    }

    pub(crate) fn reload(&self, db: &Db) -> Result<(), DbError> {
        let row = db.get_state(GroupId::META, &keys::revocations())?;
        let row = row.unwrap_or_default();
        let (serials, _) = row.as_chunks();
        if serials.len() > self.0.read().len() {
            self.0.write().extend(serials.iter().copied().map(Serial));
        }
        Ok(())
    }
}
