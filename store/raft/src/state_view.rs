//! The state of a group while a series of commands is applied: the stored rows, overlaid with the
//! writes of earlier commands in the series. All writes go to disk in one batch.
//!
//! `MultiRaft::apply_committed` hands it to the state machine.

use std::cell::RefCell;
use std::collections::BTreeMap;

use tidepool_proto::GroupId;
use tidepool_store_state_machine::{KvRead, ReadError, Write};

use crate::disk::{Disk, DiskError, DiskOp};

pub(crate) struct StateView<'a, D> {
    disk: &'a D,
    group: GroupId,
    /// Written rows. `None` marks a deleted one.
    written: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    /// Deleted prefixes. Rows put there later are in `written`.
    deleted_prefixes: Vec<Vec<u8>>,
    /// A read error other than corruption. It stops the node.
    failure: RefCell<Option<DiskError>>,
}

impl<'a, D: Disk> StateView<'a, D> {
    pub(crate) fn new(disk: &'a D, group: GroupId) -> Self {
        Self {
            disk,
            group,
            written: BTreeMap::new(),
            deleted_prefixes: Vec::new(),
            failure: RefCell::new(None),
        }
    }

    pub(crate) fn group(&self) -> GroupId {
        self.group
    }

    /// Makes writes visible to the next command and adds them to the batch.
    pub(crate) fn write(&mut self, writes: Vec<Write>, batch: &mut Vec<DiskOp>) {
        for write in writes {
            match &write {
                Write::Put { key, value } => {
                    self.written.insert(key.clone(), Some(value.clone()));
                }
                Write::Delete { key } => {
                    self.written.insert(key.clone(), None);
                }
                Write::DeletePrefix { prefix } => {
                    self.written.retain(|key, _| !key.starts_with(prefix));
                    self.deleted_prefixes.push(prefix.clone());
                }
            }
            batch.push(DiskOp::State {
                group: self.group,
                write,
            });
        }
    }

    /// Returns the latest read failure that must stop the node.
    pub(crate) fn failure(&self) -> Option<DiskError> {
        self.failure.borrow().clone()
    }
}

impl<D: Disk> KvRead for StateView<'_, D> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ReadError> {
        if let Some(value) = self.written.get(key) {
            return Ok(value.clone());
        }
        if self.deleted_prefixes.iter().any(|p| key.starts_with(p)) {
            return Ok(None);
        }
        self.disk.get(self.group, key).map_err(|e| {
            let text = e.to_string();
            if !matches!(e, DiskError::Corruption(_)) {
                *self.failure.borrow_mut() = Some(e);
            }
            ReadError(text)
        })
    }
}
