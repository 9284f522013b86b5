//! Asks all other nodes for their clocks, again and again. `Node::start` spawns [`run`].

use std::sync::Arc;
use std::time::Duration;

use tidepool_proto::NodeId;
use tidepool_proto::cluster::NodeState;
use tidepool_proto::wire::{request, response};
use tidepool_store_state_machine::agreed_time::ClockReading;
use tokio::task::JoinSet;

use crate::cluster_time::read_uptime_ms;
use crate::context::NodeContext;
use crate::membership::cluster;
use crate::request_error::RequestError;

const INTERVAL: Duration = Duration::from_secs(2);
/// The interval while this node has no agreed time.
const SEARCH_INTERVAL: Duration = Duration::from_millis(250);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) async fn run(context: Arc<NodeContext>) {
    loop {
        if let Err(e) = compare_clocks(&context).await {
            tracing::debug!(error = %e, "cannot compare the clocks of the nodes");
        }
        let is_settled = context.time.read().is_some() || context.time.is_disputed();
        tokio::time::sleep(if is_settled {
            INTERVAL
        } else {
            SEARCH_INTERVAL
        })
        .await;
    }
}

async fn compare_clocks(context: &Arc<NodeContext>) -> Result<(), RequestError> {
    let mut queries = JoinSet::new();
    for node in context.run_blocking(cluster::list_members).await? {
        // A machine that has failed to join must not outvote a lone node.
        let has_joined = NodeState::of(node.state) != Some(NodeState::Joining);
        if has_joined && node.id != context.node_id.0 {
            queries.spawn(ask_node(context.clone(), NodeId(node.id)));
        }
    }
    let answers = queries.join_all().await.into_iter();
    let now_ms = read_uptime_ms();
    let advance = |(at_ms, reading): (u64, ClockReading)| reading.advance(now_ms - at_ms);
    let others = Vec::from_iter(answers.map(|answer| answer.map(advance)));
    context.time.observe(&others);
    let save = |context: &NodeContext| {
        if let Err(e) = context.time.save() {
            tracing::debug!(error = %e, "cannot save the state of the clock");
        }
        Ok(())
    };
    context.run_blocking(save).await
}

/// Returns a node's clocks, after this node's uptime at which they were read.
async fn ask_node(context: Arc<NodeContext>, node: NodeId) -> Option<(u64, ClockReading)> {
    let began_ms = read_uptime_ms();
    let op = request::Op::ReadClock(request::ReadClock {});
    let answer = tokio::time::timeout(ANSWER_TIMEOUT, context.client.call_node(node, op)).await;
    let ended_ms = read_uptime_ms();
    // A timer does not see a sleep of the machine, and a stalled process sees the response first.
    let is_fresh = ended_ms - began_ms <= ANSWER_TIMEOUT.as_millis() as u64;
    match answer.ok()?.ok()? {
        response::Op::Record(json) if is_fresh => Some((
            began_ms.midpoint(ended_ms),
            serde_json::from_slice(&json).ok()?,
        )),
        _ => None,
    }
}

/// Answers the request of another node.
pub(crate) fn describe_clocks(context: &NodeContext) -> response::Op {
    let json = serde_json::to_vec(&context.time.read_clocks());
    response::Op::Record(json.expect("clocks have only numbers").into())
}
