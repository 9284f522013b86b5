//! Splits of shards and the balanced placement, through the commands of the state machine.

use std::collections::{BTreeMap, BTreeSet};

use tidepool_proto::cluster::NodeState;
use tidepool_proto::wire::join_names;
use tidepool_proto::{ChunkName, ErrorKind, GroupId, NodeId};
use tidepool_store_state_machine::op::{self, Op};
use tidepool_store_state_machine::{
    ClusterState, GroupKind, NodeRecord, Refusal, Reply, apply, keys, placement,
};

use crate::common::Memory;

fn run(state: &mut Memory, kind: GroupKind, op: Op) -> Result<Reply, Refusal> {
    let outcome = apply(kind, state, &op.into());
    state.write(outcome.writes);
    outcome.result
}

/// The meta group of a cluster with four shards. Three of its nodes are active, the rest joining.
struct Meta(Memory);

impl Meta {
    fn new(nodes: u64, zone: impl Fn(u64) -> String) -> Self {
        let node = |id: u64| NodeRecord {
            id: NodeId(id),
            addr: format!("192.0.2.1:{id}"),
            zone: zone(id),
            state: if id <= 3 {
                NodeState::Active
            } else {
                NodeState::Joining
            },
            key: [0; 32],
        };
        let cluster = ClusterState {
            shards: 4,
            next_node: NodeId(nodes + 1),
            nodes: (1..=nodes).map(node).collect(),
            ..ClusterState::default()
        };
        Self(Memory([(keys::cluster(), cluster.encode())].into()))
    }

    fn run(&mut self, op: Op) -> Result<Reply, Refusal> {
        run(&mut self.0, GroupKind::Meta, op)
    }

    fn cluster(&self) -> ClusterState {
        ClusterState::load(&self.0).unwrap().unwrap()
    }

    fn set_node(&mut self, node: u64, state: NodeState) {
        let state = state.code();
        let set = op::SetNode {
            node,
            state,
            ..Default::default()
        };
        self.run(Op::SetNode(set)).unwrap();
    }

    /// Activates a node, and carries out the split that this calls for.
    fn add_node(&mut self, node: u64) {
        self.set_node(node, NodeState::Active);
        let Some(shards) = placement::plan_shards(&self.cluster()) else {
            return;
        };
        self.run(Op::AddShards(op::Split { shards })).unwrap();
        self.run(Op::BeginMove(op::Split { shards })).unwrap();
        for group in 1..=shards {
            self.run(Op::FinishMove(op::SplitShard { shards, group }))
                .unwrap();
        }
    }

    fn list_replicas(&self) -> BTreeSet<(usize, NodeId)> {
        let cluster = self.cluster();
        let shards = placement::targets(&cluster).enumerate().skip(1);
        let replicas = shards.flat_map(|(shard, t)| t.voters.into_iter().map(move |n| (shard, n)));
        replicas.collect()
    }

    fn count_replicas(&self) -> Vec<usize> {
        let mut counts: BTreeMap<NodeId, usize> = BTreeMap::new();
        for (_, node) in self.list_replicas() {
            *counts.entry(node).or_default() += 1;
        }
        counts.into_values().collect()
    }
}

#[test]
fn growing_cluster_stays_balanced_and_moves_only_the_new_share() {
    let mut meta = Meta::new(100, |_| String::new());
    for node in 4..=100 {
        let before = meta.list_replicas();
        meta.add_node(node);
        let (after, counts) = (meta.list_replicas(), meta.count_replicas());
        let (least, most) = (counts.iter().min().unwrap(), counts.iter().max().unwrap());
        assert_eq!(counts.len() as u64, node);
        assert!(*least >= 3 && most - least <= 1, "{counts:?}");
        if before.len() == after.len() {
            assert_eq!(after.difference(&before).count(), counts[node as usize - 1]);
        }
    }
    let before = meta.list_replicas();
    assert_eq!(before.len(), 3 * 128);
    meta.set_node(7, NodeState::Draining);
    let after = meta.list_replicas();
    assert!(after.iter().all(|(_, node)| *node != NodeId(7)));
    assert!(after.difference(&before).count() <= 6);
}

