//! A garbage collector: runs the steps of a round as `store/node/src/gc` does.
//!
//! A collector may die between steps, and two may run at once.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tidepool_proto::wire::join_names;
use tidepool_proto::{ChunkName, GcRound, GroupId};
use tidepool_store_state_machine::{Reply, op};

use super::{SimClient, Task};
use crate::messages::{Answer, Query, RequestError, RequestResult};

const NAMES_PER_SWEEP: usize = 4;

/// Runs until the world stops its clients.
pub(crate) fn collector(client: SimClient) -> Task {
    Box::pin(async move {
        loop {
            client.pause(500, 6000).await;
            if client.collect().await.is_ok() {
                client.count_finished_operation();
            }
        }
    })
}

impl SimClient {
    /// Runs one round: start it, move the fence, mark, sweep, purge.
    async fn collect(&self) -> RequestResult<()> {
        // One collector in four plans to die after a step. If it draws step 4 or 5, it survives.
        let dies_after = match self.chance(25) {
            true => Some(self.below(6)),
            false => None,
        };
        let survive = |step: u64| match dies_after == Some(step) {
            true => Err(RequestError::GaveUp),
            false => Ok(()),
        };
        let start = op::Op::StartRound(op::StartRound {
            token: Bytes::copy_from_slice(&self.random_bytes::<16>()),
        });
        let Reply::Gc { round, .. } = self.propose(GroupId::META, start).await? else {
            return Err(RequestError::Conflict);
        };
        let begin = op::Op::BeginRound(op::Round { round: round.0 });
        self.propose_to_all_groups(begin, |r, _| r == round).await?;
        survive(0)?;
        if self.chance(30) {
            self.pause(100, 3000).await;
        }
        let advance = op::Op::AdvanceFence(op::Round { round: round.0 });
        self.propose_to_all_groups(advance, |_, fence| fence == round)
            .await?;
        survive(1)?;
        let mut marked = BTreeSet::new();
        let purges = self.mark(round, &mut marked).await?;
        survive(2)?;
        for group in self.read_map().shard_groups() {
            self.sweep(group, round, &marked).await?;
            survive(3)?;
        }
        for (group, purge) in purges {
            self.propose(group, purge).await?;
        }
        Ok(())
    }

    /// Proposes a step to every group, and checks the round and fence in each reply.
    async fn propose_to_all_groups(
        &self,
        step: op::Op,
        is_done: impl Fn(GcRound, GcRound) -> bool,
    ) -> RequestResult<()> {
        for group in self.read_map().groups() {
            match self.propose(group, step.clone()).await? {
                Reply::Gc { round, fence } if is_done(round, fence) => {}
                _ => return Err(RequestError::Conflict),
            }
        }
        Ok(())
    }

    /// Marks all reachable chunks. Returns the purges to propose when the sweep is complete.
    async fn mark(
        &self,
        round: GcRound,
        marked: &mut BTreeSet<ChunkName>,
    ) -> RequestResult<Vec<(GroupId, op::Op)>> {
        let mut purges = Vec::new();
        for group in self.read_map().groups() {
            let mut after = Vec::new();
            loop {
                let answer = self.read(group, Query::Roots { round, after }).await?;
                let Answer::Roots { names, purge, next } = answer else {
                    return Err(RequestError::Conflict);
                };
                purges.extend(purge.map(|op| (group, *op)));
                self.mark_reachable(names, marked).await?;
                if next.is_empty() {
                    break;
                }
                after = next;
            }
        }
        Ok(purges)
    }

    async fn mark_reachable(
        &self,
        mut waiting: Vec<ChunkName>,
        marked: &mut BTreeSet<ChunkName>,
    ) -> RequestResult<()> {
        while !waiting.is_empty() {
            let mut by_group: BTreeMap<GroupId, Vec<ChunkName>> = BTreeMap::new();
            for name in std::mem::take(&mut waiting) {
                if marked.insert(name) {
                    let group = self.read_map().of_chunk(&name);
                    by_group.entry(group).or_default().push(name);
                }
            }
            for (group, names) in by_group {
                let mut next = 0;
                while next < names.len() {
                    let query = Query::Links(names[next..].to_vec());
                    let Answer::Links(links) = self.read(group, query).await? else {
                        return Err(RequestError::Conflict);
                    };
                    for chunk_links in &links {
                        // An incomplete mark must not lead to a sweep.
                        waiting.extend(chunk_links.as_ref().ok_or(RequestError::Unreadable)?);
                    }
                    next += links.len().max(1);
                }
            }
        }
        Ok(())
    }

    async fn sweep(
        &self,
        group: GroupId,
        round: GcRound,
        marked: &BTreeSet<ChunkName>,
    ) -> RequestResult<()> {
        let mut after = Vec::new();
        loop {
            let answer = self.read(group, Query::OldChunks { round, after }).await?;
            let Answer::OldChunks { names, next } = answer else {
                return Err(RequestError::Conflict);
            };
            let garbage = names.into_iter().filter(|n| !marked.contains(n));
            let garbage: Vec<ChunkName> = garbage.collect();
            for names in garbage.chunks(NAMES_PER_SWEEP) {
                let sweep = op::Op::Sweep(op::Sweep {
                    round: round.0,
                    names: join_names(names),
                });
                let Reply::Swept { names, .. } = self.propose(group, sweep).await? else {
                    return Err(RequestError::Conflict);
                };
                // A host may need a chunk again right after its collection.
                if let Some(name) = self.pick(&names).filter(|_| self.chance(40)) {
                    let _ = self.commit_collected_chunk(name).await;
                }
            }
            if next.is_empty() {
                return Ok(());
            }
            after = next;
        }
    }
}
