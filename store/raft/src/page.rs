//! Pages of a raft snapshot. `raft.proto` defines them.
//!
//! A replica that installs a snapshot fetches them from the leader: see `snapshot_install`.

use bytes::Bytes;
use raft::eraftpb::ConfState;
use raft_prost::Message as _;

pub use crate::messages::{Page, PageRequest, Row};

/// A page takes no further rows once it has this many bytes. Its last row may exceed the limit.
pub const PAGE_BYTES: usize = 2 << 20;
/// The largest encoded page that a node accepts.
pub const MAX_PAGE: usize = 32 << 20;

impl Page {
    /// Decodes the members, if they are valid.
    pub(crate) fn decode_members(&self) -> Option<ConfState> {
        ConfState::decode(&*self.conf).ok()
    }

    /// Encodes members for [`Page::conf`].
    pub fn encode_members(conf: &ConfState) -> Bytes {
        conf.encode_to_vec().into()
    }
}