#[test]
fn balanced_replicas_spread_over_zones_first() {
    // One node alone is in zone 1.
    let zone = |node: u64| format!("z{}", if node == 8 { 1 } else { 2 + node % 2 });
    let mut meta = Meta::new(8, zone);
    (4..=8).for_each(|node| meta.add_node(node));
    let replicas = meta.list_replicas().into_iter();
    let zones: BTreeSet<_> = replicas
        .map(|(shard, node)| (shard, zone(node.0)))
        .collect();
    assert_eq!(zones.len(), 3 * 8);
    assert_eq!(meta.count_replicas()[7], 8);
}

#[test]
fn split_stops_collections_and_ignores_late_commands() {
    let mut meta = Meta::new(5, |_| String::new());
    // Older releases read the record until the first split.
    assert_eq!(meta.cluster().encode()[0], 1);
    (4..=5).for_each(|node| meta.set_node(node, NodeState::Active));
    let start = |n: u8| {
        Op::StartRound(op::StartRound {
            token: vec![n; 16].into(),
        })
    };
    let add = |shards| Op::AddShards(op::Split { shards });
    for invalid in [0, 2, 6, 12, 8192] {
        assert_eq!(
            meta.run(add(invalid)).unwrap_err().kind,
            ErrorKind::Conflict
        );
    }
    meta.run(start(1)).unwrap();
    meta.run(add(8)).unwrap();
    assert!(meta.run(add(16)).is_err());
    meta.run(Op::BeginMove(op::Split { shards: 8 })).unwrap();
    for group in 1..=4 {
        // Not even the repeated start of the collection that the split has ended.
        assert_eq!(meta.run(start(1)).unwrap_err().kind, ErrorKind::Conflict);
        meta.run(Op::FinishMove(op::SplitShard { shards: 8, group }))
            .unwrap();
    }
    meta.run(start(2)).unwrap();

    meta.run(add(16)).unwrap();
    let founding = meta.0.clone();
    let finish = Op::FinishMove(op::SplitShard {
        shards: 8,
        group: 1,
    });
    for late in [add(8), Op::BeginMove(op::Split { shards: 8 }), finish] {
        meta.run(late).unwrap();
        assert_eq!(meta.0, founding);
    }
    let bytes = meta.cluster().encode();
    assert!((0..bytes.len()).all(|len| ClusterState::decode(&bytes[..len]).is_err()));
}

#[test]
fn narrowed_shard_refuses_and_releases_only_the_chunks_of_others() {
    // Among eight shards, the first stays in group 1 and the second goes to group 5.
    let names = [ChunkName([0; 32]), ChunkName([4; 32])];
    let add = |names: &[ChunkName]| {
        Op::AddChunks(op::AddChunks {
            session: vec![1; 16].into(),
            expires_ms: 1,
            names: join_names(names),
            lens: 10u32.to_le_bytes().repeat(names.len()).into(),
            kinds: vec![op::BROUGHT; names.len()].into(),
        })
    };
    let release = |shards| {
        Op::ReleaseChunks(op::ReleaseChunks {
            shards,
            names: join_names(&names),
        })
    };
    let mut shard = Memory::default();
    let mut run = |op| run(&mut shard, GroupKind::of(GroupId(1)), op);
    run(add(&names)).unwrap();
    assert!(run(release(8)).is_err());
    run(Op::NarrowShard(op::SplitShard {
        shards: 8,
        group: 1,
    }))
    .unwrap();
    assert!(run(add(&names)).unwrap_err().again);
    run(add(&names[..1])).unwrap();
    assert!(run(release(16)).is_err());
    let swept = Reply::Swept {
        names: names[1..].to_vec(),
        bytes: 10,
    };
    assert_eq!(run(release(8)), Ok(swept));
}
