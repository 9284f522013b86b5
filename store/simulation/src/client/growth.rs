//! Clients that let a cluster grow: one adds nodes, the others split the shards as
//! `store/node/src/maintenance/splits` does.

use bytes::Bytes;
use tidepool_proto::wire::join_names;
use tidepool_proto::{ChunkName, GroupId};
use tidepool_store_state_machine::{Reply, ShardMap, SplitPhase, op, placement};

use super::{SimClient, Task};
use crate::messages::{Answer, Query, Request, RequestError, RequestResult};

const GROWN_NODES: usize = 8;

/// Adds nodes in quick succession, once the cluster has some chunks.
pub(crate) fn grower(client: SimClient) -> Task {
    Box::pin(async move {
        client.pause(1000, 4000).await;
        while !client.env.is_ending.get() {
            if let Ok(cluster) = client.read_cluster().await {
                // The admin of the cluster activates nodes too slowly for this.
                if cluster.active_nodes().len() < GROWN_NODES
                    && let Ok(node) = client.add_node().await
                {
                    let _ = client.activate_joining_node(node).await;
                }
            }
            client.pause(100, 2000).await;
        }
    })
}

/// Runs until the world ends.
pub(crate) fn splitter(client: SimClient) -> Task {
    Box::pin(async move {
        client.pause(1000, 4000).await;
        loop {
            client.pause(100, 1000).await;
            let _ = client.advance_split().await;
        }
    })
}

impl SimClient {
    async fn advance_split(&self) -> RequestResult<()> {
        let cluster = self.read_cluster().await?;
        if let Some(shards) = placement::plan_shards(&cluster) {
            let add = op::Op::AddShards(op::Split { shards });
            return self.propose(GroupId::META, add).await.map(drop);
        }
        let Some(layout) = cluster.layout else {
            return Ok(());
        };
        let shards = layout.shards();
        match layout.phase {
            SplitPhase::Settled => {}
            SplitPhase::Founding { round, .. } => {
                for group in (1..=shards).map(GroupId) {
                    let begin = op::Op::BeginRound(op::Round { round: round.0 });
                    self.propose(group, begin).await?;
                }
                let begin = op::Op::BeginMove(op::Split { shards });
                self.propose(GroupId::META, begin).await?;
            }
            SplitPhase::Moving { sources } => {
                if let Some(group) = self.pick(&Vec::from_iter(sources)) {
                    self.move_chunks(group, shards).await?;
                }
            }
        }
        Ok(())
    }

    async fn move_chunks(&self, group: GroupId, shards: u32) -> RequestResult<()> {
        let step = op::SplitShard {
            shards,
            group: group.0,
        };
        self.propose(group, op::Op::NarrowShard(step)).await?;
        let map = ShardMap::new(shards).ok_or(RequestError::Conflict)?;
        let Answer::Chunks(names) = self.read(group, Query::Chunks).await? else {
            return Err(RequestError::Conflict);
        };
        for name in names.into_iter().filter(|n| map.of_chunk(n) != group) {
            let home = map.of_chunk(&name);
            if !self.find_missing(home, &[name]).await?.is_empty() {
                self.copy_chunk(name, home).await?;
            }
            if self.chance(20) {
                self.pause(10, 1000).await;
            }
            let names = Bytes::copy_from_slice(&name.0);
            let release = op::Op::ReleaseChunks(op::ReleaseChunks { shards, names });
            self.propose(group, release).await?;
        }
        self.propose(GroupId::META, op::Op::FinishMove(step))
            .await?;
        Ok(())
    }

    /// Uploads a chunk to its new shard, if any node has its body.
    async fn copy_chunk(&self, name: ChunkName, home: GroupId) -> RequestResult<()> {
        let nodes = self.env.directory.borrow().nodes.clone();
        for node in nodes {
            if let Ok(Answer::Body(_)) = self.ask_node(node, Request::Get { name }).await {
                let put = Request::Put {
                    group: home,
                    session: self.random_bytes(),
                    ttl_ms: 1000,
                    names: vec![name],
                };
                return self.ask_leader(home, put).await.map(drop);
            }
        }
        Err(RequestError::Unreadable)
    }

    /// Returns the chunks that a group has no row of.
    pub(super) async fn find_missing(
        &self,
        group: GroupId,
        asked: &[ChunkName],
    ) -> RequestResult<Vec<ChunkName>> {
        let names = join_names(asked);
        let find = op::Op::FindChunks(op::FindChunks { names });
        let Reply::Missing { names, .. } = self.propose(group, find).await? else {
            return Err(RequestError::Conflict);
        };
        Ok(names.iter().map(|i| asked[*i as usize]).collect())
    }
}
