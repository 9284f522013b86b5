//! One collection: begins a round in every group, marks reachable chunks, and sweeps the rest.
//!
//! `Collector::run` creates one for each order.

use std::sync::Arc;

use bytes::Bytes;
use tidepool_proto::api::space::StoreUsage;
use tidepool_proto::wire::{join_names, request, response};
use tidepool_proto::{ChunkName, ErrorKind, GcRound, GroupId};
use tidepool_store_state_machine::gc::SPLIT_UNDER_WAY;
use tidepool_store_state_machine::{Reply, op};

use super::held_roots::HeldRoots;
use super::mark_set::{MarkPlan, MarkSet};
use super::marker::{Marked, Marker};
use super::pages::query_group;
use super::report::{GcReport, Phase, Progress};
use super::uploads::{Patience, wait_for_uploads};
use super::usage::Tally;
use crate::context::NodeContext;
use crate::replication::driver::now_ms;
use crate::request_error::RequestError;

/// Number of names that one command sweeps.
const SWEEP_BATCH: usize = 4096;
/// The first guess of the store's size if this node holds no shard. Its marks take 60 MiB.
const ASSUMED_CHUNKS: u64 = 50_000_000;

pub(super) struct Collection {
    context: Arc<NodeContext>,
    progress: Progress,
    /// Checkpoints that a dry run treats as removed, sorted.
    removed_checkpoints: Bytes,
    /// The memory for marks.
    mark_bytes: u64,
    held: Arc<HeldRoots>,
    tally: Tally,
}

impl Collection {
    pub(super) fn new(
        context: Arc<NodeContext>,
        progress: Progress,
        order: &request::GcRun,
        mark_bytes: u64,
        held: Arc<HeldRoots>,
    ) -> Self {
        let removed_checkpoints = if order.dry {
            order.without.clone()
        } else {
            Bytes::new()
        };
        Self {
            context,
            progress,
            removed_checkpoints,
            mark_bytes,
            held,
            tally: Tally::default(),
        }
    }

    /// Runs the collection. Returns its final report, and the usage if it has measured all.
    pub(super) async fn run(mut self, patience: &Patience) -> (GcReport, Option<StoreUsage>) {
        let result = self.collect(patience).await;
        let mut report = self.progress.report;
        report.ended_ms = now_ms();
        match result {
            Ok(()) => {
                report.phase = Phase::Done;
                let GcReport {
                    round,
                    swept,
                    swept_bytes,
                    ..
                } = report;
                let round = round.0;
                if report.automatic && swept == 0 {
                    tracing::debug!(round, "garbage collection found nothing");
                } else {
                    tracing::info!(round, swept, swept_bytes, "garbage collection finished");
                }
            }
            Err(e) => {
                tracing::error!(round = report.round.0, error = %e, "garbage collection failed");
                report.phase = Phase::Failed;
                report.error = Some(e.text().to_owned());
            }
        }
        let is_whole = report.phase == Phase::Done && !report.dry;
        let usage = self
            .tally
            .into_rows()
            .filter(|_| is_whole)
            .map(|rows| StoreUsage {
                round: report.round,
                measured_ms: report.ended_ms,
                rows,
            });
        (report, usage)
    }

    async fn collect(&mut self, patience: &Patience) -> Result<(), RequestError> {
        if !self.progress.report.dry {
            self.begin_round(patience).await?;
        }
        let chunks = self.context.estimate_all_chunks().unwrap_or(ASSUMED_CHUNKS);
        let mut plan = MarkPlan::new(chunks, self.mark_bytes, rand::random());
        let (mut slice, mut purges) = (0, Vec::new());
        while slice < plan.slices {
            if let Some(found) = self.run_pass(MarkSet::new(plan, slice)).await? {
                (slice, purges) = (slice + 1, found);
                continue;
            }
            // The new plan has other slices, so the garbage that still exists is counted anew.
            (plan, slice) = (plan.double(), 0);
            self.tally = Tally::default();
            let report = &mut self.progress.report;
            (report.garbage, report.garbage_bytes) = (report.swept, report.swept_bytes);
        }
        if !self.progress.report.dry {
            for (group, purge) in purges {
                self.context.propose(group, purge).await?;
            }
        }
        Ok(())
    }

