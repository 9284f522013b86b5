//! One collection: begins a round in every group, marks reachable chunks, and sweeps the rest.
//!
//! `Collector::run` creates one for each `GcRun` request.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tidepool_proto::wire::{join_names, request, response};
use tidepool_proto::{ChunkName, ErrorKind, GcRound, GroupId};
use tidepool_store_state_machine::{Reply, op};

use super::mark_set::MarkSet;
use super::marker::{Marked, Marker};
use super::pages::{count_open_sessions, query_group};
use super::report::{GcReport, Phase, Progress};
use crate::context::NodeContext;
use crate::replication::driver::now_ms;
use crate::request_error::RequestError;

/// Number of names that one command sweeps.
const SWEEP_BATCH: usize = 4096;
/// Interval of the checks for open uploads.
const SESSION_CHECK: Duration = Duration::from_millis(500);

pub(super) struct Collection {
    context: Arc<NodeContext>,
    progress: Progress,
    /// Checkpoints that a dry run treats as removed, sorted.
    removed_checkpoints: Bytes,
}

impl Collection {
    pub(super) fn new(
        context: Arc<NodeContext>,
        progress: Progress,
        order: &request::GcRun,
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
        }
    }

    /// Runs the collection and returns its final report.
    pub(super) async fn run(mut self, grace_ms: u64) -> GcReport {
        let result = self.collect(grace_ms).await;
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
                tracing::info!(
                    round = round.0,
                    swept,
                    swept_bytes,
                    "garbage collection finished"
                );
            }
            Err(e) => {
                tracing::error!(round = report.round.0, error = %e, "garbage collection failed");
                report.phase = Phase::Failed;
                report.error = Some(e.text().to_owned());
            }
        }
        report
    }

    async fn collect(&mut self, grace_ms: u64) -> Result<(), RequestError> {
        if !self.progress.report.dry {
            self.begin_round(grace_ms).await?;
        }
        self.progress.enter(Phase::Mark);
        let Marked { marks, purges } =
            Marker::new(&self.context, &mut self.progress, &self.removed_checkpoints)
                .mark_reachable()
                .await?;
        self.progress.enter(Phase::Sweep);
        for group in self.context.shard_map.shard_groups() {
            self.sweep_group(group, &marks).await?;
        }
        if !self.progress.report.dry {
            for (group, purge) in purges {
                self.context.propose(group, purge).await?;
            }
        }
        Ok(())
    }

    /// Begins a new round in every group, waits for open uploads, and then moves every fence.
    async fn begin_round(&mut self, grace_ms: u64) -> Result<(), RequestError> {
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
        self.wait_for_uploads(grace_ms).await?;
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

    /// Waits until no upload from an earlier round is open, or the grace period is over. Sees only
    /// the uploads in shards that have a replica on this node.
    async fn wait_for_uploads(&mut self, grace_ms: u64) -> Result<(), RequestError> {
        let end = tokio::time::Instant::now() + Duration::from_millis(grace_ms);
        loop {
            let round = self.progress.report.round;
            let open = self
                .context
                .run_blocking(move |context| count_open_sessions(context, round))
                .await?;
            self.progress.report.interrupted = open;
            let now = tokio::time::Instant::now();
            if open == 0 || now >= end {
                return Ok(());
            }
            tokio::time::sleep(SESSION_CHECK.min(end - now)).await;
        }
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
                if !marks.contains(&name) {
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
