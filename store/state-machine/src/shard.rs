//! Maps chunks and sandboxes to raft groups.
//!
//! Store clients and nodes use the same map to route requests.

use tidepool_proto::{ChunkName, GroupId, SandboxId};

/// The number of shards. It never changes, because all placement depends on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardMap {
    shards: u32,
}

impl ShardMap {
    /// Creates a map of 1 to 4096 shards.
    pub fn new(shards: u32) -> Option<Self> {
        (1..=4096).contains(&shards).then_some(Self { shards })
    }

    /// Returns the number of shards.
    pub fn shards(&self) -> u32 {
        self.shards
    }

    /// Returns all groups, the meta group first.
    pub fn groups(&self) -> impl ExactSizeIterator<Item = GroupId> + use<> {
        (0..self.shards + 1).map(GroupId)
    }

    /// Returns the groups of the shards.
    pub fn shard_groups(&self) -> impl ExactSizeIterator<Item = GroupId> + use<> {
        (1..self.shards + 1).map(GroupId)
    }

    /// Returns whether the cluster has this group.
    pub fn has_group(&self, group: GroupId) -> bool {
        group.0 <= self.shards
    }

    /// Returns whether this is the group of a shard.
    pub fn has_shard_group(&self, group: GroupId) -> bool {
        group != GroupId::META && self.has_group(group)
    }

    /// Returns the group of a chunk. Names are hashes, so their first bytes are evenly distributed.
    pub fn of_chunk(&self, name: &ChunkName) -> GroupId {
        let mut head = [0; 8];
        head.copy_from_slice(&name.0[..8]);
        self.group_of_hash(u64::from_le_bytes(head))
    }

    /// Returns the group of a sandbox. Clients choose the ids, so they are hashed first.
    pub fn of_sandbox(&self, id: &SandboxId) -> GroupId {
        // FNV-1a. Its lowest bits ignore the high bits of each byte, so use the upper half.
        let hash = id.0.iter().fold(0xcbf2_9ce4_8422_2325u64, |h, b| {
            (h ^ u64::from(*b)).wrapping_mul(0x0100_0000_01b3)
        });
        self.group_of_hash(hash >> 32)
    }

    fn group_of_hash(&self, hash: u64) -> GroupId {
        GroupId((hash % u64::from(self.shards)) as u32 + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shard_map_spreads_sandboxes_evenly_and_never_changes() {
        let map = ShardMap::new(4).unwrap();
        let mut counts = [0u32; 5];
        for i in 0..4000u32 {
            let mut id = [0; 16];
            id[..4].copy_from_slice(&i.to_le_bytes());
            counts[map.of_sandbox(&SandboxId(id)).0 as usize] += 1;
        }
        assert_eq!(counts[0], 0);
        assert!(
            counts[1..].iter().all(|c| (700..1300).contains(c)),
            "{counts:?}"
        );
        // A change of these numbers makes every stored cluster unreadable.
        assert_eq!(map.of_chunk(&ChunkName([7; 32])), GroupId(4));
        let groups = [1, 2, 3, 5, 7, 11].map(|byte| map.of_sandbox(&SandboxId([byte; 16])).0);
        assert_eq!(groups, [4, 2, 4, 2, 1, 4]);
        assert!(ShardMap::new(0).is_none());
    }
}