    /// Marks and sweeps one slice of the names, and returns the purges that it found. Returns
    /// `None` and sweeps nothing if the slice has too many chunks for `marks`.
    async fn run_pass(
        &mut self,
        marks: MarkSet,
    ) -> Result<Option<Vec<(GroupId, op::Op)>>, RequestError> {
        self.progress.enter(Phase::Mark);
        let map = self.context.shard_map.get();
        let removed = &self.removed_checkpoints;
        let marker = Marker::new(
            &self.context,
            &mut self.progress,
            removed,
            marks,
            &mut self.tally,
        );
        let Some(Marked { marks, purges }) = marker.mark_reachable(&self.held).await? else {
            return Ok(None);
        };
        // Chunks that have moved look missing. The shards would refuse the sweep too.
        if map.is_splitting() || self.context.shard_map.get() != map {
            self.progress.report.missing = None;
            return Err(RequestError::new(ErrorKind::Conflict, SPLIT_UNDER_WAY));
        }
        self.progress.enter(Phase::Sweep);
        for group in self.context.shard_map.shard_groups() {
            self.sweep_group(group, &marks).await?;
        }
        self.progress.report.passes += 1;
        Ok(Some(purges))
    }

    /// Begins a new round in every group, waits for open uploads, and then moves every fence.
    async fn begin_round(&mut self, patience: &Patience) -> Result<(), RequestError> {
        // The token makes a repeated proposal return the same round.
        let token: [u8; 16] = rand::random();
        let start = op::Op::StartRound(op::StartRound {
            token: Bytes::copy_from_slice(&token),
        });
        let round = match self.context.propose(GroupId::META, start).await? {
            Reply::Gc { round, .. } => round,
            _ => return Err(RequestError::unexpected_answer("the meta group")),
        };
        self.progress.report.round = round;
        let begin = op::Op::BeginRound(op::Round { round: round.0 });
        self.apply_to_all_groups(begin, |round, _| round).await?;
        self.progress.enter(Phase::Wait);
        let began_ms = now_ms();
        self.progress.report.interrupted = wait_for_uploads(&self.context, round, patience).await?;
        self.progress.report.waited_ms = now_ms().saturating_sub(began_ms);
        self.progress.enter(Phase::Cut);
        // Moving the fences last spares uploads a needless refusal. Safety does not depend on it.
        let advance = op::Op::AdvanceFence(op::Round { round: round.0 });
        self.apply_to_all_groups(advance, |_, fence| fence).await
    }

    /// Applies a step to every group. `reached` picks the round or the fence from a group's reply;
    /// the step fails unless that is this collection's round.
    async fn apply_to_all_groups(
        &mut self,
        step: op::Op,
        reached: impl Fn(GcRound, GcRound) -> GcRound,
    ) -> Result<(), RequestError> {
        for group in self.context.shard_map.groups() {
            match self.context.propose(group, step.clone()).await? {
                Reply::Gc { round, fence }
                    if reached(round, fence) == self.progress.report.round => {}
                Reply::Gc { round, .. } => {
                    return Err(RequestError::new(
                        ErrorKind::Conflict,
                        format!("another collection has begun round {round}"),
                    ));
                }
                _ => return Err(RequestError::unexpected_answer(format!("group {group}"))),
            }
        }
        Ok(())
    }

    /// Sweeps a group's unmarked chunks, except those added or pinned since the round began. A dry
    /// run only counts.
    async fn sweep_group(&mut self, group: GroupId, marks: &MarkSet) -> Result<(), RequestError> {
        let mut after = Bytes::new();
        loop {
            let query = request::Op::GcOld(request::GcPage {
                group: group.0,
                round: self.progress.report.round.0,
                after,
                without: Bytes::new(),
            });
            let page = match query_group(&self.context, group, query).await? {
                response::Op::GcOld(page) => page,
                _ => return Err(RequestError::unexpected_answer(format!("group {group}"))),
            };
            let (names, _) = page.names.as_chunks::<32>();
            let (lens, _) = page.lens.as_chunks::<4>();
            let mut garbage: Vec<ChunkName> = Vec::new();
            for (name, len) in names.iter().map(|n| ChunkName(*n)).zip(lens) {
                if marks.is_garbage(&name) {
                    self.progress.report.garbage += 1;
                    self.progress.report.garbage_bytes += u64::from(u32::from_le_bytes(*len));
                    garbage.push(name);
                }
            }
            if !self.progress.report.dry {
                for names in garbage.chunks(SWEEP_BATCH) {
                    self.sweep_chunks(group, names).await?;
                }
            }
            self.progress.publish();
            if page.next.is_empty() {
                return Ok(());
            }
            after = page.next;
        }
    }

    async fn sweep_chunks(
        &mut self,
        group: GroupId,
        names: &[ChunkName],
    ) -> Result<(), RequestError> {
        let op = op::Op::Sweep(op::Sweep {
            round: self.progress.report.round.0,
            names: join_names(names),
        });
        match self.context.propose(group, op).await? {
            Reply::Swept { names, bytes } => {
                self.progress.report.swept += names.len() as u64;
                self.progress.report.swept_bytes += bytes;
                Ok(())
            }
            _ => Err(RequestError::unexpected_answer(format!("group {group}"))),
        }
    }
}
