//! The nodes that `discovery.rs` has found at a new address, until the list of nodes has that.

use std::collections::HashMap;
use std::net::SocketAddr;

use tidepool_proto::NodeId;

/// The last listed address of each node that was found elsewhere, and that other address.
#[derive(Default)]
pub(crate) struct MovedNodes(
    pub(super) parking_lot::Mutex<HashMap<NodeId, (SocketAddr, SocketAddr)>>,
);

impl MovedNodes {
    pub(crate) fn correct(&self, nodes: &mut [(NodeId, SocketAddr)]) {
        let mut moved = self.0.lock();
        moved.retain(|node, (listed, _)| nodes.contains(&(*node, *listed)));
        for (node, addr) in nodes {
            *addr = moved.get(node).map_or(*addr, |(_, found)| *found);
        }
    }
}
