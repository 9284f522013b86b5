//! Reads chunk bodies for a host in the node's own process, without the network.

use std::sync::Weak;

use bytes::Bytes;
use tidepool_proto::ChunkName;

use crate::context::NodeContext;

/// Reads the bodies that one node has. It does not keep the node alive.
#[derive(Clone)]
pub struct BodyReader(pub(crate) Weak<NodeContext>);

impl BodyReader {
    /// Returns a body, which may be damaged. Blocks.
    ///
    /// Ask a client for a missing or damaged one: it finds other replicas, and starts the repair.
    pub fn read_unverified(&self, name: &ChunkName) -> Option<Bytes> {
        self.0.upgrade()?.bodies.store.get_unverified(name).ok()?
    }
}
