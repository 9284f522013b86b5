//! [`Refounding`]: the state of the new cluster, and the writes that put it on the founder's disk.
//!
//! The caller stores the bodies of [`Refounding::list_foreign_bodies`], writes the batches of
//! [`Refounding::stage_rows`], and then the one of [`Refounding::build_last_batch`]. Only the last
//! one changes what the founder's replicas are.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use raft::eraftpb::{ConfState, HardState};
use tidepool_proto::{ChunkName, GcRound, GroupId, SandboxId};
use tidepool_store_raft::{DiskOp, LogIndex};
use tidepool_store_state_machine::gc::load_gc_state;
use tidepool_store_state_machine::keys::{self, Table};
use tidepool_store_state_machine::{
    ChunkState, ClusterState, GcState, KvRead as _, ReadError, ShardMap, ShardStats,
};

use crate::chunks::Chunks;
use crate::group::GroupState;
use crate::meta;
use crate::report::{LostSandbox, Report, SandboxLoss};
use crate::sandboxes::{Fate, FoundSandbox, remove_sandbox, repair_shard};
use crate::survivor::Survivor;

/// A batch of staged rows ends after this many bytes.
const BATCH_BYTES: usize = 4 << 20;

/// Writes a batch to the founder's disk.
type BatchWriter<'a> = &'a mut dyn FnMut(Vec<DiskOp>) -> Result<(), ReadError>;

pub struct Refounding<'a> {
    report: Report,
    shards: ShardMap,
    /// Indexed by the number of the group.
    groups: Vec<GroupState<'a>>,
    /// The groups of which the founder has anything now.
    old_groups: Vec<GroupId>,
    chunks: Chunks<'a>,
    round: GcRound,
}

