//! Splits the shards when the cluster has more nodes than shards. `Node::start` spawns [`run`].
//!
//! The leader of the meta group begins a split, and the leader of each old shard moves its chunks.
//! Each step follows from the cluster's record, so any new leader continues.
//! See `docs/design/16-splitting-shards.md`.

mod copies;
mod mover;

use std::sync::Arc;
use std::time::Duration;

use tidepool_proto::{GcRound, GroupId};
use tidepool_store_state_machine::{ClusterState, SplitPhase, op, placement};

use crate::context::NodeContext;
use crate::membership::cluster;
use crate::request_error::RequestError;

pub(crate) use copies::{fetch_copies, find_missing_chunks};

const INTERVAL: Duration = Duration::from_millis(500);

/// Runs until the task is aborted.
pub(crate) async fn run(context: Arc<NodeContext>) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        if let Err(e) = advance_split(&context).await {
            tracing::info!(error = %e, "a step of the split of shards failed, retrying");
        }
    }
}

async fn advance_split(context: &Arc<NodeContext>) -> Result<(), RequestError> {
    let Some(state) = cluster::load_state(context)? else {
        return Ok(());
    };
    let statuses = context.driver.statuses();
    let leads = |group: GroupId| statuses.iter().any(|s| s.group == group && s.leads);
    let layout = state.layout.as_ref();
    match layout.map(|layout| (layout.shards(), &layout.phase)) {
        Some((shards, SplitPhase::Moving { sources })) => {
            for group in sources {
                if leads(*group) {
                    mover::move_chunks(context, *group, shards).await?;
                }
            }
            Ok(())
        }
        _ if !leads(GroupId::META) => Ok(()),
        Some((shards, SplitPhase::Founding { round, .. })) => {
            begin_move(context, shards, *round).await
        }
        Some((_, SplitPhase::Settled)) | None => add_shards(context, &state).await,
    }
}

async fn add_shards(context: &NodeContext, state: &ClusterState) -> Result<(), RequestError> {
    let Some(shards) = placement::plan_shards(state) else {
        return Ok(());
    };
    let (active, connected) = (state.active_nodes(), context.peers.connected());
    let ids = active.iter().map(|node| node.id);
    let living = ids.filter(|id| *id == context.node_id || connected.contains(id));
    // A new shard with two dead nodes could not start, and would hold up the split.
    let needed = (active.len() - 1).max(placement::REPLICAS + 1);
    if living.count() < needed {
        return Ok(());
    }
    let add = op::Op::AddShards(op::Split { shards });
    context.propose_here(GroupId::META, add.into()).await?;
    tracing::info!(shards, nodes = active.len(), "spreading the store");
    Ok(())
}

async fn begin_move(
    context: &NodeContext,
    shards: u32,
    round: GcRound,
) -> Result<(), RequestError> {
    for group in (1..=shards).map(GroupId) {
        let begin = op::Op::BeginRound(op::Round { round: round.0 });
        context.propose(group, begin).await?;
    }
    let begin = op::Op::BeginMove(op::Split { shards });
    context.propose(GroupId::META, begin).await?;
    Ok(())
}
