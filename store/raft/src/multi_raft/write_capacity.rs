//! Which nodes have disk space for new writes.
//!
//! A member without space can vote and serve reads, but as a leader it would refuse every write. It
//! hands leadership to a member with space and announces its full disk until there is space again.
//! Nothing of this is stored. See `docs/design/14-write-batches.md`.

use std::collections::BTreeMap;

use tidepool_proto::NodeId;

/// Ticks between two announcements of a full disk.
pub(crate) const ANNOUNCE_TICKS: u64 = 5;
/// Ticks after which another node's announcement expires. Three in a row may be lost.
const EXPIRY_TICKS: u64 = 4 * ANNOUNCE_TICKS;

pub(crate) struct WriteCapacity {
    /// This node.
    node: NodeId,
    /// The caller reports space for new writes on this node.
    has_space: bool,
    /// The disk of this node had no space for the last batch, which waits.
    is_stalled: bool,
    /// Other nodes with a full disk, and the tick of their last announcement.
    full_nodes: BTreeMap<NodeId, u64>,
}

impl WriteCapacity {
    pub(crate) fn new(node: NodeId) -> Self {
        Self {
            node,
            has_space: true,
            is_stalled: false,
            full_nodes: BTreeMap::new(),
        }
    }

    /// Whether a batch waits for disk space.
    pub(crate) fn is_stalled(&self) -> bool {
        self.is_stalled
    }

    pub(crate) fn set_stalled(&mut self, is_stalled: bool) {
        self.is_stalled = is_stalled;
    }

    /// Takes the caller's report. Returns whether the disk of this node has just become full.
    pub(crate) fn set_space(&mut self, has_space: bool) -> bool {
        let had_space = std::mem::replace(&mut self.has_space, has_space);
        had_space && !has_space
    }

    /// Whether a node can take new writes, as far as this node knows.
    pub(crate) fn can_write(&self, node: NodeId) -> bool {
        if node == self.node {
            self.has_space && !self.is_stalled
        } else {
            !self.full_nodes.contains_key(&node)
        }
    }

    /// Notes that another node announced a full disk.
    pub(crate) fn mark_full(&mut self, node: NodeId, tick: u64) {
        self.full_nodes.insert(node, tick);
    }

    /// Forgets announcements that were not repeated.
    pub(crate) fn expire_announcements(&mut self, tick: u64) {
        self.full_nodes
            .retain(|_, announced| tick.saturating_sub(*announced) <= EXPIRY_TICKS);
    }
}