impl<'a> Refounding<'a> {
    /// Reads the survivors and changes none. The first one is the founder.
    pub fn plan(survivors: &'a [&'a dyn Survivor]) -> Result<Self, ReadError> {
        let meta = GroupState::load(GroupId::META, survivors)?;
        let (Some(founder), Some(cluster)) = (survivors.first(), ClusterState::load(&meta)?) else {
            return Err(ReadError("no survivor has the list of nodes".into()));
        };
        let shards = ShardMap::new(cluster.shards);
        let shards = shards.ok_or_else(|| ReadError("the number of shards is damaged".into()))?;
        let mut groups = vec![meta];
        for group in shards.shard_groups() {
            groups.push(GroupState::load(group, survivors)?);
        }
        let mut plan = Self {
            report: Report {
                founder: founder.node(),
                groups: groups.iter().map(GroupState::describe).collect(),
                ..Report::default()
            },
            shards,
            groups,
            old_groups: founder.list_groups()?,
            chunks: Chunks::new(survivors),
            round: GcRound::FIRST,
        };
        let (meta, report) = (&mut plan.groups[0], &mut plan.report);
        report.removed_nodes = meta::remove_other_nodes(meta, cluster, founder.node())?;
        meta::remove_tokens(meta)?;
        report.removed_hosts = meta::end_hosts(meta, &report.removed_nodes)?;
        (report.whole_images, report.lost_images) =
            meta::remove_broken_images(meta, &mut plan.chunks)?;
        plan.repair_sandboxes()?;
        plan.begin_round()?;
        Ok(plan)
    }

    pub fn report(&self) -> &Report {
        &self.report
    }

    fn shard_of(&mut self, id: &SandboxId) -> &mut GroupState<'a> {
        &mut self.groups[self.shards.of_sandbox(id).0 as usize]
    }

    fn repair_sandboxes(&mut self) -> Result<(), ReadError> {
        let mut found: Vec<FoundSandbox> = Vec::new();
        for shard in &mut self.groups[1..] {
            found.extend(repair_shard(shard, &mut self.chunks)?);
        }
        let ids: BTreeSet<SandboxId> = found.iter().map(|sandbox| sandbox.id).collect();
        let mut lost = Vec::new();
        for (name, id) in meta::list_names(&self.groups[0])? {
            if !ids.contains(&id) && self.shard_of(&id).get(&keys::tombstone(&id))?.is_none() {
                let reason = SandboxLoss::NoRecord;
                lost.push(LostSandbox { id, name, reason });
            }
        }
        // Shards of different ages may each have a sandbox of one name. The newest one gets it.
        found.sort_by_key(|sandbox| (sandbox.name.clone(), Reverse(sandbox.newest_ms)));
        let mut by_name = BTreeMap::new();
        for FoundSandbox { id, name, fate, .. } in found {
            let mut lose = |reason| {
                let name = name.clone();
                lost.push(LostSandbox { id, name, reason });
            };
            match fate {
                Fate::Lost => {
                    lose(SandboxLoss::NoWholeCheckpoint);
                    continue;
                }
                _ if by_name.contains_key(&name) => {
                    lose(SandboxLoss::Superseded);
                    remove_sandbox(self.shard_of(&id), id)?;
                    continue;
                }
                Fate::Whole => self.report.whole_sandboxes += 1,
                Fate::Repaired(repair) => self.report.repaired_sandboxes.push(repair),
            }
            by_name.insert(name, id);
        }
        lost.sort_by(|a, b| a.name.cmp(&b.name));
        self.report.lost_sandboxes = lost;
        meta::keep_sandboxes(&mut self.groups[0], by_name)
    }

    /// Puts all groups into one round beyond all earlier ones. No removed record is a root of a
    /// collection then, so only living ones need their chunks.
    fn begin_round(&mut self) -> Result<(), ReadError> {
        for group in &self.groups {
            self.round = self.round.max(load_gc_state(group)?.round.next());
        }
        let gc = GcState {
            round: self.round,
            fence: self.round,
            token: [0; 16],
        };
        for group in &mut self.groups {
            group.put(keys::gc(), gc.encode());
            // Ages begin anew, since the numbers of lost turns are used again.
            for table in [
                Table::Ages,
                Table::Chunk,
                Table::ChunkShare,
                Table::Stats,
                Table::Session,
            ] {
                group.clear_table(table);
            }
        }
        Ok(())
    }

    /// Lists the bodies that the founder lacks, each with the position of a survivor that has it.
    pub fn list_foreign_bodies(&self) -> impl Iterator<Item = (ChunkName, usize)> {
        let foreign = self.chunks.list_whole().filter(|(_, b)| b.survivor > 0);
        foreign.map(|(name, body)| (*name, usize::from(body.survivor)))
    }

    /// Writes all rows of the new cluster into the staging areas of the founder.
    pub fn stage_rows(&self, write: BatchWriter<'_>) -> Result<(), ReadError> {
        let groups = self.shards.groups();
        let mut batch: Vec<DiskOp> = groups.map(|group| DiskOp::ClearStage { group }).collect();
        let mut bytes = 0;
        let mut stage = |group: GroupId, key: Vec<u8>, value: Vec<u8>| {
            bytes += key.len() + value.len();
            batch.push(DiskOp::Stage { group, key, value });
            if bytes < BATCH_BYTES {
                return Ok(());
            }
            bytes = 0;
            write(std::mem::take(&mut batch))
        };
        for state in &self.groups {
            // Table by table, so that the old rows of chunks are not even read.
            for table in 0..=u8::MAX {
                state.scan(&[table], &mut |key, value| {
                    stage(state.group, key.to_vec(), value.to_vec())
                })?;
            }
        }
        let mut totals: BTreeMap<GroupId, ShardStats> = BTreeMap::new();
        for (name, body) in self.chunks.list_whole() {
            let group = self.shards.of_chunk(name);
            let row = ChunkState {
                len: body.len,
                stamp: self.round,
                linked: body.linked,
            };
            stage(group, keys::chunk(name), row.encode())?;
            let total = totals.entry(group).or_default();
            total.chunks += 1;
            total.chunk_bytes += u64::from(body.len);
        }
        for (group, total) in totals {
            stage(group, keys::stats(), total.encode())?;
        }
        write(batch)
    }

    /// Returns the batch that makes the staged rows the state, and the founder the only voter.
    pub fn build_last_batch(&self) -> Vec<DiskOp> {
        let mut batch = Vec::new();
        for group in self.old_groups.iter().copied() {
            if !self.shards.has_group(group) {
                // A later split founds this group again, which a remembered vote would prevent.
                let hard = HardState::default();
                batch.extend([DiskOp::Destroy { group }, DiskOp::Hard { group, hard }]);
            }
        }
        for state in &self.groups {
            let (group, last) = (state.group, state.restart);
            let hard = HardState {
                term: last.term,
                commit: last.index.0,
                ..HardState::default()
            };
            let conf = ConfState {
                voters: vec![self.report.founder.0],
                ..ConfState::default()
            };
            let (from, to, index) = (LogIndex::ZERO, last.index, last.index);
            batch.extend([
                DiskOp::Install { group },
                DiskOp::DropEntries { group, from, to },
                DiskOp::Compacted { group, last },
                DiskOp::Applied { group, index },
                DiskOp::Hard { group, hard },
                DiskOp::Conf { group, conf },
            ]);
        }
        batch
    }
}
