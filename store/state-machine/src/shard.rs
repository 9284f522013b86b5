//! Maps chunks and sandboxes to raft groups.
//!
//! Store clients and nodes use the same map to route requests.

use tidepool_proto::{ChunkName, GroupId, SandboxId};

/// The most shards of a cluster.
pub const MAX_SHARDS: u32 = 4096;

/// The shards of a cluster. Sandboxes stay in the first ones for ever; a split multiplies the
/// number of shards for chunks. See `docs/design/16-splitting-shards.md`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardMap {
    /// The number that the cluster began with.
    shards: u32,
    /// The number before a split whose chunks are moving. Otherwise equal to `chunk_shards`.
    previous: u32,
    /// The number over which new chunks are spread.
    chunk_shards: u32,
    /// The number that have a raft group. Higher than `chunk_shards` at the start of a split.
    founded: u32,
}

impl ShardMap {
    /// Creates a map of 1 to 4096 shards.
    pub fn new(shards: u32) -> Option<Self> {
        (1..=MAX_SHARDS).contains(&shards).then_some(Self {
            shards,
            previous: shards,
            chunk_shards: shards,
            founded: shards,
        })
    }

    /// Returns the map with groups for `shards` shards, if doubling leads to that number.
    pub fn with_founded(self, shards: u32) -> Option<Self> {
        let is_doubled = shards.is_multiple_of(self.founded)
            && (shards / self.founded).is_power_of_two()
            && shards <= MAX_SHARDS;
        is_doubled.then_some(Self {
            founded: shards,
            ..self
        })
    }

    /// Returns the map in which chunks are moving to all founded shards.
    pub fn moving(self) -> Self {
        Self {
            chunk_shards: self.founded,
            ..self
        }
    }

    /// Returns the map in which chunks have moved to all founded shards.
    pub fn settled(self) -> Self {
        Self {
            previous: self.founded,
            ..self.moving()
        }
    }

    /// Returns the number of shards that the cluster began with.
    pub fn shards(&self) -> u32 {
        self.shards
    }

    /// Returns the number of shards over which new chunks are spread.
    pub fn chunk_shards(&self) -> u32 {
        self.chunk_shards
    }

    /// Returns whether chunks are spread over more shards than sandboxes.
    pub fn is_split(&self) -> bool {
        self.chunk_shards > self.shards
    }

    /// Returns whether a split has begun and not ended.
    pub fn is_splitting(&self) -> bool {
        self.previous < self.founded
    }

    /// Returns all groups, the meta group first.
    pub fn groups(&self) -> impl ExactSizeIterator<Item = GroupId> + use<> {
        (0..self.founded + 1).map(GroupId)
    }

    /// Returns the groups of the shards.
    pub fn shard_groups(&self) -> impl ExactSizeIterator<Item = GroupId> + use<> {
        (1..self.founded + 1).map(GroupId)
    }

    /// Returns whether the cluster has this group.
    pub fn has_group(&self, group: GroupId) -> bool {
        group.0 <= self.founded
    }

    /// Returns whether this is the group of a shard.
    pub fn has_shard_group(&self, group: GroupId) -> bool {
        group != GroupId::META && self.has_group(group)
    }

    /// Returns whether this is the group of a shard with sandboxes.
    pub fn has_sandbox_group(&self, group: GroupId) -> bool {
        (1..=self.shards).contains(&group.0)
    }

    /// Returns the group of a chunk.
    pub fn of_chunk(&self, name: &ChunkName) -> GroupId {
        choose_group(hash_chunk(name), self.chunk_shards)
    }

    /// Returns the group that a chunk is leaving, if a split is moving it.
    pub fn left_by_chunk(&self, name: &ChunkName) -> Option<GroupId> {
        let previous = choose_group(hash_chunk(name), self.previous);
        (previous != self.of_chunk(name)).then_some(previous)
    }

    /// Lists all groups that have had a chunk or will have it. A replica of any of them may need
    /// its body: replicas of different groups apply a split at different times.
    pub fn homes_of_chunk(&self, name: &ChunkName) -> Vec<GroupId> {
        let counts = std::iter::successors(Some(self.shards), |count| Some(count * 2));
        let counts = counts.take_while(|count| *count <= self.founded);
        let mut homes: Vec<_> = counts.map(|n| choose_group(hash_chunk(name), n)).collect();
        homes.dedup();
        homes
    }

    /// Returns the group of a sandbox. Clients choose the ids, so they are hashed first.
    pub fn of_sandbox(&self, id: &SandboxId) -> GroupId {
        // FNV-1a. Its lowest bits ignore the high bits of each byte, so use the upper half.
        let hash = id.0.iter().fold(0xcbf2_9ce4_8422_2325u64, |h, b| {
            (h ^ u64::from(*b)).wrapping_mul(0x0100_0000_01b3)
        });
        choose_group(hash >> 32, self.shards)
    }
}

/// Names are hashes, so their first bytes are evenly distributed.
fn hash_chunk(name: &ChunkName) -> u64 {
    let mut head = [0; 8];
    head.copy_from_slice(&name.0[..8]);
    u64::from_le_bytes(head)
}

fn choose_group(hash: u64, shards: u32) -> GroupId {
    GroupId((hash % u64::from(shards)) as u32 + 1)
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
