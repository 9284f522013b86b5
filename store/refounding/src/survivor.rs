//! [`Survivor`]: the disk of a stopped node, as a refounding reads it.

use bytes::Bytes;
use tidepool_proto::{ChunkName, GroupId, NodeId};
use tidepool_store_raft::LoadedLog;
use tidepool_store_state_machine::ReadError;

/// Takes the key and the value of a row.
pub type RowVisitor<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> Result<(), ReadError>;

pub trait Survivor {
    fn node(&self) -> NodeId;

    /// Lists the groups of which the disk has a replica or a vote.
    fn list_groups(&self) -> Result<Vec<GroupId>, ReadError>;

    fn load_log(&self, group: GroupId) -> Result<LoadedLog, ReadError>;

    fn get(&self, group: GroupId, key: &[u8]) -> Result<Option<Vec<u8>>, ReadError>;

    /// Visits the rows whose keys start with `prefix`, up to the first error.
    fn scan(&self, group: GroupId, prefix: &[u8], visit: RowVisitor<'_>) -> Result<(), ReadError>;

    /// Reads and verifies a body. Returns `None` if it is missing or damaged.
    fn read_body(&self, name: &ChunkName) -> Result<Option<Bytes>, ReadError>;
}
